"""How a state directory is protected, so that a forgotten option cannot expose its model or data.

protection.json holds the kind of access, the fault model, the privacy settings, the roster and the
`Restrictions` of the latest start, and no secret. A start that has less, or that would send weights
trained without noise under the guarantee, is refused unless `change_protection` asks for it, or a
study's approval has accepted that very loss. Of a directory without the file, the invitation,
task.json and the journal tell what they can.
"""

from __future__ import annotations

import json
import logging
import math
import os
import shutil
from collections.abc import Container, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, Protocol

from pydantic import BaseModel, ConfigDict

from p2pfl.config import DeviceConfig, PrivacyConfig
from p2pfl.errors import ConfigError, ProtectionError, StateError
from p2pfl.lan.credentials.invitation import INVITATION_FILE, Access, Invitation
from p2pfl.storage import journal, privacy_mark
from p2pfl.storage.checkpoint_file import FROZEN
from p2pfl.storage.garbled_keys import ungarbled
from p2pfl.storage.identity import JOURNAL, QUESTIONS
from p2pfl.storage.restrictions import Restrictions
from p2pfl.support.atomic_write import sync_directory, write_private
from p2pfl.support.files import no_permission, read_bounded
from p2pfl.support.presence import exists
from p2pfl.support.units import list_text

if TYPE_CHECKING:
    from p2pfl.ports import Learner
    from p2pfl.storage.budget_file import BudgetFile, Spending

log = logging.getLogger(__name__)

PROTECTION = "protection.json"
FORMAT = 1
ROSTER_FORMAT = 2
"""Of a node with a roster, which p2pfl 0.3 would take for one that gossips."""
_TASK_FILE = "task.json"
_MODELS = ("checkpoint*.safetensors", "models/*.safetensors")
_LEARNT = ("checkpoint*", "models", "journal*", "documents*", "findings*")
"""All that may hold what was computed from the records."""
_GOSSIPED = (*_MODELS, "documents*")


class Roster(Protocol):
    """What is pinned of the roster of secure sums."""

    @property
    def names(self) -> Mapping[str, str]:
        """Those of its sites, by id."""
        ...

    @property
    def colluding(self) -> int:
        """Against how many sites together the noise must hold."""
        ...


class PinnedRoster(BaseModel):
    """A `Roster`, and the file that it was read from.

    A study's has no file, and no sites before its first roll call has ended.
    """

    model_config = ConfigDict(frozen=True)

    sites: dict[str, str]
    colluding: int
    file: str


class Protection(BaseModel):
    """The content of protection.json.

    Attributes:
        access: what admits a member; "unknown" only of a directory without the file.
        tag: the public identifier of the key or certificate.
        options: those that gave the key or certificate, if they name a file.
        is_robust: the fault model is byzantine.
        privacy: the settings, with the budget's label and directory spelled out; None if unknown.
        ledger: the id of the budget's ledger; empty if unknown.
        roster: the node sends nothing of its rows but secure sums with these sites.
        restrictions: the denials, addresses and limits; p2pfl 0.17 did not store them.
        mark: of the weights with which the node has started.
        changes: those that `change_protection` allowed, with their times.
    """

    model_config = ConfigDict(frozen=True)

    format: int = FORMAT
    access: Literal["open", "key", "certificate", "unknown"]
    tag: str | None = None
    options: tuple[str, ...] = ()
    is_robust: bool = False
    privacy: PrivacyConfig | None = None
    ledger: str = ""
    roster: PinnedRoster | None = None
    restrictions: Restrictions = Restrictions()
    mark: str = ""
    changes: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Protected:
    """What holds for a node that may start.

    Attributes:
        mark: of the weights with which it starts; see `privacy_mark.py`.
        history: why the guarantee may not hold for all that the weights have learnt; or empty.
    """

    mark: str
    history: str = ""

    def mark_now(self, learner: Learner, is_changing: bool) -> str:
        """Return the mark of the node's present weights.

        Args:
            is_changing: further steps may enter them while they are written, so only the budget's
                limit is sure to hold.
        """
        if self.mark == privacy_mark.OPACUS and learner.has_plain_steps:
            return privacy_mark.PARTLY_OPACUS
        if (budget := learner.budget) is None or budget.inherited is None:
            return self.mark
        epsilon, delta = budget.stated()
        limit = budget.config.epsilon if is_changing else None
        return privacy_mark.private(max(epsilon, limit or 0), delta)


