"""The privacy budget on disk, and the report of what was spent.

A budget belongs to the data, not to a swarm or a node, so all of a user's are in one directory:

    LABEL.ledger        checksum, then the accounts and hashes of the records; keep it secret
    LABEL.txt, .json    the report, for people and programs; it says nothing about any record
    LABEL.lock          held by the node that trains on these data
"""

from __future__ import annotations

import json
import logging
import os
import secrets
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from hashlib import blake2b
from pathlib import Path
from textwrap import shorten
from typing import Any

import msgpack
import numpy as np

from p2pfl import __version__
from p2pfl.config import PrivacyConfig
from p2pfl.core.privacy.budget import NO_HASHES, Budget, Cohort, Hashes, Ledger, SharedNoise
from p2pfl.core.privacy.privacy import round_up
from p2pfl.errors import StateError
from p2pfl.machine.forks import close_on_fork
from p2pfl.storage import ledger_count
from p2pfl.storage.identity import default_path, file_name
from p2pfl.support import shell
from p2pfl.support.atomic_write import write_private
from p2pfl.support.presence import exists
from p2pfl.support.system import LockFile, sync_directory

log = logging.getLogger(__name__)

FORMAT = 2
"""Of the ledger and the JSON report; those of p2pfl 0.2 do not state their format, which is 1."""
SHARED_FORMAT = 3
"""Of a ledger that has paid for secure sums; p2pfl 0.3 would take their noise for its own."""

NOT_COVERED = (
    "test data; whatever chose, scaled or pretrained on the records (--shard too); draws from a "
    "generator that the task made or seeded itself (the global ones of random, numpy and torch are "
    "covered); further records of the same person, edited copies included; a record whose id "
    "changes or is given to another; whether a reload fails as a whole; "
    "any other use of them, such as training without epsilon"
)
_COLLUSION = (
    "secure sums against more colluding sites than their roster allowed; the report has the "
    "epsilon for that"
)
_CHECKSUM_BYTES = 64


@dataclass(frozen=True, slots=True)
class _Content:
    """What a ledger file holds.

    Attributes:
        about: the label and the history, for the report.
        prints: fingerprints of all records so far. They only catch a mistaken label or id, and
            never decide about a record's account.
    """

    about: dict[str, Any]
    ledger: Ledger
    prints: Hashes


@dataclass(frozen=True, slots=True, eq=False)
class Spending:
    """A budget as it was last saved, read without its lock; the defaults are those of a new one.

    Attributes:
        label, report, id: see `BudgetFile`.
        epsilon: what is spent.
        prints: see `_Content`.
    """

    label: str
    report: Path
    prints: Hashes
    id: str = "new"
    epsilon: float = 0.0
    swarms: tuple[str, ...] = ()
    first_use: str = ""
    ledger: Ledger = field(default_factory=Ledger)

    @property
    def is_in_use(self) -> bool:
        """Whether a node spends from it now."""
        lock = self.report.with_suffix(".lock")
        return os.access(lock, os.W_OK) and LockFile(lock).is_held_elsewhere()

    def is_rolled_back(self, state_directory: Path) -> bool:
        """Whether the node of this directory has seen a later version of the ledger."""
        return ledger_count.is_rolled_back(state_directory, self.id, self.ledger)


def spending(config: PrivacyConfig, label: str) -> Spending:
    """Return the budget with this label, or raise `StateError` if its ledger is damaged or gone."""
    path = BudgetFile.path_of(config, label)
    if exists(path) or exists(path.with_suffix(".txt")):
        return _spending(path, config)
    return Spending(label, path.with_suffix(".txt"), NO_HASHES)


def spendings(config: PrivacyConfig) -> list[Spending]:
    """Return all budgets of this user, or raise as `spending`."""
    folder = BudgetFile.path_of(config, "any").parent
    return [_spending(path, config) for path in sorted(folder.glob("*.ledger"))]


def check_overlaps(
    prints: Hashes, known: Hashes, others: Iterable[Spending], *, is_named: bool
) -> None:
    """Raise `StateError` if records that are not `known` to their budget have another one.

    Args:
        is_named: the user has named the budget, so a minority of them may only look alike.
    """
    for label, equal in _overlaps(_unknown(prints, known), others).items():
        if not is_named or 2 * equal > len(prints):
            raise StateError(
                f"{equal:,} of these records have a privacy budget already, as '{label}'; continue "
                f"it with --set privacy.data={shell.quote(label)}. If they only look alike, give "
                "these a privacy.data and, if most do, a privacy.directory of their own"
            )


def _unknown(prints: Hashes, known: Hashes) -> Hashes:
    return np.compress((prints != 0) & ~np.isin(prints, known), prints)


