"""The sites of a roster in memory, each of which sees all that the others have published."""

from __future__ import annotations

from functools import partial

import numpy as np

from p2pfl.core.replication.documents import Document
from p2pfl.errors import SumError
from p2pfl.products.sums.rules.archive import Archive
from p2pfl.products.sums.rules.question import Noised, Plan, Question, Result, Roster
from p2pfl.products.sums.rules.respondent import Respondent
from p2pfl.sim.disk import Disk
from tests.products.sums.simulated import QuestionFiles, accounts_in

NAMES = ("north", "south", "east", "west")
MEAN = Question("mean")
SIGMA = 8.0


def spread(values):
    """Three sums, each of which needs the one before: the mean, and two central moments."""
    count, total = yield np.array([len(values), values.sum()])
    if count < 10:
        raise SumError("too few rows")
    (second,) = yield np.array([((values - total / count) ** 2).sum()])
    (third,) = yield np.array([((values - total / count) ** 3).sum() / second])
    return Result("spread", {"mean": total / count, "variance": second / count, "third": third})


def noised(values):
    totals = []
    for _ in range(3):
        totals += (yield Noised(np.array([values.clip(0, 0.9).sum()]), 1.0, SIGMA)).tolist()
    return Result("noised", {"totals": totals})


def plan_of(values, question):
    """`skip` leaves out so many rows; `column` names what is summed."""
    values = values[question.arguments.get("skip", 0) :]
    rows = {question.arguments.get("column", "x"): values.view(np.uint64).copy()}
    if question.program == "mean":
        return Plan(("the mean",), rows, partial(spread, values))
    if question.program == "noised":
        return Plan(("with noise",), rows, partial(noised, values), {(1.0, SIGMA): 3})
    raise SumError(f"there is no question '{question.program}'")


class Sites:
    """`site[name]` is a `Respondent`; only those that run publish."""

    def __init__(self, approving=NAMES[1:], names=NAMES):
        self.roster = Roster({name: name for name in names})
        self.rows = {name: np.random.default_rng(at).random(30) for at, name in enumerate(names)}
        self.disks = {name: Disk() for name in names}
        self.published = {}
        self.now = 0.0
        self.running = {}
        self._random_bytes = np.random.default_rng(9).bytes
        self._approving = approving
        for name in names:
            self.start(name)

    def __getitem__(self, name):
        return self.running[name]

    def start(self, name, roster=None, **changes):
        files = QuestionFiles(self.disks[name])
        parts = {
            "me": name,
            "swarm": "test",
            "spec": "spec",
            "planner": lambda question: plan_of(self.rows[name], question),
            "archive": Archive(files),
            "accounts": accounts_in(files, roster or self.roster),
            "random_bytes": self._random_bytes,
            "approves_all": name in self._approving,
        }
        self.running[name] = Respondent(**parts | changes)

    def step(self, *names):
        for name in names or list(self.running):
            held = [
                Document(*key, 1, len(data), data, b"", 0) for key, data in self.published.items()
            ]
            self[name].advance(held, self.now)
            self.published |= {(name, key): data for key, data in self[name].documents().items()}

    def settle(self, *names):
        before = None
        while before != self.published:
            before = dict(self.published)
            self.step(*names)

    def ask(self, question=MEAN, name="north"):
        number = self[name].ask(question, self.now)
        self.settle()
        return self[name].records[number]

    def result(self, name="north", number=1):
        return Archive(QuestionFiles(self.disks[name])).result(number).values

    def answers_of(self, name):
        return [self.published.get((name, f"sum-{parity}"), b"") for parity in (0, 1)]
