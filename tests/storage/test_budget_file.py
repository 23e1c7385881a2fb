"""The budget on disk is never less than what was spent, and never starts anew."""

import json
import os
from contextlib import closing, contextmanager, suppress
from hashlib import blake2b
from itertools import count

import msgpack
import numpy as np
import pytest

from p2pfl.config import PrivacyConfig
from p2pfl.errors import LearnerError, StateError
from p2pfl.storage.budget_file import BudgetFile
from tests.platforms import has_mode


@contextmanager
def opened(folder, label="ward.3", records=(1, 124), ids=None, **plan):
    config = PrivacyConfig(epsilon=3, steps=600, directory=str(folder), **plan)
    with closing(BudgetFile(config, label, "clinic")) as file:
        prints = np.arange(*records, dtype=np.uint64)
        hashes = None if ids is None else np.arange(*ids, dtype=np.uint64)
        file.recognise(prints, hashes)
        file.budget.admit(len(prints), lambda count, _: count, hashes)
        yield file.budget


def write_ledger(folder, fields):
    packed = msgpack.packb(fields)
    (folder / "ward.3.ledger").write_bytes(blake2b(packed).digest() + packed)


@pytest.mark.slow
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
    assert has_mode(tmp_path / "ward.3.ledger", 0o600)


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
    with pytest.raises(StateError, match="10 of these"), opened(tmp_path, "shard", (114, 214)):
        pass


def test_an_overlap_under_a_given_label_is_named_in_the_evidence(tmp_path, caplog):
    with opened(tmp_path), opened(tmp_path, "other", (114, 214), data="other"):
        assert "10 records equal some of 'ward.3'" in caplog.text
    assert "records that are also in 'ward.3'" in (tmp_path / "other.txt").read_text()


def test_known_records_under_new_ids_are_refused(tmp_path):
    with opened(tmp_path, ids=(0, 123)):
        pass
    with pytest.raises(StateError, match="under other ids"), opened(tmp_path, ids=(500, 623)):
        pass


def test_a_ledger_of_0_2_keeps_what_each_of_its_cohorts_has_spent(tmp_path):
    about = {"data": "ward.3", "first_use": "2026-01-01T00:00:00+00:00", "swarms": ["old"]}
    prints = np.arange(1, 124, dtype="<u8")
    cohorts = [
        (prints[:60].tobytes(), 61.5, [((1.0, 24.13), 150)]),
        (prints[60:].tobytes(), 58.5, [((1.0, 24.13), 30)]),
    ]
    write_ledger(tmp_path, [about, cohorts, prints.tobytes()])
    for _ in range(2):
        with opened(tmp_path) as budget:
            assert budget.spent == pytest.approx(2.03, abs=0.02)
            assert 295 < budget.steps_left <= 302
            assert budget.take()[1] == 120
    facts = json.loads((tmp_path / "ward.3.json").read_text())
    assert (facts["format"], facts["swarms"]) == (2, ["clinic", "old"])
    assert facts["first_use"] == about["first_use"]
    with pytest.raises(StateError, match="already"), opened(tmp_path, "renamed"):
        pass


def test_a_ledger_of_a_later_format_asks_for_an_upgrade(tmp_path):
    write_ledger(tmp_path, {"format": 4})
    with pytest.raises(StateError, match=r"has format 4.*upgrade p2pfl"), opened(tmp_path):
        pass