@dataclass(frozen=True, slots=True)
class RosterStart:
    """What a start with `--roster` brings.

    Attributes:
        roster: None while a roll call has yet to give it.
        file: None if it is from a roll call.
        others: the sites of each other roster that has summed some of its rows.
        lacks_ledger: it has answered questions, and its ledger of them is gone.
        has_ids: False in a forecast before the roll call, where names stand in for the ids.
    """

    roster: Roster | None
    file: Path | None
    others: Sequence[Mapping[str, str]] = ()
    lacks_ledger: bool = False
    has_ids: bool = True


@dataclass(frozen=True, slots=True)
class Loss:
    """A protection that a start would drop.

    Attributes:
        text: completes "state directory D ...".
        options: to add, so that it stays.
        remedy: how else it stays, where no added option can do that.
        subject: identifies what is given up, where the text does not.
    """

    text: str
    options: tuple[str, ...] = ()
    remedy: str = ""
    subject: str = ""

    @property
    def key(self) -> str:
        """What an approval stores to accept this loss, and no other."""
        return self.subject or self.text


_EXPOSED = Loss(
    "holds weights that were trained without noise, which epsilon cannot cover",
    remedy="leave --epsilon out",
)
_TRUSTING = Loss(
    "was guarded against members that lie, and this start would trust them all",
    ("--fault-model", "byzantine"),
)
_GOSSIPING = "sent only secure sums, and this start would gossip models and statistics"
_FORGETFUL = Loss(
    "has answered questions, but its ledger of them is gone, so that no later one gets a warning",
    remedy="put back questions/ledger",
)


def protect(
    path: Path,
    config: DeviceConfig,
    access: Access,
    budget: BudgetFile | None,
    roster: RosterStart | None = None,
    accepted: Container[str] = (),
) -> Protected:
    """Compare a start with the protection of its locked state directory, and store the new one.

    Args:
        accepted: the keys of the losses that were approved with a study.

    Raises:
        ProtectionError: it would drop a protection unasked; nothing has changed.
        StateError: the file is damaged or cannot be written.
    """
    stored = _read(path)
    before = stored or _inferred(path)
    now = _of_start(config, access, budget, _pinned(roster, before.roster))
    marks = _marks(path, before)
    compared = before.model_copy(update={"tag": now.tag}) if access.is_successor else before
    losses = _losses(path, compared, now, config, roster, marks, is_old=stored is None)
    losses += _rollback(path, budget)
    is_exposed = _EXPOSED in losses
    if not config.change_protection and (new := [one for one in losses if one.key not in accepted]):
        raise unapproved(_sentence(path, new)) if config.study else _refusal(path, new)
    changes = before.changes
    if losses:
        change = f"{_sentence(path, losses)}. Changed on request to {_summary(now)}"
        _report(change, before, budget, config.swarm)
        log.warning("%s", change)
        changes += (f"{datetime.now(UTC).isoformat(timespec='seconds')} {change}",)
    elif config.change_protection and not (access.is_changed or (roster and roster.roster is None)):
        log.warning("--change-protection changes nothing; leave it out, or it will hide a mistake")
    elif stored is None and marks and (before.access == "unknown" or before.privacy is None):
        log.warning(
            "it is unknown whether state directory %s had %s; from now on it remembers this start",
            path,
            "a key or epsilon" if before.access == "unknown" else "an epsilon",
        )
    if marks and _is_other_budget(before, now, config):
        marks.add(privacy_mark.UNKNOWN)
    if budget is not None and budget.is_rolled_back(path):
        marks.add(privacy_mark.UNKNOWN)
    protected = _protected(set() if is_exposed else marks, budget, config)
    now = now.model_copy(update={"mark": protected.mark, "changes": changes})
    try:
        if is_exposed:
            log.warning("the node begins anew; what it had learnt is in %s", _set_aside(path))
        if roster and not before.roster and any(any(path.glob(files)) for files in _GOSSIPED):
            _end_gossip(path, is_private=bool(before.privacy and before.privacy.is_on))
        if now != stored:
            write_private(path / PROTECTION, now.model_dump_json(indent=2))
    except OSError as error:
        raise StateError(f"{path / PROTECTION} cannot be written: {error.strerror}") from None
    return protected


