"""Draws a swarm whose first member is starved of its processor, or stalls now and then.

Such a member should cost the others no more than a dead one, and catching up after a stall should
cost its own served model no more than going on with plain gossip.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, NamedTuple, TypeVar

import numpy as np
from _harm.absences import virtual_now
from _harm.gossip_draws import CYCLE_S, GossipDraw
from _harm.gossip_runs import task_of
from _shared.results import Figures, join_options

from p2pfl.scenario.play import play
from p2pfl.scenario.spec import Scenario

T = TypeVar("T")

PLAIN = "gossip.staleness_rule=plain"
CYCLES = 300
"""Of a healthy device. The fault begins after a third of them, and scores count after half."""
_CYCLES_BETWEEN_STALLS = 15
_CYCLES_PER_SCORE = 8
"""A run with stalls is scored after every cycle instead, since their harm lasts only a few."""
_ARRIVING_ROWS, _RELOADS = 8000, 15


class WeakMember(NamedTuple):
    """What happens to the first device of `swarm`.

    Attributes:
        cpu_share, every_s: as for the fault `starve`, unless it stalls.
        stall_s: the length of each stall; 0 if it is starved.
        is_relayed: all devices but the second are behind NATs.
        gets_rows: a task's rows keep arriving, so nodes serve the model that trains on. Otherwise
            they may serve the one from before the fault, which hides what training forgets.
    """

    swarm: GossipDraw
    cpu_share: float = 0.03
    every_s: float = 3
    stall_s: float = 0
    is_relayed: bool = False
    gets_rows: bool = False

    @property
    def cycle_s(self) -> float:
        """The length of a healthy device's cycle."""
        return max(CYCLE_S, self.swarm.step_s)

    def __str__(self) -> str:
        starved = f"runs for {self.cpu_share:.0%} of every {self.every_s:g} s"
        fault = f"stalls for {self.stall_s:g} s" if self.stall_s else starved
        more = ", behind a relay" * self.is_relayed + ", rows arrive" * self.gets_rows
        return f"{self.swarm}{more}; one {fault}"


def draw_starved(number: int) -> WeakMember:
    """Return the swarm with this number; a choice that stands twice is twice as likely."""
    rng = np.random.default_rng([number, 3])

    def pick(*choices: T) -> T:
        return choices[rng.integers(len(choices))]

    framework = pick("numpy", "numpy", "numpy", "numpy", "torch", "loop")
    optimizer, rate = pick(("sgd", 0.03), ("sgd", 0.1), ("sgd", 0.1))
    if framework != "numpy":
        optimizer, rate = pick((optimizer, rate), ("momentum", 0.01), ("adam", 0.001))
    swarm = GossipDraw(
        framework=framework,
        depth=pick(1, 2),
        optimizer=optimizer,
        rate=rate,
        devices=pick(3, 3, 4, 5),
        split=pick("own classes", "own classes", "own classes", "dirichlet:0.3"),
        step_s=pick(*[0.01 if framework == "numpy" else 0.05] * 3, 0.05, 1),
        cycles=CYCLES,
    )
    return WeakMember(
        swarm,
        cpu_share=pick(0.01, 0.03, 0.03, 0.1, 0.3),
        every_s=pick(0.1, 1, 3, 3, 10),
        is_relayed=pick(False, False, False, True),
        gets_rows=pick(False, True) and framework != "loop",
    )


def draw_stalling(number: int) -> WeakMember:
    """Return the swarm of `draw_starved`, with stalls of 20 to 60 cycles."""
    draw, rng = draw_starved(number), np.random.default_rng([number, 4])
    return draw._replace(stall_s=round(float(rng.choice([20, 35, 35, 60])) * draw.cycle_s, 3))


def _pauses(since_s: float, until_s: float, pause_s: float, run_s: float) -> list[dict[str, Any]]:
    begins = np.arange(since_s, until_s, pause_s + run_s).tolist()
    return [{"at": at, "until": at + pause_s, "pause": "n1"} for at in begins]


def _faults(draw: WeakMember, since_s: float, until_s: float) -> list[dict[str, Any]]:
    if draw.stall_s:
        return _pauses(since_s, until_s, draw.stall_s, _CYCLES_BETWEEN_STALLS * draw.cycle_s)
    return [{"at": since_s, "starve": "n1", "cpu_share": draw.cpu_share, "every_s": draw.every_s}]


def _let_rows_arrive(task: Any, seconds: float, rng: np.random.Generator) -> None:
    """Have a tenth of the rows arrive during the run."""
    x, y, owners = (one[:_ARRIVING_ROWS] for one in (*task.train_data, task.owners))
    arrives_s = rng.uniform(-9 * seconds, seconds, len(y))
    task.train_data = lambda: (x[arrives_s <= virtual_now()], y[arrives_s <= virtual_now()])
    task.owners = lambda: owners[arrives_s <= virtual_now()]
    task.reload_every_s = seconds / _RELOADS


def _training(draw: WeakMember, seed: int, score_every_s: float) -> dict[str, Any]:
    """Return the keys of the scenario that say what is trained."""
    swarm = draw.swarm
    task, rng = task_of(swarm), np.random.default_rng(seed)
    shares = rng.dirichlet(np.full(swarm.devices, 0.3), 10)
    if swarm.split == "own classes":
        shares = np.eye(swarm.devices)[rng.permutation(10) % swarm.devices]
    task.owners = rng.multinomial(1, shares[task.train_data[1]]).argmax(axis=1)
    if draw.gets_rows:
        _let_rows_arrive(task, swarm.cycles * draw.cycle_s, rng)
    if swarm.framework != "loop":
        return {"task": {"name": task, "partition": "owners"}}
    from _harm.gossip_torch import loop_of

    shards = [np.flatnonzero(task.owners == device) for device in range(swarm.devices)]
    return {"program": loop_of(swarm, task, shards, seed, round(score_every_s / swarm.step_s))}


def weak_member(draw: WeakMember, seed: int, keys: Sequence[str], *, is_dead: bool) -> Figures:
    """Return the accuracy that the others serve in the second half of the run.

    With stalls, "own accuracy" is that of the member itself, in the worst tenth of its scores.

    Args:
        is_dead: the member crashes when its fault would begin.
    """
    swarm, seconds = draw.swarm, draw.swarm.cycles * draw.cycle_s
    samples = swarm.cycles // (1 if draw.stall_s else _CYCLES_PER_SCORE)
    fault = {"faults": {"events": _faults(draw, seconds / 3, seconds)}}
    if is_dead:
        fault = {"churn": {"events": [{"at": seconds / 3, "kill": "n1"}]}}
    behind_nat = ["n1", f"n3-n{swarm.devices}"] if draw.is_relayed else []
    scenario = Scenario(
        nodes=swarm.devices,
        seed=seed,
        node=join_options(keys),
        compute={"step_s": swarm.step_s, "jitter": swarm.jitter},
        network={"outbound_only": behind_nat},
        duration={"seconds": seconds},
        measure={"samples": samples},
        **_training(draw, seed, seconds / samples),
        **fault,
    )
    trace = play(scenario)
    if trace.deaths:
        raise RuntimeError(f"nodes have exited unexpectedly: {trace.deaths}")
    served = 100 * trace.accuracy[trace.times > seconds / 2]
    figures = {"accuracy": float(served[:, 1:].mean())}
    if draw.stall_s and not is_dead:
        own = np.sort(served[np.isfinite(served[:, 0]), 0])
        figures["own accuracy"] = float(own[: math.ceil(len(own) / 10)].mean())
    return figures
