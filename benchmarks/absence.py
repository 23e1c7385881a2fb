"""For how many rounds may a lockstep's member be missing before its knowledge suffers?

python benchmarks/absence.py                    three kinds of data with small models
python benchmarks/absence.py minilm --seeds 1   downloads the model
python benchmarks/absence.py --returns          the member comes back for the last rounds

Two members train with Adam, by the lockstep's own coding and factors but without a network. One
of them is missing for the last rounds, in which its last update stands in. A *fall* is the larger
of the two members' losses of accuracy since it left, in points; "none" is that of a run in which
it stays.

words    each member's texts have words of their own
classes  each member has five of the ten digits
same     both have all digits
minilm   as in `_shared/minilm.py`
"""

from __future__ import annotations

import argparse
import copy
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import product
from statistics import fmean
from typing import Any

import numpy as np
import torch
from _shared.report import finish, progress, table
from sklearn.datasets import load_digits
from torch import Tensor, nn

from p2pfl.learning.pytorch.weights import ModuleWeights
from p2pfl.lockstep.rules import coding
from p2pfl.lockstep.rules.arithmetic import factors
from p2pfl.lockstep.rules.notes import RoundPlan, RoundSeat, RoundUpdate, Term

Rows = tuple[Tensor, Tensor]
TEST_EVERY = 4


@dataclass(frozen=True)
class Case:
    """A model, the rows of each member, and the recipe; `steps` are the lengths of the runs."""

    model: Callable[[], nn.Module]
    rows: Callable[[int], Rows]
    rate: float
    batch_size: int = 32
    steps: Sequence[int] = (30, 60, 150, 600)
    decays: Sequence[bool] = (False, True)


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
    "minilm": Case(MiniLm, sentences, 1e-4, 8, steps=(60,), decays=(True,)),
}


class Run:
    """The state of both members; a copy of it goes on by itself."""

    def __init__(self, case: Case, steps: int, *, decays: bool) -> None:
        self.case = case
        self.decays = decays
        self.round = 0
        self.round_steps = 10 if steps >= 200 else 5
        self.rounds = steps // self.round_steps
        self.rows = [case.rows(member) for member in (0, 1)]
        self.model = case.model()
        self.optimizers = [torch.optim.Adam(self.model.parameters(), fused=True) for _ in (0, 1)]
        self.weights = ModuleWeights(self.model.train())
        self.x = self.weights.read()
        self.last: dict[int, tuple[RoundUpdate, Any]] = {}

    def fork(self) -> Run:
        """Return a copy that shares the module, which every use fills anew."""
        other = copy.copy(self)
        other.x, other.last, other.optimizers = self.x.copy(), dict(self.last), []
        for optimizer in self.optimizers:
            other.optimizers.append(torch.optim.Adam(self.model.parameters()))
            other.optimizers[-1].load_state_dict(copy.deepcopy(optimizer.state_dict()))
        return other

    def play(self, until: int, members: Sequence[int] = (0, 1)) -> Run:
        seats = tuple(RoundSeat(str(m), str(m), self.rounds * self.round_steps) for m in (0, 1))
        while self.round < until:
            self.last |= {member: self._train(member) for member in members}
            terms = [Term(m, self.last[m][0], is_stand_in=m not in members) for m in (0, 1)]
            weights = factors(RoundPlan(1, self.rounds, seats), terms, adds=True)
            updates = [coding.Weighted(self.last[m][1], *weights[m]) for m in (0, 1)]
            list(coding.add(self.weights.layout, self.x, updates))
            self.round += 1
        return self

    @torch.no_grad()
    def accuracies(self) -> Any:
        self.weights.write(self.x)
        self.model.eval()
        tests = ((x[::TEST_EVERY], y[::TEST_EVERY]) for x, y in self.rows)
        return np.array([100 * (self.model(x).argmax(1) == y).float().mean() for x, y in tests])

    def _train(self, member: int) -> tuple[RoundUpdate, Any]:
        (x, y), optimizer = self.rows[member], self.optimizers[member]
        training = (torch.arange(len(y)) % TEST_EVERY).nonzero()[:, 0]
        self.weights.write(self.x)
        self.model.train()
        rates = 0.0
        for step in range(self.round_steps):
            done = (self.round + step / self.round_steps) / self.rounds
            rate = self.case.rate * (1 - done if self.decays else 1)
            optimizer.param_groups[0]["lr"] = rate
            rates += rate
            batch = training[torch.randint(len(training), (self.case.batch_size,))]
            optimizer.zero_grad()
            nn.functional.cross_entropy(self.model(x[batch]), y[batch]).backward()
            optimizer.step()
        arrays = (one.detach().reshape(-1).numpy() for one in self.weights.parameters())
        data = coding.encode(self.weights.layout, arrays, self.x)
        return RoundUpdate(b"", data.size, self.round_steps, rates, sets_pace=True), data


def leavings(run: Run, absences: Sequence[int]) -> Iterator[tuple[str, Any, Any]]:
    """For each absence, the accuracies when the member left and at the end."""
    for rounds in sorted((one for one in absences if one < run.rounds), reverse=True):
        then = run.play(run.rounds - rounds).accuracies()
        yield str(rounds), then, run.fork().play(run.rounds, members=[0]).accuracies()
    yield "none", then, run.play(run.rounds).accuracies()


def returns(run: Run, shares: Sequence[float]) -> Iterator[tuple[str, Any, Any]]:
    """The member leaves after 30 % of the run, and is back for these shares of its absence."""
    left = round(0.3 * run.rounds)
    then = run.play(left).accuracies()
    for share in sorted(shares, reverse=True):
        back = max(round((run.rounds - left) * share / (1 + share)), 1)
        run.play(run.rounds - back, members=[0])
        yield f"{share:g}", then, run.fork().play(run.rounds).accuracies()


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("cases", nargs="*", metavar="CASE")
    parser.add_argument("--missing", type=int, nargs="+", default=[1, 2, 3], metavar="ROUNDS")
    parser.add_argument("--returns", action="store_true")
    parser.add_argument("--seed", type=int, default=0, help="the first one")
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--json", action="store_true", help="one JSON object as the last line")
    options = parser.parse_args()
    torch.set_num_threads(1)
    rows = []
    for name in options.cases or ["words", "classes", "same"]:
        progress(name)
        case = CASES[name]
        for steps, decays in product(case.steps, case.decays):
            falls, gains = defaultdict(list), defaultdict(list)
            for seed in range(options.seed, options.seed + options.seeds):
                torch.manual_seed(seed)
                run = Run(case, steps, decays=decays)
                ends = (
                    returns(run, [0.1, 0.5, 1, 2])
                    if options.returns
                    else leavings(run, options.missing)
                )
                for key, then, end in ends:
                    falls[key].append(max(then - end))
                    gains[key].append(fmean(end - then))
            cells = {key: f"{max(falls[key]):.1f} ({fmean(gains[key]):+.1f})" for key in falls}
            rows.append({"data": name, "steps": steps, "decays": decays, **cells})
    if not options.json:
        columns = max(rows, key=len)  # a short run has no long absence
        rows = [{key: row.get(key, "") for key in columns} for row in rows]
        print(f"the worst fall of all seeds (and the mean gain of both members)\n{table(rows)}")
    finish({"rows": rows}, as_json=options.json, packages=["torch"])


if __name__ == "__main__":
    main()