def _overlaps(prints: Hashes, others: Iterable[Spending]) -> dict[str, int]:
    return {one.label: n for one in others if (n := int(np.isin(prints, one.prints).sum()))}


def _spending(path: Path, config: PrivacyConfig) -> Spending:
    found = _read(path)
    about = found.about
    return Spending(
        about["data"],
        path.with_suffix(".txt"),
        found.prints,
        about.get("id", about["first_use"]),
        found.ledger.epsilon(config.delta),
        tuple(about["swarms"]),
        about["first_use"],
        found.ledger,
    )


class BudgetFile:
    """The locked budget of one data set.

    Args:
        config: has an epsilon.
        label: names the data.
        swarm: for the report.

    Attributes:
        budget: saves itself here.
        report: the path of the text file.
        label: as given.
        id: tells this ledger from one that was begun anew under the same label.
        state_directory: that of the node which spends it; see `ledger_count.py`.

    Raises:
        StateError: the ledger is damaged, missing though it was used, in use, or not writable.
    """

    def __init__(self, config: PrivacyConfig, label: str, swarm: str) -> None:
        self._path = self.path_of(config, label)
        folder = self._path.parent
        self.report = self._path.with_suffix(".txt")
        self._config = config
        self.label = label
        self.state_directory: Path | None = None
        self._is_start = True
        self._layout_facts: Mapping[str, str] = {}
        self._history = ""
        try:
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            sync_directory(folder.parent)
            self._lock = LockFile(self._path.with_suffix(".lock"))
        except OSError as error:
            raise StateError(
                f"{folder}: {error.strerror}; give another privacy.directory"
            ) from None
        try:
            found = self._open()
            self.budget = Budget(config, found.ledger, self._save)
        except BaseException:
            self.close()
            raise
        self._about = {"changes": [], "overlaps": [], **found.about}
        self._about["swarms"] = sorted({*self._about["swarms"], swarm})
        self._prints = found.prints
        self.id: str = self._about.get("id", self._about["first_use"])

    @staticmethod
    def path_of(config: PrivacyConfig, label: str) -> Path:
        """The ledger of the data with this label."""
        folder = Path(config.directory or default_path("privacy", label).parent).expanduser()
        return folder.absolute() / f"{file_name(label)}.ledger"

    def close(self) -> None:
        """Release the lock; no further step can be taken."""
        self._lock.close()

    def is_rolled_back(self, state_directory: Path) -> bool:
        """Whether the node of this directory has seen a later version of the ledger."""
        return ledger_count.is_rolled_back(state_directory, self.id, self.budget.ledger)

    def describe(self) -> list[str]:
        """What is guaranteed, what is left and what is not covered, a sentence each."""
        budget = self.budget
        config = self._config
        epsilon, found = budget.guarantee()
        subject = "all that this node sends is"
        if self._history:
            subject = "the steps that this node takes now are"
        lines = [
            f"{subject} differentially private for each training record, with "
            f"epsilon {round_up(epsilon):g} and delta {config.delta:g}, whoever sees it",
            self._history,
            f"whoever sees it all and knows your other records detects at most "
            f"{round_up(100 * found, 1):g} % of them, at 1 % false alarms",
            f"{budget.steps_left} of {config.steps} steps left, epsilon {round_up(budget.spent):g} "
            "spent; then this node trains no more, and goes on mixing",
        ]
        if config.sample_rate < 1:
            lines.append(
                "with privacy.sample_rate, epsilon is an upper bound that is not tight: the steps "
                "have more noise than it needs"
            )
        lines.append(f"leaves without noise: {self._without_noise(_shown(self._layout_facts))}")
        lines.append(f"not covered: {self._not_covered(budget.ledger)}")
        lines.append(f"report: {self.report}")
        return [line for line in lines if line]

    def record_start(self, facts: Mapping[str, str], history: str) -> None:
        """Add to `describe` and to the report what a node begins with.

        Args:
            facts: of the model's layout, which peers may ask for.
            history: why the guarantee may not hold for all that the weights have learnt; or empty.

        Raises:
            StateError: the report cannot be written.
        """
        self._layout_facts = facts
        self._history = history
        self._about["facts"] = sorted({*self._about.get("facts", ()), *facts})
        if history:
            self._about["has_earlier_weights"] = True
        self._save_report()

    def record_change(self, change: str) -> None:
        """Add a change of protection to the report.

        Raises:
            StateError: it cannot be written.
        """
        self._about["changes"] = [*self._about["changes"], f"{_now()} {change}"]
        self._save_report()

    def _save_report(self) -> None:
        try:
            self._save(self.budget.ledger)
        except OSError as error:
            raise StateError(f"{self.report} cannot be written: {error.strerror}") from None

    def recognise(self, prints: Hashes, ids: Hashes | None) -> None:
        """Keep known records from a second budget under another label or other ids.

        Only a start is refused. Later an overlap is reported, since one record must not decide
        whether others are trained on.

        Raises:
            StateError: they seem to have a budget already, or cannot be recognised.
            OSError: the ledger cannot be saved.
        """
        is_start, self._is_start = self._is_start, False
        if self._config.data is None and not prints.any():
            raise StateError(
                "records that are not (x, y) arrays cannot be recognised; name them with "
                "privacy.data, and give the same name whenever they are trained on"
            )
        if is_start and ids is not None:
            self._check_ids(prints, ids)
        new = _unknown(prints, self._prints)
        if not len(new):
            return
        others = [one for one in spendings(self._config) if one.report != self.report]
        if is_start:
            check_overlaps(prints, self._prints, others, is_named=self._config.data is not None)
        for label, equal in _overlaps(new, others).items():
            self._note_overlap(label, equal)
        self._prints = np.union1d(self._prints, new)
        if self.budget.ledger.cohorts:
            self._save(self.budget.ledger)

    def _check_ids(self, prints: Hashes, ids: Hashes) -> None:
        known = self.budget.ledger.ids()
        has_lost_ids = len(known) and not np.isin(ids, known).any()
        is_distinctive = len(np.unique(prints)) > 0.9 * len(prints)  # unlike a few categories
        if has_lost_ids and is_distinctive and np.isin(prints, self._prints).mean() > 0.5:
            raise StateError(
                f"these records have a privacy budget as '{self.label}', but under other ids; "
                "record_ids() must give a record the same id at every start"
            )

    def _note_overlap(self, label: str, equal: int) -> None:
        log.warning(
            "privacy: %d records equal some of '%s'; if they are the same, their epsilons add up",
            equal,
            label,
        )
        self._about["overlaps"] = sorted({*self._about["overlaps"], label})

    def _without_noise(self, facts: list[str]) -> str:
        items = [*facts, "the model's shape", "its first weights", "the learning rate"]
        items.append("this node's name, settings and budget")
        items.append("timing, and so roughly how many records there are and when they change")
        if self.budget.ledger.ids().size:
            items.append("that records with new ids have arrived")
        if self._config.test == "public":
            items.append("test results")
        return "; ".join(items)

    def _not_covered(self, ledger: Ledger) -> str:
        items = [NOT_COVERED]
        items += [f"records that are also in '{label}'" for label in self._about["overlaps"]]
        if ledger.shared:
            items.append(_COLLUSION)
        if self._about["changes"]:
            items.append("what was sent under another protection, as the report lists it")
        if self._about.get("has_earlier_weights"):
            items.append("steps that another budget, or none, paid for before a node was resumed")
        return "; ".join(items)

    def _open(self) -> _Content:
        try:
            is_ours = self._lock.acquire()
        except OSError as error:
            raise StateError(
                f"{self._path.parent}: {error.strerror}; give another privacy.directory"
            ) from None
        if not is_ours:
            raise StateError(
                f"another node of this device trains on '{self.label}'; stop it, or if "
                "these are other records, name them with privacy.data"
            )
        close_on_fork(self._lock.file)
        if exists(self._path) or exists(self.report):
            return _read(self._path)
        about = {"data": self.label, "id": secrets.token_hex(8), "first_use": _now(), "swarms": []}
        return _Content(about, Ledger(), NO_HASHES)

    def _save(self, ledger: Ledger) -> None:
        if self._lock.file.closed:
            raise OSError(0, "the node has stopped")
        packed = _pack(_Content(self._about, ledger, self._prints))
        facts = self._facts(ledger)
        lists = {
            "swarms": ", ".join(facts["swarms"]),
            "changes": "".join(f"Changed: {change}\n" for change in facts["changes"]),
            "shared": _SHARED.format_map(facts) if ledger.shared else "",
        }
        for suffix, content in (
            (".ledger", blake2b(packed).digest() + packed),
            (".json", json.dumps(facts, indent=2).encode()),
            (".txt", _EVIDENCE.format_map(facts | lists).encode()),
        ):
            write_private(self._path.with_suffix(suffix), content)
        if self.state_directory is not None:
            ledger_count.keep(self.state_directory, self.id, ledger)

    def _facts(self, ledger: Ledger) -> dict[str, Any]:
        config = self._config
        accounts = [
            [{"sample_rate": q, "sigma": sigma, "count": n} for (q, sigma), n in c.spent.items()]
            for c in ledger.cohorts
        ]
        shared = {
            "colluding_sites": min([one.colluding for one in ledger.shared], default=0),
            "epsilon_if_all_collude": round_up(ledger.epsilon_alone(config.delta), 4),
        }
        about = self._about | (shared if ledger.shared else {})
        return about | {
            "format": FORMAT,
            "last_use": _now(),
            "version": __version__,
            "epsilon_spent": round_up(ledger.epsilon(config.delta), 4),
            "epsilon_limit": config.epsilon,
            "delta": config.delta,
            "steps": max([0, *(sum(cohort.spent.values()) - 1 for cohort in ledger.cohorts)]),
            "gaussian_releases_by_cohort": accounts,
            "without_noise": self._without_noise(list(self._about.get("facts", ()))),
            "not_covered": self._not_covered(ledger),
        }