def foresee(
    path: Path,
    config: DeviceConfig,
    access: Access,
    budget: Spending | None,
    roster: RosterStart | None,
    *,
    is_amendment: bool,
) -> list[Loss]:
    """Return what `protect` will find at the start of a study's site; nothing is written.

    Raises:
        StateError: the file is damaged.
    """
    stored = _read(path)
    before = stored or _inferred(path)
    if is_amendment:
        before = _carried(before)
    marks = set() if is_amendment else _marks(path, before)
    now = _of_start(config, access, budget, None)
    losses = _losses(path, before, now, config, roster, marks, is_old=stored is None)
    return losses + _rollback(path, budget)


def unapproved(reason: str) -> ProtectionError:
    """Return the error of a study's site that meets a loss which its screen could not name."""
    return ProtectionError(
        f"{reason}. This site has stopped; when you go on, you are shown the change and asked",
        reason=reason,
        options=(),
    )


def has_roster(path: Path) -> bool:
    """Whether the latest start in a state directory had a roster.

    Raises:
        StateError: the file is damaged.
    """
    stored = _read(path)
    return stored is not None and stored.roster is not None


def access_of(path: Path) -> str:
    """What admitted members at the latest start in a state directory; see `Protection.access`.

    Raises:
        StateError: the file is damaged.
    """
    return (_read(path) or _inferred(path)).access if os.path.isdir(path) else "unknown"


def certificate_of(path: Path) -> str | None:
    """The certificate file of the latest start in a state directory; None if none is known."""
    with suppress(StateError):
        if (stored := _read(path)) and stored.access == "certificate" and stored.options:
            return stored.options[-1]
    return None


def carry_to_amended_study(path: Path) -> None:
    """Forget the key and the weights of the last start, but not its epsilon or its roster.

    Approving an amended study accepts its new key. It must not weaken a promise about the rows.

    Raises:
        OSError, StateError: the file cannot be written, or is damaged.
    """
    if (stored := _read(path)) is not None:
        write_private(path / PROTECTION, _carried(stored).model_dump_json(indent=2))


def _carried(stored: Protection) -> Protection:
    privacy = stored.privacy if stored.privacy and stored.privacy.is_on else None
    return stored.model_copy(
        update={"tag": None, "mark": "", "is_robust": False, "privacy": privacy}
    )


def _marks(path: Path, before: Protection) -> set[str]:
    """The marks of all weights that the node may continue from."""
    files = [file for pattern in _MODELS for file in path.glob(pattern)]
    found = [*map(privacy_mark.read, files), before.mark] if files else []
    return {mark for mark in found if mark}


def _protected(marks: set[str], budget: BudgetFile | None, config: DeviceConfig) -> Protected:
    if not config.is_private:
        return Protected(privacy_mark.NONE)
    if budget is None:
        is_whole = marks <= {privacy_mark.OPACUS}
        return Protected(privacy_mark.OPACUS if is_whole else privacy_mark.PARTLY_OPACUS)
    delta = config.privacy.delta
    mark = privacy_mark.weakest([privacy_mark.private(budget.budget.spent, delta), *marks])
    promised = privacy_mark.private(budget.budget.guarantee()[0], delta)
    if privacy_mark.weakest([promised, mark]) == promised:
        return Protected(mark)
    if mark != privacy_mark.UNKNOWN:
        return Protected(mark, f"the weights that it continues from have {mark}")
    return Protected(
        mark,
        "the history of the weights that it continues from is unknown (of p2pfl 0.2, or of another "
        "budget): epsilon covers them only if this budget paid for all their steps; another "
        "--state-dir begins without them",
    )


# --- comparing -----------------------------------------------------------------------------------


def _pinned(start: RosterStart | None, before: PinnedRoster | None) -> PinnedRoster | None:
    if start is None:
        return None
    if start.roster is None:
        return before or PinnedRoster(sites={}, colluding=1, file="")
    file = str(start.file.absolute()) if start.file else ""
    return PinnedRoster(sites=dict(start.roster.names), colluding=start.roster.colluding, file=file)


def _of_start(
    config: DeviceConfig,
    access: Access,
    budget: BudgetFile | Spending | None,
    roster: PinnedRoster | None,
) -> Protection:
    privacy = config.privacy
    if budget is not None:
        located = {"data": budget.label, "directory": str(budget.report.parent)}
        privacy = privacy.model_copy(update=located)
    kind: Literal["open", "key", "certificate"] = "open"
    options: tuple[str, ...] = ()
    if access.cert is not None:
        kind = "certificate"
        options = "--cert", str(access.cert.absolute())
    elif access.swarm_key is not None:
        kind = "key"
        if config.key_file is not None:
            options = "--key-file", str(Path(config.key_file).absolute())
    ledger = "" if budget is None else budget.id
    return Protection(
        format=ROSTER_FORMAT if roster else FORMAT,
        roster=roster,
        access=kind,
        tag=access.tag,
        options=options,
        is_robust=config.fault_model == "byzantine",
        privacy=privacy,
        ledger=ledger,
        restrictions=Restrictions.of(config),
    )


