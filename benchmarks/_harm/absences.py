"""Draws a task file whose swarm loses a member for good, and scores what the others then serve.

Rows keep arriving, as on real devices, so nodes serve the model that trains on. The test data are
those of all members, the absent one included, as their data are at the end.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np
from _harm.gossip_draws import GossipDraw, draw_gossip
from _harm.gossip_runs import rows_of, scenario_of
from _shared.results import Figures

from p2pfl.scenario.play import play
from p2pfl.scenario.spec import Scenario

SECONDS = 20
_TRAIN_ROWS, _TEST_ROWS = 8000, 1000


class Absence(NamedTuple):
    """The first device of `swarm` leaves after `at_s`.

    Attributes:
        how: "stop" says goodbye, and "kill" does not.
        data: "changed data" turns the others' images a second later. With "wrong labels", the one
            that leaves has trained on labels that are shifted by one.
        layer: follows each hidden layer of a torch model.
    """

    swarm: GossipDraw
    at_s: float
    how: str
    data: str
    layer: str
    withholds_counts: bool

    def __str__(self) -> str:
        words = self.data, self.layer, "withheld counts" * self.withholds_counts
        return ", ".join([f"{self.swarm}; {self.how} at {self.at_s:g} s", *filter(None, words)])


def draw_absence(number: int) -> Absence:
    """Return the absence with this number; a choice that stands twice is twice as likely."""
    swarm, rng = draw_gossip(number), np.random.default_rng([number, 1])

    def pick(*choices: Any) -> Any:
        return choices[rng.integers(len(choices))]

    layer = pick("", "", "dropout", "BatchNorm")
    if layer or swarm.optimizer != "sgd":  # a learner of the user's own keeps no classes
        swarm = swarm._replace(framework="torch", depth=max(swarm.depth, 1 if layer else 0))
    split = pick("own classes", "own classes", "dirichlet:0.3")
    return Absence(
        swarm._replace(split=split, step_s=0.025, jitter=0.1, churn="no churn"),
        at_s=pick(0.5, 1, 2, 4, 8),
        how=pick("stop", "kill"),
        data=pick("", "changed data", "wrong labels"),
        layer=layer,
        withholds_counts=pick(False, False, True),
    )


def virtual_now() -> float:
    """Return the seconds of the running simulation."""
    try:
        return asyncio.get_running_loop().time()
    except RuntimeError:  # the simulation has not begun
        return 0.0


def _turned(x: np.ndarray, rows: np.ndarray) -> np.ndarray:
    return np.where(rows[:, None], x.reshape(-1, 14, 14).swapaxes(1, 2).reshape(x.shape), x)


def _with_layer(model: Callable[[], Any], layer: str) -> Callable[[], Any]:
    from torch import nn

    def build() -> nn.Module:
        layers = []
        for one in model():
            if not isinstance(one, nn.ReLU):
                layers.append(one)
            elif layer == "dropout":
                layers += [one, nn.Dropout(0.3)]
            else:
                layers += [nn.BatchNorm1d(layers[-1].out_features), one]
        return nn.Sequential(*layers)

    return build


def _give_data(task: Any, draw: Absence, rng: np.random.Generator) -> None:
    devices = draw.swarm.devices
    shares = rng.dirichlet(np.full(devices, 0.3), 10)
    if draw.swarm.split == "own classes":
        shares = np.eye(devices)[rng.permutation(10) % devices]
    (x, y), (test_x, test_y) = rows_of("train", _TRAIN_ROWS), rows_of("t10k", _TEST_ROWS)
    owner, test_owner = (rng.multinomial(1, shares[one]).argmax(axis=1) for one in (y, test_y))
    arrives_s, later_x = rng.uniform(-9 * SECONDS, SECONDS, len(y)), x
    if draw.data == "changed data":
        later_x, test_x = _turned(x, owner > 0), _turned(test_x, test_owner > 0)
    elif draw.data == "wrong labels":
        y = np.where(owner == 0, (y + 1) % 10, y)

    def train_data() -> tuple[np.ndarray, np.ndarray]:
        here = arrives_s <= virtual_now()
        return (later_x if virtual_now() > draw.at_s + 1 else x)[here], y[here]

    task.train_data, task.owners = train_data, lambda: owner[arrives_s <= virtual_now()]
    task.test_data, task.reload_every_s = (test_x, test_y), 2


def absence(draw: Absence, seed: int, keys: Sequence[str]) -> Figures:
    """Return the accuracy of the served models over the last fifth of the run."""
    withheld = ["train.weighting=equal"] * draw.withholds_counts
    undealt = draw.swarm._replace(split="iid")  # `_give_data` deals the rows by the drawn split
    arguments = scenario_of(undealt, seed, [*withheld, *keys])
    task = arguments["task"]["name"]
    _give_data(task, draw, np.random.default_rng(seed))
    if draw.layer:
        task.model = _with_layer(task.model, draw.layer)
    arguments |= {
        "task": {"name": task, "partition": "owners"},
        "churn": {"events": [{"at": draw.at_s, draw.how: "n1"}]},
        "duration": {"seconds": SECONDS},
        "measure": {"samples": SECONDS},
    }
    trace = play(Scenario(**arguments))
    if trace.deaths:
        raise RuntimeError(f"nodes have exited unexpectedly: {trace.deaths}")
    return {"accuracy": 100 * float(np.nanmean(trace.accuracy[-SECONDS // 5 :, 1:]))}
