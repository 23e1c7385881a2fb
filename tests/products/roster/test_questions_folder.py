"""A site is killed at every write to its real files."""

from __future__ import annotations

import json
from collections import defaultdict
from contextlib import ExitStack
from itertools import count

import msgpack
import numpy as np
import pytest

from p2pfl.config import PrivacyConfig
from p2pfl.core.privacy import privacy
from p2pfl.errors import StateError
from p2pfl.products.roster.ledger import LedgerFiles
from p2pfl.products.roster.questions_folder import Command, QuestionsFolder
from p2pfl.products.sums.rules.accounts import Accounts
from p2pfl.products.sums.rules.question import Plan, Question
from p2pfl.storage.budget_file import BudgetFile
from p2pfl.support import atomic_write
from tests.products.sums.rules.sites import SIGMA, Sites, plan_of

SPENT = privacy.epsilon({(1.0, SIGMA): 3}, 1e-5)


class Killed(BaseException):
    pass


class Victim:
    """South, on real files. Its values differ at every start, as no program's should."""

    def __init__(self, folder, monkeypatch, *, is_private):
        monkeypatch.setenv("XDG_STATE_HOME", str(folder / "home"))
        self.sites = Sites()
        self.state = folder / "state"
        self.state.mkdir(parents=True)
        self.config = PrivacyConfig(epsilon=1, directory=str(folder)) if is_private else None
        self.stack = ExitStack()
        self.starts = 0
        self.start()

    def start(self):
        self.stack.close()
        self.starts += 1
        folder = QuestionsFolder(self.state)
        folder.open()
        self.stack.callback(folder.close)
        self.file = self.config and BudgetFile(self.config, "rows", "test")
        if self.file:
            self.stack.callback(self.file.close)
        ledgers = LedgerFiles(folder, "south")
        budget = self.file and self.file.budget
        accounts = Accounts(self.sites.roster, ledgers.own(), ledgers.save, budget=budget)
        self.sites.start("south", archive=folder.archive, accounts=accounts, planner=self.plan)

    def plan(self, question):
        rows = self.sites.rows["south"]
        true, wobbly = plan_of(rows, question), plan_of(rows + self.starts * 1e-6, question)
        return Plan(true.words, true.rows, wobbly.start, true.releases)


def run_with_kill(victim, question, at, monkeypatch):
    """Kill it before (even `at`) or after (odd) one write; return whether it came to that."""
    sites, points, replace_file = victim.sites, count(), atomic_write.replace_file

    def mortal(source, target):
        if next(points) == at:
            raise Killed
        replace_file(source, target)
        if next(points) == at:
            raise Killed

    left = defaultdict(set)
    sites["north"].ask(question, 0)
    with monkeypatch.context() as patch, victim.stack:
        patch.setattr(atomic_write, "replace_file", mortal)
        for _ in range(8):
            try:
                sites.step()
            except Killed:
                victim.start()
            for data in filter(None, sites.answers_of("south")):
                for _, number, sealed in msgpack.unpackb(data)[1]:
                    left[number].add(sealed)
            if left:
                accounts = sites["south"].accounts
                assert accounts.ledger.shown or accounts.budget.spent == SPENT
    assert [len(answers) for answers in left.values()] == [1, 1, 1], "a mask was used twice"
    assert sites["south"].records[1].has_result
    assert QuestionsFolder(victim.state).archive.result(1).values == sites.result("north")
    return victim.starts > 1


@pytest.mark.ci_cases("mean")
@pytest.mark.slow
@pytest.mark.parametrize("program", ["mean", "noised"])
def test_a_kill_at_any_write_neither_reuses_a_mask_nor_miscounts(program, tmp_path, monkeypatch):
    for name in ("sync_file", "sync_directory"):  # a kill loses nothing that was written
        monkeypatch.setattr(atomic_write, name, lambda _: None)
    for at in count():
        victim = Victim(tmp_path / str(at), monkeypatch, is_private=program == "noised")
        if not run_with_kill(victim, Question(program), at, monkeypatch):
            break
        victim.start()
        with victim.stack:
            assert victim.file is None or victim.file.budget.spent == SPENT
    assert at >= 2 * 12


def test_the_privacy_ledger_and_its_report_keep_both_epsilons(tmp_path, monkeypatch):
    victim = Victim(tmp_path, monkeypatch, is_private=True)
    with victim.stack:
        victim.file.record_start({}, "")
        assert msgpack.unpackb((tmp_path / "rows.ledger").read_bytes()[64:])["format"] == 2
        victim.sites.ask(Question("noised"))
        victim.start()
        alone = privacy.epsilon({(1.0, SIGMA / np.sqrt(3)): 3}, 1e-5)
        assert victim.file.budget.ledger.epsilon_alone(1e-5) == pytest.approx(alone)
        assert "more colluding sites than their roster" in "".join(victim.file.describe())
    report = json.loads((tmp_path / "rows.json").read_text())
    assert report["epsilon_spent"] == privacy.round_up(SPENT, 4)
    assert report["epsilon_if_all_collude"] == privacy.round_up(alone, 4)
    assert f"is up to {privacy.round_up(alone, 4):g}" in (tmp_path / "rows.txt").read_text()
    assert msgpack.unpackb((tmp_path / "rows.ledger").read_bytes()[64:])["format"] == 3


def test_the_copy_of_the_ledger_remembers_what_a_backup_has_forgotten(tmp_path, monkeypatch):
    victim = Victim(tmp_path, monkeypatch, is_private=False)
    ledger = victim.state / "questions" / "ledger"
    with victim.stack:
        victim.sites.ask()
        backup = ledger.read_bytes()
        victim.sites.ask(Question("mean", {"skip": 15}))
        ledger.write_bytes(backup)
        victim.start()
        assert [one.question for one in victim.sites["south"].accounts.ledger.shown] == [1, 2]


def test_a_node_that_has_stopped_writes_nothing_more(tmp_path):
    folder = QuestionsFolder(tmp_path)
    folder.open()
    folder.close()
    with pytest.raises(OSError, match="has stopped"):
        folder.write("1.question", b"")


def test_a_command_to_a_node_that_does_not_run_leaves_no_request(tmp_path):
    folder = QuestionsFolder(tmp_path)
    folder.open()
    with pytest.raises(StateError, match="does not run; start it"):
        folder.send(Command(verb="approve", number=1))
    assert folder.commands() == []