def _losses(
    path: Path,
    before: Protection,
    now: Protection,
    config: DeviceConfig,
    roster: RosterStart | None,
    marks: set[str],
    *,
    is_old: bool,
) -> list[Loss]:
    losses = _access_losses(before, now) + _privacy_losses(before, now, config)
    losses += _roster_losses(before.roster, roster)
    if is_old and roster is None and exists(path / QUESTIONS):
        losses.append(Loss(_GOSSIPING, remedy="add --roster FILE"))
    if before.is_robust and not now.is_robust:
        losses.append(_TRUSTING)
    losses += [Loss(*one) for one in before.restrictions.forgotten_by(config)]
    is_private_gossip = now.ledger and not (before.roster or roster)
    if is_private_gossip and _has_trained_plainly(path, before, marks, is_old):
        losses.append(_EXPOSED)
    return losses


def _rollback(path: Path, budget: BudgetFile | Spending | None) -> list[Loss]:
    if budget is None or not budget.is_rolled_back(path):
        return []
    text = (
        f"has taken steps that the ledger of '{budget.label}' lacks, as an older copy would, so "
        "this start would spend their epsilon again, and its models could state none"
    )
    return [Loss(text, remedy="put back the newest ledger")]


def _access_losses(before: Protection, now: Protection) -> list[Loss]:
    if before.tag in (None, now.tag):
        return []
    had = f"was protected by the {before.access} of {before.tag}"
    text = f"{had}, and this start would open its model to anybody on the network"
    if now.tag is not None:
        text = f"{had}, and this start would share its model under the {now.access} of {now.tag}"
    if before.access == now.access:
        return [Loss(text, remedy=f"give the {before.access} of {before.tag}")]
    if before.access == "key":
        return [Loss(text, remedy=f"leave out {'--cert' if now.tag else '--open'}")]
    remedies = ["add --cert FILE"] * (not before.options) + ["leave out --open"] * (not now.tag)
    return [Loss(text, before.options, " and ".join(remedies))]


def _privacy_losses(before: Protection, now: Protection, config: DeviceConfig) -> list[Loss]:
    old, new = before.privacy, now.privacy
    if old is None or old.epsilon is None or new is None:
        return []
    had = f"was trained with epsilon {old.epsilon:g} and delta {old.delta:g}"
    settings = old.model_dump(exclude_defaults=True, exclude={"epsilon"})
    if new.epsilon is None:
        options = ("--epsilon", f"{old.epsilon:g}", *_as_options(settings))
        return [Loss(f"{had}, and this start would train without noise", options)]
    losses = []
    if new.epsilon > old.epsilon or new.delta > old.delta:
        options = ("--epsilon", f"{old.epsilon:g}")
        if new.delta > old.delta:
            options += _as_options({"delta": old.delta})
        text = f"{had}, and this start would allow epsilon {new.epsilon:g} and delta {new.delta:g}"
        losses.append(Loss(text, options))
    if _is_other_budget(before, now, config):
        text = f"spends the budget '{old.data}' in {old.directory}, and this start has another"
        if (old.data, old.directory) == (new.data, new.directory):
            loss = Loss(f"{text} there", remedy="put back the budget's files")
        else:
            text += ": the epsilons of a person who is in both add up"
            loss = Loss(text, _as_options({"data": old.data, "directory": old.directory}))
        losses.append(replace(loss, subject=f"budget {before.ledger}"))
    return losses


def _roster_losses(before: PinnedRoster | None, start: RosterStart | None) -> list[Loss]:
    if start is None:
        if before is None:
            return []
        if not before.file:
            return [Loss(_GOSSIPING, remedy="start it with `p2pfl join` and its study")]
        return [Loss(_GOSSIPING, ("--roster", before.file))]
    if start.roster is None:
        return []
    losses = [_FORGETFUL] if start.lacks_ledger else []
    losses += _other_rosters(before, start, start.roster.names)
    if before is not None and start.roster.colluding < before.colluding:
        text = (
            f"shared its noise against {before.colluding} colluding sites, and this start would "
            f"share it against {start.roster.colluding}"
        )
        losses.append(Loss(text, remedy=f"write colluding = {before.colluding} in the roster"))
    return losses


