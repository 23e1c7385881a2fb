"""Reads the journals of real nodes, and infers from them when each node was down."""

from __future__ import annotations

import json
import math
from collections import defaultdict
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import pairwise
from operator import itemgetter
from pathlib import Path
from typing import Literal

from p2pfl.core.events import Cycle, Evaluated, Event, Exchanged, Outcome, Started, Stopped
from p2pfl.errors import ConfigError
from p2pfl.scenario.engine.observe import journal_entries
from p2pfl.scenario.record.numbers import durations, median
from p2pfl.storage.identity import IDENTITY, JOURNAL
from p2pfl.storage.journal import CALM_S, EAGER_S
from p2pfl.support.files import read_bounded
from p2pfl.support.text import printable
from p2pfl.support.units import count_text

type Timed = tuple[float, Event]

SILENT_S = 3.0
SILENT_CYCLES = 10
SILENT_EVALUATIONS = 3
"""A node that writes nothing for longer than each of these is frozen, asleep or dead."""
ENDING_S = 3.0
"""Stops this soon before the last are not churn."""

_MIXED = frozenset((Outcome.FLOW, Outcome.CATCH_UP, Outcome.CAUGHT_UP))


@dataclass(frozen=True, slots=True)
class Absence:
    """An interval in which a node was down; `end` is infinite if it never returned.

    `lost_state`: it began untrained when it came back.
    """

    begin: float
    end: float
    how: Literal["stopped", "crashed", "frozen", "slept"]
    lost_state: bool = False

    @property
    def is_restart(self) -> bool:
        """Whether a new incarnation followed."""
        return self.how in ("stopped", "crashed") and self.end < math.inf


@dataclass(frozen=True, slots=True, kw_only=True)
class Journal:
    """One node's journal. Times are Unix times; in a `Recording`, relative to its start.

    Attributes:
        state_dir: the folder it was read from.
        swarm, layout: name of the swarm, and digest of the model.
        label, ids: the node's own name, and its ids: one, unless its identity was deleted.
        events: with their times; only exchanges that the node initiated.
        complete_since: training cycles before this time were pruned from the journal.
        values: the model's size; None if the node's identity file is unreadable.
        name: of the node in the scenario.
        joined, absences: its first start and its downtimes within the recording.
        losses, asked: exchanges that timed out though the peer was up; those and the answered ones.
    """

    state_dir: str
    swarm: str
    layout: str
    label: str
    ids: frozenset[str]
    events: Sequence[Timed]
    complete_since: float = -math.inf
    values: int | None = None
    name: str = ""
    joined: float = 0.0
    absences: Sequence[Absence] = ()
    losses: int = 0
    asked: int = 0

    def of[E: Event](self, kind: type[E]) -> list[E]:
        """Its events of one kind."""
        return [event for _, event in self.events if isinstance(event, kind)]

    @property
    def cycles(self) -> list[Cycle]:
        """Its training cycles."""
        return self.of(Cycle)

    @property
    def steps_s(self) -> list[float]:
        """Seconds of a local step in each cycle but the first, which is cold."""
        found = durations(c.seconds / c.steps for c in self.cycles if c.steps > 0)
        return found[1:] or found

    @property
    def step_s(self) -> float | None:
        """Median seconds of a local step; None if it never trained."""
        return median(self.steps_s) if self.steps_s else None

    @property
    def exchanges(self) -> int:
        """The number of initiated exchanges that took effect."""
        return sum(event.outcome in _MIXED for event in self.of(Exchanged))

    def up_s(self, seconds: float) -> float:
        """The node's uptime in a recording of this length."""
        away = (min(absence.end, seconds) - absence.begin for absence in self.absences)
        return seconds - self.joined - sum(away)

    def first_up(self, since: float) -> float:
        """The first time at or after `since` at which the node is up; infinite if never."""
        at = max(self.joined, since)
        for absence in self.absences:
            if absence.begin <= at < absence.end:
                at = absence.end
        return at

    def is_up(self, begin: float, end: float) -> bool:
        """Whether the node is up throughout `begin` .. `end`."""
        away = any(absence.begin < end and begin < absence.end for absence in self.absences)
        return self.joined <= begin and not away


