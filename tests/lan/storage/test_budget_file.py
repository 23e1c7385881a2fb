"""The budget on disk is never less than what was spent, and never starts anew."""

import json
import os
from contextlib import closing, contextmanager, suppress
from itertools import count

import pytest

from p2pfl.config import PrivacyConfig
from p2pfl.errors import LearnerError, StateError
from p2pfl.lan.storage.budget_file import BudgetFile
from tests.core.test_privacy import admit


@contextmanager
def opened(folder, label="ward.3", records=(1, 124)):
    config = PrivacyConfig(epsilon=3, steps=600, directory=str(folder))
    with closing(BudgetFile(config, label, "clinic")) as file:
        admit(file.budget, *records)
        yield file.budget


@pytest.mark.parametrize("failure", [SystemExit, OSError])
def test_dying_at_any_operation_of_a_write_never_under_counts(tmp_path, monkeypatch, failure):
    taken = 0
    for fatal in range(32):
        calls = count()

        def failing(original, calls=calls, fatal=fatal):
            def call(*arguments):
                if next(calls) == fatal:
                    raise failure
                return original(*arguments)

            return call

        with opened(tmp_path) as budget, monkeypatch.context() as patch:
            assert taken <= 600 - budget.steps_left <= taken + 2 * fatal
            for name in ("open", "fsync", "replace"):
                patch.setattr(os, name, failing(getattr(os, name)))
            with suppress(SystemExit, LearnerError):
                while budget.take():
                    taken += 1
    assert 0 < taken < 300


def test_runs_add_up_in_the_privacy_report(tmp_path):
    for _ in range(2):
        with opened(tmp_path) as budget:
            for _ in range(30):
                budget.take()
    facts = json.loads((tmp_path / "ward.3.json").read_text())
    assert (facts["steps"], facts["data"], facts["swarms"]) == (60, "ward.3", ["clinic"])
    assert facts["epsilon_spent"] == pytest.approx(0.84, abs=0.01)
    assert "more than 60 training steps" in (tmp_path / "ward.3.txt").read_text()
    assert (tmp_path / "ward.3.ledger").stat().st_mode & 0o077 == 0


@pytest.mark.parametrize("damage", [os.unlink, lambda path: os.truncate(path, 200)])
def test_a_damaged_or_missing_budget_file_stops_training(tmp_path, damage):
    with opened(tmp_path):
        pass
    damage(tmp_path / "ward.3.ledger")
    with pytest.raises(StateError, match="what was spent is not known"), opened(tmp_path):
        pass


def test_the_same_records_get_no_second_budget(tmp_path):
    with opened(tmp_path), pytest.raises(StateError, match="another node"), opened(tmp_path):
        pass
    with pytest.raises(StateError, match=r"already, as 'ward\.3'"), opened(tmp_path, "renamed"):
        pass
    with pytest.raises(StateError, match="cannot be recognised"), opened(tmp_path, "set", (1,)):
        pass
    with opened(tmp_path, "overlapping", (114, 214)) as budget:
        assert budget.take()[0].tolist() == list(range(10, 100))