def _other_rosters(
    before: PinnedRoster | None, start: RosterStart, names: Mapping[str, str]
) -> Iterator[Loss]:
    """Before a roll call only other names show; other nodes under the same names show after it."""
    earlier = [*start.others, *([before.sites] if before and before.sites else [])]
    remedy = "give the earlier roster" if start.file else "keep the earlier sites and their keys"
    summed = {frozenset(one) for one in start.others}
    for ids, sites in {frozenset(one): one for one in earlier}.items():
        compared = sites if start.has_ids else {name: name for name in sites.values()}
        if change := _roster_change(compared, names):
            had = "has rows like some that were summed under" if ids in summed else "had"
            text = (
                f"{had} another roster, since which {change}: the difference between the totals "
                "of both would show their data"
            )
            yield Loss(text, remedy=remedy, subject=f"roster {' '.join(sorted(ids))}")


def _roster_change(before: Mapping[str, str], now: Mapping[str, str]) -> str:
    """Who has joined and who has left, given the names by id of two rosters."""
    names = {**before, **now}
    shown = {site: name if site == name else f"{name} ({site[:8]})" for site, name in names.items()}
    changes = {
        "joined": [shown[site] for site in now if site not in before],
        "left": [shown[site] for site in before if site not in now],
    }
    return " and ".join(f"{list_text(who)} {verb}" for verb, who in changes.items() if who)


def _is_other_budget(before: Protection, now: Protection, config: DeviceConfig) -> bool:
    """Whether the budget was lost or forgotten; a new label that is given names other records."""
    if not (before.ledger and now.ledger and before.privacy) or before.ledger == now.ledger:
        return False
    return config.privacy.data in (None, before.privacy.data)


def _has_trained_plainly(path: Path, before: Protection, marks: set[str], is_old: bool) -> bool:
    unaccounted = marks & {privacy_mark.NONE, privacy_mark.OPACUS, privacy_mark.PARTLY_OPACUS}
    if unaccounted or (before.privacy is not None and not before.privacy.is_on):
        return True
    if is_old:  # a private cycle records no loss
        with suppress(StateError):
            losses = (row["loss"] for row in journal.read(path / JOURNAL, "cycle"))
            return any(loss is not None and math.isfinite(loss) for loss in losses)
    return False


def _as_options(settings: dict[str, object]) -> tuple[str, ...]:
    given = {key: value for key, value in settings.items() if value is not None}
    texts = (f"privacy.{key}={json.dumps(v, ensure_ascii=False)}" for key, v in given.items())
    return tuple(word for text in texts for word in ("--set", text))


def _sentence(path: Path, losses: list[Loss]) -> str:
    return f"state directory {path} {'; it '.join(loss.text for loss in losses)}"


def _refusal(path: Path, losses: list[Loss]) -> ProtectionError:
    from p2pfl.support import shell

    options = tuple(word for loss in losses for word in loss.options)
    remedies = list(dict.fromkeys(loss.remedy for loss in losses if loss.remedy))
    keep = [f"add {shell.join(options)}"] if options else []
    change = "If the change is meant, add --change-protection once (Python: change_protection=True)"
    if _EXPOSED in losses:
        change += ": the node then sets these weights aside and begins anew"
    return ProtectionError(
        f"{_sentence(path, losses)}. To go on as before, {' and '.join(keep + remedies)}. {change}",
        reason=_sentence(path, losses),
        options=() if remedies else options,
    )


def _summary(protection: Protection) -> str:
    access = f"the {protection.access} of {protection.tag}" if protection.tag else "no key"
    epsilon = protection.privacy and protection.privacy.epsilon
    roster = f", with a roster of {len(protection.roster.sites)}" if protection.roster else ""
    return f"{access} and {f'epsilon {epsilon:g}' if epsilon else 'no epsilon'}{roster}"


# --- changing ------------------------------------------------------------------------------------


def _report(change: str, before: Protection, budget: BudgetFile | None, swarm: str) -> None:
    """Record a change in the report of the budget so far, and of the one from now on."""
    if budget is not None:
        budget.record_change(change)
    old = before.privacy
    if old is None or not old.is_on or old.data is None:
        return
    from p2pfl.storage.budget_file import BudgetFile

    ledger = BudgetFile.path_of(old, old.data)
    if exists(ledger) and not (budget and ledger.samefile(budget.report.with_suffix(".ledger"))):
        with closing(BudgetFile(old, old.data, swarm)) as earlier:
            earlier.record_change(change)