_SHARED = """\
Shared:  in secure sums, other sites added part of the noise. If more than {colluding_sites} of them
         lie or give theirs away, the epsilon that is spent is up to {epsilon_if_all_collude:g}
"""
_EVIDENCE = """\
Record of differentially private training, written by p2pfl {version}

Data:    {data}
Swarms:  {swarms}
Period:  {first_use} to {last_use}
Spent:   epsilon {epsilon_spent:g} at delta {delta:g}; the limit is {epsilon_limit:g}
{shared}Steps:   no record took part in more than {steps} training steps or statistics, and one \
count
{changes}
In each step, every record's contribution was bounded and random noise was added. Adding or removing
one record changes the probability of any set of models that these runs could have sent by a factor
of at most e^epsilon, plus delta. This holds against any group of neighbours, and the public.

Sent without noise: {without_noise}.

Not covered: {not_covered}.

This file is the device's own account. It is not signed, and is no statement of legal compliance.
"""


def _shown(facts: Mapping[str, str]) -> list[str]:
    return [f"{name} ({shorten(text, 200, placeholder=' ...')})" for name, text in facts.items()]


def _pack(content: _Content) -> bytes:
    cohorts = [
        {
            "ids": None if cohort.ids is None else _bytes(cohort.ids),
            "size": cohort.size,
            "spent": [*cohort.spent.items()],
            "arrivals": cohort.arrivals,
        }
        for cohort in content.ledger.cohorts
    ]
    fields = {"format": FORMAT, "about": content.about, "cohorts": cohorts}
    if shared := content.ledger.shared:
        rows = [(one.tag, [*one.steps.items()], one.honest, one.colluding) for one in shared]
        fields |= {"format": SHARED_FORMAT, "shared": rows}
    return bytes(msgpack.packb(fields | {"prints": _bytes(content.prints)}))


