"""The privacy budget on disk, and the evidence of what was spent.

A budget belongs to the data, not to a swarm or a node, so all of a user's are in one directory:

    LABEL.ledger        checksum, then the accounts and the records' fingerprints; keep it secret
    LABEL.txt, .json    the evidence, for people and programs; it says nothing about any record
    LABEL.lock          held by the node that trains on these data
"""

from __future__ import annotations

import fcntl
import json
from datetime import UTC, datetime
from hashlib import blake2b
from pathlib import Path
from typing import Any

import msgpack
import numpy as np
from numpy.typing import NDArray

from p2pfl import __version__
from p2pfl.config import PrivacyConfig
from p2pfl.core.budget import Budget, Cohort, Ledger, Prints
from p2pfl.core.privacy import round_up
from p2pfl.errors import StateError
from p2pfl.lan.forks import close_on_fork
from p2pfl.lan.storage.atomic_write import atomic_write, sync_directory
from p2pfl.lan.storage.identity import default_path, file_name

NOT_COVERED = (
    "test data; whatever chose, scaled or pretrained on the records (--shard too); roughly how "
    "many there are; which come or go if the data change; further records of the same person, "
    "edited copies included; any other use of them"
)
_CHECKSUM_BYTES = 64


class BudgetFile:
    """The locked budget of one data set.

    Args:
        config: has an epsilon.
        label: names the data.
        swarm: for the evidence.

    Attributes:
        budget: saves itself here.
        evidence: the path of the text file.

    Raises:
        StateError: the ledger is damaged, missing though it was used, in use, or not writable.
    """

    def __init__(self, config: PrivacyConfig, label: str, swarm: str) -> None:
        folder = Path(config.directory or default_path("privacy", label).parent).expanduser()
        self._path = folder.absolute() / f"{file_name(label)}.ledger"
        self.evidence, self._config = self._path.with_suffix(".txt"), config
        self._about: dict[str, Any] = {"data": label, "first_use": _now(), "swarms": []}
        try:
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            sync_directory(folder.parent)
            self._lock = self._path.with_suffix(".lock").open("ab")
        except OSError as error:
            raise StateError(
                f"{folder}: {error.strerror}; give another privacy.directory"
            ) from None
        try:
            self.budget = Budget(config, self._open(), self._save, self._foreign)
        except BaseException:
            self.close()
            raise
        self._about["swarms"] = sorted({*self._about["swarms"], swarm})

    def close(self) -> None:
        """Release the lock; no further step can be taken."""
        if not self._lock.closed:
            fcntl.flock(self._lock, fcntl.LOCK_UN)
        self._lock.close()

    def describe(self) -> list[str]:
        """What is guaranteed, what is left and what is not covered, a sentence each."""
        budget, config = self.budget, self._config
        epsilon, found = budget.guarantee()
        return [
            f"all that this node sends is differentially private for each training record, with "
            f"epsilon {round_up(epsilon):g} and delta {config.delta:g}, whoever sees it",
            f"whoever sees it all and knows your other records detects at most "
            f"{round_up(100 * found, 1):g} % of them, at 1 % false alarms",
            f"{budget.steps_left} of {config.steps} steps left, epsilon {round_up(budget.spent):g} "
            "spent; then this node trains no more, and goes on mixing",
            f"not covered: {NOT_COVERED}",
            f"evidence: {self.evidence}",
        ]

    def _open(self) -> Ledger:
        try:
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            raise StateError(
                f"another node of this device trains on '{self._about['data']}'; stop it, or if "
                "these are other records, name them with privacy.data"
            ) from None
        close_on_fork(self._lock)
        if not (self._path.exists() or self.evidence.exists()):
            return Ledger()
        ledger, self._about = _read(self._path)
        return ledger

    def _foreign(self, prints: Prints) -> NDArray[np.bool_]:
        """Find the records that another label accounts for, as after renaming a task file."""
        if self._config.data is None and not prints.any():
            raise StateError(
                "records that are not (x, y) arrays cannot be recognised; name them with "
                "privacy.data, and give the same name whenever they are trained on"
            )
        found = np.zeros(len(prints), bool)
        for path in set(self._path.parent.glob("*.ledger")) - {self._path}:
            ledger, about = _read(path)
            theirs = ledger.prints()
            found |= np.isin(prints, theirs[theirs != 0])
            if found.mean() > 0.5:
                raise StateError(
                    f"these records have a privacy budget already, as '{about['data']}'; continue "
                    f"it with --set privacy.data='{about['data']}'"
                )
        return found

    def _save(self, ledger: Ledger) -> None:
        if self._lock.closed:
            raise OSError(0, "the node has stopped")
        cohorts = [(_bytes(c.prints), c.size, [*c.spent.items()]) for c in ledger.cohorts]
        packed = msgpack.packb([self._about, cohorts, _bytes(ledger.latest)])
        facts = self._facts(ledger)
        for suffix, content in (
            (".ledger", blake2b(packed).digest() + packed),
            (".json", json.dumps(facts, indent=2).encode()),
            (".txt", _EVIDENCE.format_map(facts | {"swarms": ", ".join(facts["swarms"])}).encode()),
        ):
            with atomic_write(self._path.with_suffix(suffix), private=True) as file:
                file.write(content)

    def _facts(self, ledger: Ledger) -> dict[str, Any]:
        config = self._config
        accounts = [
            [{"sample_rate": q, "sigma": sigma, "count": n} for (q, sigma), n in c.spent.items()]
            for c in ledger.cohorts
        ]
        return self._about | {
            "last_use": _now(),
            "version": __version__,
            "epsilon_spent": round_up(ledger.epsilon(config.delta), 4),
            "epsilon_limit": config.epsilon,
            "delta": config.delta,
            "steps": max(sum(cohort.spent.values()) for cohort in ledger.cohorts) - 1,
            "gaussian_releases_by_cohort": accounts,
            "not_covered": NOT_COVERED,
        }


_EVIDENCE = """\
Record of differentially private training, written by p2pfl {version}

Data:    {data}
Swarms:  {swarms}
Period:  {first_use} to {last_use}
Spent:   epsilon {epsilon_spent:g} at delta {delta:g}; the limit is {epsilon_limit:g}
Steps:   no record took part in more than {steps} training steps and one count

In each step, every record's contribution was bounded and random noise was added. Adding or removing
one record changes the probability of any set of models that these runs could have sent by a factor
of at most e^epsilon, plus delta. This holds against any group of neighbours, and the public.

Not covered: {not_covered}.

This file is the device's own account. It is not signed, and is no statement of legal compliance.
"""


def _read(path: Path) -> tuple[Ledger, dict[str, Any]]:
    try:
        content = path.read_bytes()
        checksum, packed = content[:_CHECKSUM_BYTES], content[_CHECKSUM_BYTES:]
        if blake2b(packed).digest() != checksum:
            raise ValueError("it is damaged")
        about, accounts, latest = msgpack.unpackb(packed, use_list=False)
        cohorts = (
            Cohort(np.frombuffer(p, "<u8"), size, dict(spent)) for p, size, spent in accounts
        )
        return Ledger(tuple(cohorts), np.frombuffer(latest, "<u8")), about
    except (OSError, ValueError, TypeError) as error:
        raise StateError(
            f"{path}: {getattr(error, 'strerror', error)}, so what was spent is not known and "
            "nothing is trained; put back the file as it was last written"
        ) from None


def _bytes(prints: Prints) -> bytes:
    return prints.astype("<u8").tobytes()


def _now() -> str:
    return datetime.now(UTC).isoformat(timespec="seconds")
