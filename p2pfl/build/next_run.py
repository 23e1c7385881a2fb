"""Tells a site that is started again which run it has finished, and whether its data are new.

The digest of a run's data could confirm a guess of the rows. It therefore has a file of its own in
the state directory, which is never sent or exported.
"""

from __future__ import annotations

import json
import logging
import time
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path

from p2pfl.core.generations import generation_of
from p2pfl.storage.kept_models import list_models
from p2pfl.support.atomic_write import atomic_write
from p2pfl.support.files import read_bounded

log = logging.getLogger(__name__)

FILE = "run-data.json"
FORMAT = 1


@dataclass(frozen=True, slots=True)
class DataMark:
    """The number of a site's records, and their digest.

    There is no digest of samples that a task's code makes one by one, as a `Dataset` does.
    """

    records: int
    digest: str = ""


@dataclass(frozen=True, slots=True)
class FinishedRun:
    """A run with a complete end.

    Attributes:
        has_new_data: the site's data have changed since; None if that cannot be told.
        text: says all this to the site's operator.
    """

    number: int
    has_new_data: bool | None
    text: str
    day: str


def finished_run(state_dir: Path, data: DataMark | None) -> FinishedRun | None:
    """Return the run with which a site has ended; None if it has none, or one that goes on."""
    listing = list_models(state_dir)
    if listing.sealed is None or listing.latest is None:
        return None
    stored, latest = listing.sealed.provenance, listing.latest.provenance
    seal = stored.sealed.seal if stored.sealed else None
    is_restored = generation_of(latest.age) > generation_of(stored.age)
    if seal is None or not seal.is_complete or is_restored or latest.joint_run > stored.run:
        return None
    has_new_data, change = _compare(_load_mark(state_dir, stored.run), data)
    day = time.strftime("%Y-%m-%d", time.localtime(stored.date))
    text = f"Run {stored.run} ended on {day} with model {seal.model_id}. {change}"
    return FinishedRun(stored.run, has_new_data, text, day)


def save_mark(state_dir: Path, run: int, mark: DataMark) -> None:
    """Store which data a site has trained on in a run, if the disk takes it."""
    with suppress(OSError), atomic_write(state_dir / FILE, private=True) as file:
        file.write(json.dumps({"format": FORMAT, "run": run, **asdict(mark)}).encode())


def _load_mark(state_dir: Path, run: int) -> DataMark | None:
    try:
        values = json.loads(read_bounded(state_dir / FILE))
        if (values["format"], values["run"]) == (FORMAT, run):
            return DataMark(int(values["records"]), str(values["digest"]))
    except FileNotFoundError:
        pass
    except OSError, ValueError, TypeError, KeyError, OverflowError, RecursionError:
        log.warning("%s is damaged; if the data are new, give --next-run", state_dir / FILE)
    return None


def _compare(then: DataMark | None, now: DataMark | None) -> tuple[bool | None, str]:
    if not (then and now) or (then.records == now.records and not (then.digest and now.digest)):
        return None, "Whether this site's data have changed since is not known."
    if then == now:
        return False, "This site's data have not changed since."
    counts = f"{now.records:,} records now, {then.records:,} then"
    if now.records == then.records:
        counts = f"{now.records:,} records as then, but with other values"
    return True, f"This site's data have changed since: {counts}."