def _read(path: Path) -> _Content:
    try:
        content = path.read_bytes()
        checksum, packed = content[:_CHECKSUM_BYTES], content[_CHECKSUM_BYTES:]
        if blake2b(packed).digest() != checksum:
            raise ValueError("it is damaged")
        fields = msgpack.unpackb(packed, use_list=False)
        if isinstance(fields, tuple):
            return _from_format_1(*fields)
        if fields["format"] in (FORMAT, SHARED_FORMAT):
            cohorts = tuple(map(_cohort, fields["cohorts"]))
            shared = tuple(_shared_noise(*row) for row in fields.get("shared", ()))
            return _Content(fields["about"], Ledger(cohorts, shared), _hashes(fields["prints"]))
    except (OSError, ValueError, TypeError, KeyError) as error:
        raise StateError(
            f"{path}: {getattr(error, 'strerror', error)}, so what was spent is not known and "
            "nothing is trained; put back the file as it was last written"
        ) from None
    raise StateError(
        f"{path} has format {fields['format']}, and this p2pfl reads up to {SHARED_FORMAT}; "
        "upgrade p2pfl"
    )


def _cohort(fields: Mapping[str, Any]) -> Cohort:
    ids = None if fields["ids"] is None else _hashes(fields["ids"])
    return Cohort(ids, fields["size"], dict(fields["spent"]), fields["arrivals"])


def _shared_noise(tag: bytes, steps: Any, honest: int, colluding: int) -> SharedNoise:
    return SharedNoise(tag, dict(steps), honest, colluding)


def _from_format_1(about: dict[str, Any], accounts: Any, latest: bytes) -> _Content:
    """Its cohorts were told apart by content; any record may now belong to any of them."""
    cohorts = tuple(Cohort(None, size, dict(spent)) for _, size, spent in accounts)
    prints = np.unique(_hashes(b"".join(prints for prints, _, _ in accounts)))
    return _Content(about, Ledger(cohorts), prints[prints != 0])


def _bytes(hashes: Hashes) -> bytes:
    return hashes.astype("<u8").tobytes()


def _hashes(data: bytes) -> Hashes:
    return np.frombuffer(data, "<u8")


def _now() -> str:
    return datetime.now(UTC).isoformat(timespec="seconds")