def read_journals(paths: Iterable[Path]) -> list[Journal]:
    """Read each journal under the paths once; the nodes may still be running.

    Args:
        paths: state directories, or folders with state directories in them.

    Raises:
        ConfigError: a path has no journal in it, or none of them holds the start of a node.
        StateError: a journal cannot be read.
    """
    folders: dict[Path, None] = {}
    for path in paths:
        is_journal = path.name == JOURNAL and path.is_file()
        inside = [path] if is_journal else sorted(path.rglob(JOURNAL))
        if not inside:
            what = "has no journal in it" if path.is_dir() else "is not a folder"
            raise ConfigError(
                f"{path} {what}; give state directories of nodes, or a folder of them: the "
                "--state-dir of `p2pfl node` (else ~/.local/state/p2pfl/SWARM), "
                "or a folder in runs/"
            )
        folders |= dict.fromkeys(journal.resolve().parent for journal in inside)
    found = [journal for folder in folders if (journal := _read(folder)) is not None]
    if not found:
        raise ConfigError(
            f"none of {count_text(len(folders), 'journal')} holds the start of a node; "
            "let nodes run for some seconds"
        )
    return found


def _read(folder: Path) -> Journal | None:
    """Read one journal; None if it has no `Started` event."""
    path = folder / JOURNAL
    events = list[Timed]()
    complete_since = -math.inf
    for kind in (Started, Cycle, Evaluated, Exchanged, Stopped):  # their order at equal times
        found = list(journal_entries(path, kind))
        if kind is Cycle and found and found[0][0] > 1:  # earlier rows were pruned
            _, complete_since, _ = found[0]
        for _, wall, event in found:
            # without bytes it is the late outcome of an exchange that is there already
            if not isinstance(event, Exchanged) or (
                event.role == "initiator" and event.bytes_out > 0
            ):
                events.append((wall, event))
    events.sort(key=itemgetter(0))
    starts = [event for _, event in events if isinstance(event, Started)]
    if not starts:
        return None
    return Journal(
        state_dir=str(folder),
        swarm=printable(starts[-1].swarm),
        layout=starts[-1].layout,
        label=printable(starts[-1].name),
        ids=frozenset(start.node for start in starts),
        events=events,
        complete_since=complete_since,
        values=_model_values(folder / IDENTITY),
        joined=events[0][0],
    )


def _model_values(path: Path) -> int | None:
    with suppress(OSError, ValueError, KeyError, TypeError, RecursionError):
        values = json.loads(read_bounded(path))["values"]
        return values if isinstance(values, int) and 0 < values < 2**40 else None
    return None


def absences(events: Sequence[Timed], end: float) -> list[Absence]:
    """Infer a node's downtimes between its first event and `end`, in time order.

    Silence counts only once it has trained since its start: the first cycle may take any time.

    Args:
        events: of one node, by time.
        end: time of the last event of all nodes.
    """
    pauses = defaultdict[type, list[float]](list)
    for (before, _), (now, event) in pairwise(events):
        pauses[type(event)].append(now - before)
    silent_s = max(
        SILENT_S,
        SILENT_CYCLES * median(pauses[Cycle]),
        SILENT_EVALUATIONS * median(pauses[Evaluated]),
    )
    found = list[Absence]()
    started = events[0][0]
    is_trained = False
    for (before, earlier), (now, event) in pairwise(events):
        is_trained |= isinstance(earlier, Cycle)
        if isinstance(event, Started):
            how: Literal["stopped", "crashed"]
            how = "stopped" if isinstance(earlier, Stopped) else "crashed"
            found.append(Absence(before, now, how, lost_state=not event.resumed))
            started = now
            is_trained = False
        elif is_trained and now - before > silent_s:
            is_asleep = event.at - earlier.at < (now - before) / 2
            found.append(Absence(before, now, "slept" if is_asleep else "frozen"))
    last, event = events[-1]
    if isinstance(event, Stopped):
        if end - last > ENDING_S:
            found.append(Absence(last, math.inf, "stopped"))
    # a journal is written every CALM_S only once its node has run for EAGER_S
    elif end - last > silent_s + (CALM_S if last - started > EAGER_S else 0.0):
        found.append(Absence(last, math.inf, "crashed"))
    return found
