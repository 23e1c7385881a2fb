"""What does a run in rounds end with if one of its two members fails?

python benchmarks/absence.py                    three kinds of data with small models
python benchmarks/absence.py --commit main      with the package of another commit
python benchmarks/absence.py minilm --seeds 1   downloads the model

Both train with Adam at a decaying rate, in virtual time. A score is the accuracy of the sealed
model, as the mean over both members' test rows.

stays    nobody fails
leaves   a member fails 15 steps before the end, and the other waits in vain
returns  it fails after 30 % of its steps, and its script is started again a second later

words    each member's texts have words of their own
classes  each member has five of the ten digits
same     both have all digits
minilm   as in `_shared/minilm.py`
"""

from __future__ import annotations

import argparse
import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import product
from statistics import fmean
from typing import Any

import torch
from _shared.commit import checked_out
from _shared.report import finish, progress, table
from sklearn.datasets import load_digits
from torch import Tensor, nn

import p2pfl
from p2pfl import testing
from p2pfl.errors import PartialResultError
from p2pfl.sim.threads import sleep

Rows = tuple[Tensor, Tensor]
TEST_EVERY = 4
STORIES = "stays", "leaves", "returns"


@dataclass(frozen=True)
class Case:
    """A model, the rows of each member, and the recipe; `steps` are the lengths of the runs."""

    model: Callable[[], nn.Module]
    rows: Callable[[int], Rows]
    rate: float
    batch_size: int = 32
    steps: Sequence[int] = (30, 150)


def words(member: int) -> Rows:
    labels = torch.randint(2, (4000,))
    sides = torch.where(torch.rand(4000, 8) < 0.7, labels[:, None], 1 - labels[:, None])
    return 150 * member + 75 * sides + torch.randint(75, sides.shape), labels


def digits(is_own: Callable[[Tensor], Tensor]) -> Rows:
    pixels, labels = map(torch.tensor, load_digits(return_X_y=True))
    own = is_own(labels).nonzero()[:, 0]
    own = own[torch.randperm(len(own))]
    return pixels[own].float() / 16, labels[own]


def sentences(member: int) -> Rows:
    from _shared.minilm import labelled_sentences

    rows = [row for one in labelled_sentences()[2 * member : 2 * member + 2] for row in one]
    tokens = torch.tensor([row["input_ids"] for row in rows])
    return tokens, torch.tensor([row["labels"] for row in rows])


class MiniLm(nn.Module):
    def __init__(self) -> None:
        from _shared.minilm import minilm

        super().__init__()
        self.model = minilm()

    def forward(self, tokens: Tensor) -> Any:
        return self.model(tokens, attention_mask=tokens != 0).logits


def perceptron() -> nn.Module:
    return nn.Sequential(nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, 10))


CASES = {
    "words": Case(lambda: nn.Sequential(nn.EmbeddingBag(300, 16), nn.Linear(16, 2)), words, 0.01),
    "classes": Case(perceptron, lambda member: digits(lambda y: y // 5 == member), 0.003),
    "same": Case(perceptron, lambda m: digits(lambda y: torch.arange(len(y)) % 2 == m), 0.003),
    "minilm": Case(MiniLm, sentences, 1e-4, 8, steps=(60,)),
}


class FailureError(Exception):
    """Ends a member's script."""


def train(case: Case, model: nn.Module, rows: Rows, steps: int, fails_at: int, **more: Any) -> None:
    optimizer = torch.optim.Adam(model.parameters(), case.rate, fused=True)
    scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1, 0, steps)
    (x, y), draws = rows, torch.Generator().manual_seed(int(rows[0].sum()))
    training = (torch.arange(len(y)) % TEST_EVERY).nonzero()[:, 0]
    options = {"members": 2, "steps": steps, "wait_minutes": 0.2, "quiet": True, **more}
    with suppress(PartialResultError), p2pfl.join("absence", model, optimizer, **options) as swarm:
        for step in range(steps):
            if step == fails_at:
                raise FailureError
            batch = training[torch.randint(len(training), (case.batch_size,), generator=draws)]
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(x[batch]), y[batch]).backward()
            optimizer.step()
            scheduler.step()
            swarm.step()
            if swarm.is_over:
                break


def measure(name: str, steps: int, story: str, seed: int) -> tuple[float, float]:
    """Return the score, and the virtual seconds of the run."""
    logging.getLogger("p2pfl").setLevel(logging.ERROR)
    torch.set_num_threads(1)
    case, models = CASES[name], []
    for _ in range(3):
        torch.manual_seed(seed)
        models.append(case.model())
    rows = [case.rows(member) for member in (0, 1)]
    fails_at = {"stays": steps, "leaves": steps - 15, "returns": round(0.3 * steps)}[story]

    def program(rank: int, world_size: int) -> None:
        try:
            train(case, models[rank], rows[rank], steps, fails_at if rank else steps)
        except FailureError:
            if story == "returns":
                sleep(1)
                train(case, models[2], rows[rank], steps, steps, resume=True)

    nodes = testing.Swarm(program, nodes=2, seed=seed)
    nodes.run()
    model = models[0].eval()
    with torch.no_grad():
        right = [model(x[::TEST_EVERY]).argmax(1) == y[::TEST_EVERY] for x, y in rows]
    return fmean(100 * one.double().mean().item() for one in right), max(nodes.ended_s.values())


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("cases", nargs="*", metavar="CASE")
    parser.add_argument("--seed", type=int, default=0, help="the first one")
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--commit", help="run the nodes of this commit; by default this tree's")
    parser.add_argument("--json", action="store_true", help="one JSON object as the last line")
    options = parser.parse_args()
    rows, seeds = [], range(options.seed, options.seed + options.seeds)
    with checked_out(options.commit) as checkout:
        for name in options.cases or ["words", "classes", "same"]:
            for steps, story in product(CASES[name].steps, STORIES):
                progress(f"{name}, {steps} steps, {story}")
                runs = [checkout.call(measure, name, steps, story, seed) for seed in seeds]
                accuracy, seconds = map(fmean, zip(*runs, strict=True))
                figures = {"accuracy": accuracy, "seconds": seconds}
                rows.append({"data": name, "steps": steps, "member": story, **figures})
    if not options.json:
        print(table(rows))
    finish({"rows": rows}, as_json=options.json, packages=["torch"])


if __name__ == "__main__":
    main()