def _end_gossip(path: Path, *, is_private: bool) -> None:
    """A roster node serves no model, score or summary, also none from before."""
    folder = _set_aside(path, "before-roster")
    if is_private:
        log.warning("the node gossips no more; what it had learnt is in %s", folder)
    else:
        log.warning(
            "this node has gossiped without noise: secure sums do not hide what the swarm has seen "
            "of its rows, nor what others can subtract with that; what it had learnt is in %s",
            folder,
        )


def _set_aside(path: Path, prefix: str = "without-noise") -> Path:
    """Move all that was learnt to a new directory inside, from which `p2pfl export` still works."""
    folder = next(f for n in count(1) if not (f := path / f"{prefix}-{n}").exists())
    folder.mkdir(mode=0o700)
    for name in (FROZEN, _TASK_FILE):
        with suppress(FileNotFoundError):
            shutil.copy2(path / name, folder)
    for file in [file for pattern in _LEARNT for file in path.glob(pattern)]:
        file.rename(folder / file.name)
    sync_directory(folder)
    sync_directory(path)
    return folder


# --- reading -------------------------------------------------------------------------------------


def _read(path: Path) -> Protection | None:
    file = path / PROTECTION
    try:
        fields = json.loads(read_bounded(file))
        if (found := fields["format"]) in (FORMAT, ROSTER_FORMAT):
            return _parsed(fields, path)
    except FileNotFoundError:
        return None
    except PermissionError:
        raise StateError(no_permission(file)) from None
    except OSError, ValueError, TypeError, LookupError, RecursionError:
        raise StateError(
            f"{file} is damaged; put back a copy of it, or delete it and start with the key, "
            "epsilon and roster that this node had"
        ) from None
    raise StateError(
        f"{file} has format {found}, and this p2pfl reads up to {ROSTER_FORMAT}; upgrade p2pfl"
    )


def _parsed(fields: dict[str, Any], path: Path) -> Protection:
    """Read the file's entries, so that a garbled key does not pass for a lack of protection.

    Raises:
        ValueError: they are invalid, or have lost what a start must be compared with.
    """
    if isinstance(inner := fields.get("restrictions"), dict):
        fields["restrictions"] = ungarbled(inner, Restrictions.model_fields, path / PROTECTION)
    if not fields.keys() - Protection.model_fields.keys():
        return Protection.model_validate(fields)
    fields = ungarbled(fields, Protection.model_fields, path / PROTECTION)
    stored = Protection.model_validate(fields)
    lost = Protection.model_fields.keys() - fields.keys()
    has_budget = stored.ledger or (stored.privacy is not None and stored.privacy.is_on)
    if has_budget and lost & {"privacy", "ledger"}:
        raise ValueError("the budget is lost")
    if stored.format == ROSTER_FORMAT and "roster" in lost:
        raise ValueError("the roster is lost")
    if stored.access != "open" and "tag" in lost:
        stored = stored.model_copy(update={"tag": _inferred(path).tag})
        if stored.tag is None:
            raise ValueError("the tag is lost")
    if "is_robust" in lost:  # the file has no other flag
        stored = stored.model_copy(update={"is_robust": any(v is True for v in fields.values())})
    return stored


def _inferred(path: Path) -> Protection:
    """The protection of the latest start, as far as the other files tell it."""
    privacy = _privacy_of_task(path)
    try:
        invitation = Invitation.from_text(read_bounded(path / INVITATION_FILE).decode())
    except OSError, ConfigError, UnicodeDecodeError:
        return Protection(access="unknown", privacy=privacy)
    if invitation.key is not None:
        return Protection(access="key", tag=invitation.key.tag, privacy=privacy)
    if invitation.tag is not None:
        return Protection(access="certificate", tag=invitation.tag, privacy=privacy)
    return Protection(access="open", privacy=privacy)


def _privacy_of_task(path: Path) -> PrivacyConfig | None:
    """None for a joined loop, whose task.json is empty."""
    try:
        task = json.loads(read_bounded(path / _TASK_FILE))
        privacy = PrivacyConfig.model_validate(task["privacy"])
        if not privacy.is_on or privacy.data is not None:
            return privacy
        shard = f"-{task['shard'].replace('/', '-of-')}" if task["shard"] else ""
        return privacy.model_copy(update={"data": Path(task["task"]).name + shard})
    except OSError, ValueError, TypeError, LookupError, AttributeError, RecursionError:
        return None
