"""Estimates a scenario from the journals of a real swarm: uptime, step times, latency, loss.

    read_journals()     reads each node's journal
    estimate()          combines them into a `Recording`
    write_scenario()    writes it as TOML, with the evidence for each table

    Started .. Stopped                      a node was up
    silence before Started, or to the end   it crashed
    silence between two events              it was frozen; slept, if its own clock stood still too
    Cycle.seconds / Cycle.steps             a local step: its median, and its spread as jitter
    Exchanged.seconds                       half of the 5% quantile of round trips is the latency
    Exchanged.outcome "timeout"             a loss, if the peer was up

Estimates are medians, quantiles and ratios, which are robust to outliers. Journals are untrusted
input. Nothing is written unless the scenario is valid.
"""

from __future__ import annotations

import json
import math
import textwrap
import tomllib
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import datetime
from itertools import pairwise
from operator import itemgetter
from pathlib import Path
from typing import Any, Literal, TypeAlias, TypeVar

import numpy as np
import tomli_w

from p2pfl.config import NodeConfig, TrainConfig
from p2pfl.configuring import from_mapping
from p2pfl.core.codecs import CODECS
from p2pfl.core.events import Cycle, Evaluated, Event, Exchanged, Outcome, Started, Stopped
from p2pfl.errors import ConfigError
from p2pfl.files import read_bounded
from p2pfl.lan.storage.identity import IDENTITY, JOURNAL
from p2pfl.lan.storage.journal import CALM_S, EAGER_S
from p2pfl.scenario.observe import journal_entries
from p2pfl.scenario.spec import FORMAT, Scenario, names
from p2pfl.text import printable
from p2pfl.units import count_text

E = TypeVar("E", bound=Event)
Timed: TypeAlias = tuple[float, Event]

SILENT_S, SILENT_CYCLES, SILENT_EVALUATIONS = 3.0, 10, 3
"""A node that writes nothing for longer than each of these is frozen, asleep or dead."""
TOGETHER_S, ENDING_S = 1.0, 3.0
"""Starts this soon after the first, and stops this soon before the last, are not churn."""
SETTLING_S = 1.5
"""Assumed duration of a graceful shutdown."""
IDLE_S = 600.0
"""A silence of all nodes longer than this gets a note."""

_MIXED = frozenset((Outcome.FLOW, Outcome.CATCH_UP, Outcome.CAUGHT_UP))
_UNANSWERED = frozenset(
    (Outcome.TIMEOUT, Outcome.UNREACHABLE, Outcome.WIRE, Outcome.REPEATED, Outcome.MISMATCHED)
)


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

    def of(self, kind: type[E]) -> list[E]:
        """Its events of one kind."""
        return [event for _, event in self.events if isinstance(event, kind)]

    @property
    def cycles(self) -> list[Cycle]:
        """Its training cycles."""
        return self.of(Cycle)

    @property
    def steps_s(self) -> list[float]:
        """Seconds of a local step in each cycle but the first, which is cold."""
        found = _durations(c.seconds / c.steps for c in self.cycles if c.steps > 0)
        return found[1:] or found

    @property
    def step_s(self) -> float | None:
        """Median seconds of a local step; None if it never trained."""
        return _median(self.steps_s) if self.steps_s else None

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


@dataclass(frozen=True, slots=True, kw_only=True)
class Recording:
    """The estimated conditions of a real swarm.

    Attributes:
        swarm, layout: its name, and the digest of its model.
        zero: wall time of its beginning.
        seconds: its duration.
        nodes: by name.
        tables: the estimated parts of a scenario: topology, compute, network and node.
        evidence: for each table, the measurements behind it.
        notes: caveats for the user.
    """

    swarm: str
    layout: str
    zero: float
    seconds: float
    nodes: tuple[Journal, ...]
    tables: Mapping[str, Any]
    evidence: Mapping[str, str]
    notes: tuple[str, ...]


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
    path, events, complete_since = folder / JOURNAL, list[Timed](), -math.inf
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
        SILENT_CYCLES * _median(pauses[Cycle]),
        SILENT_EVALUATIONS * _median(pauses[Evaluated]),
    )
    found, started, is_trained = list[Absence](), events[0][0], False
    for (before, earlier), (now, event) in pairwise(events):
        is_trained |= isinstance(earlier, Cycle)
        if isinstance(event, Started):
            how: Literal["stopped", "crashed"]
            how = "stopped" if isinstance(earlier, Stopped) else "crashed"
            found.append(Absence(before, now, how, lost_state=not event.resumed))
            started, is_trained = now, False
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


def estimate(
    journals: Sequence[Journal],
    *,
    config: NodeConfig = NodeConfig(),  # noqa: B008 (frozen)
    since: float | None = None,
    until: float | None = None,
) -> Recording:
    """Estimate a swarm's conditions from its journals.

    The devices' wall clocks put their events in order: clocks that differ by seconds shift them.

    Args:
        journals: of nodes of one swarm, >= 1.
        config: the nodes' configuration; keys set in it are kept, the rest is estimated.
        since, until: seconds since 1970; from the first start and to the last event, if None.

    Raises:
        ConfigError: there is nothing to record, or the journals are of several swarms, or two of
            them of the same node.
    """
    _check_same_swarm(journals)
    last = max(journal.events[-1][0] for journal in journals)
    journals = [replace(j, absences=absences(j.events, last)) for j in journals]
    begin = max(since or 0.0, *(journal.complete_since for journal in journals))
    zero = min(journal.first_up(begin) for journal in journals)
    # when the whole swarm shuts down, the first node to stop ends the recording
    stops = [j.events[-1][0] for j in journals if isinstance(j.events[-1][1], Stopped)]
    end = min(last, until or last, *(at for at in stops if last - at <= ENDING_S))
    if end - zero < 1:
        first = min(journal.events[0][0] for journal in journals)
        raise ConfigError(
            "there is less than 1 s to record: the journals cover "
            f"{moment(first)} to {moment(last)}; let the nodes run for longer, or give another "
            "--from and --until"
        )
    nodes = _clip(journals, zero, end)
    tables, evidence = _estimates(nodes, end - zero)
    outside = {"swarm", "name", "topology", "stop"}
    given = config.model_dump(mode="json", exclude_unset=True, exclude_none=True, exclude=outside)
    for key, value in given.items():
        inner = tables["node"].get(key, {})
        tables["node"][key] = {**inner, **value} if isinstance(value, dict) else value
    if given:
        evidence["node"] += f"; {', '.join(given)}: as given with --config"
    return Recording(
        swarm=journals[0].swarm,
        layout=journals[0].layout,
        zero=zero,
        seconds=end - zero,
        nodes=nodes,
        tables={"topology": config.topology, **tables},
        evidence=evidence,
        notes=tuple(_notes(journals, nodes, zero, begin)),
    )


def _check_same_swarm(journals: Sequence[Journal]) -> None:
    for key, what in (("swarm", "swarms"), ("layout", "models")):
        groups = defaultdict[str, list[str]](list)
        for journal in journals:
            groups[getattr(journal, key)].append(journal.state_dir)
        if len(groups) > 1:
            each = "; ".join(f"'{value}': {', '.join(where)}" for value, where in groups.items())
            raise ConfigError(f"these are nodes of {len(groups)} {what}, give those of one: {each}")
    for node, count in Counter(node for journal in journals for node in journal.ids).items():
        if count > 1:
            both = " and ".join(journal.state_dir for journal in journals if node in journal.ids)
            raise ConfigError(
                f"{both} are of the same node, {node[:8]}; give the one that is newer"
            )


def _clip(journals: Iterable[Journal], zero: float, end: float) -> tuple[Journal, ...]:
    """Clip the journals to `zero` .. `end`, name the nodes that were up, and count losses."""
    found = []
    for journal in sorted(journals, key=lambda j: (len(j.label), j.label, j.state_dir)):
        if (joined := journal.first_up(zero)) >= end:
            continue
        away = [
            replace(
                a,
                begin=round(a.begin - zero, 3),
                end=round(a.end - zero, 3) if a.end <= end else math.inf,
            )
            for a in journal.absences
            if joined <= a.begin < end
        ]
        events = [(at - zero, event) for at, event in journal.events if zero <= at <= end]
        since = round(joined - zero, 3) if joined - zero >= TOGETHER_S else 0.0
        found.append(replace(journal, events=events, joined=since, absences=away))
    by_id = {node_id: node for node in found for node_id in node.ids}
    nodes = []
    for name, node in zip(names(len(found)), found, strict=True):
        answered = losses = 0
        for at, event in node.events:
            if isinstance(event, Exchanged) and event.peer in by_id:
                answered += event.outcome not in _UNANSWERED
                if event.outcome == Outcome.TIMEOUT:
                    ends = (node, by_id[event.peer])
                    losses += all(end.is_up(at - event.seconds, at) for end in ends)
        nodes.append(replace(node, name=name, losses=losses, asked=answered + losses))
    return tuple(nodes)


def _notes(
    journals: Sequence[Journal], nodes: Sequence[Journal], zero: float, begin: float
) -> Iterable[str]:
    """Yield the caveats of a recording."""
    if begin in {journal.complete_since for journal in journals}:
        yield f"a journal is complete only since {moment(begin)}; what was before is left out"
    times = sorted(at for node in nodes for at, _ in node.events)
    idle = [(now - before, now) for before, now in pairwise(times) if now - before > IDLE_S]
    if idle:
        back = moment(zero + idle[-1][1])
        yield (
            f"no node wrote anything for {idle[-1][0]:,.0f} s until {back}: nobody was up, or a "
            f"clock was set; --from '{back}' leaves out what was before"
        )
    peers = {event.peer for node in nodes for event in node.of(Exchanged)}
    if unknown := peers.difference(*(journal.ids for journal in journals)):
        yield (
            f"{count_text(len(unknown), 'peer')} without a journal here took part; "
            "give their state directories too, the replay lacks them"
        )
    if trained := sum(j.events[0][0] < zero or j.of(Started)[0].age > 0 for j in journals):
        yield f"{count_text(trained, 'node')} had trained before; in the replay all begin untrained"


def _estimates(nodes: Sequence[Journal], seconds: float) -> tuple[dict[str, Any], dict[str, str]]:
    """Estimate the tables compute, node and network; return them with their evidence."""
    trained = [node for node in nodes if node.steps_s]
    if not trained:
        raise ConfigError(
            f"there is no training cycle in these {seconds:.0f} s; let the nodes train for some "
            "seconds, or give another --from and --until"
        )
    count = sum(len(node.cycles) for node in trained)
    cycles = f"{count:,} training cycles of {count_text(len(trained), 'node')} in {seconds:.0f} s"
    ratios = np.concatenate([np.divide(node.steps_s, node.step_s or 1.0) for node in trained])
    low, high = np.quantile(np.log(ratios), [0.16, 0.84])  # one sigma to each side of the median
    compute = {
        "step_s": _short(_median(node.step_s or 0.0 for node in trained)),
        "jitter": _short((high - low) / 2),
    }
    tables: dict[str, Any] = {"compute": compute, "node": {"train": _train_settings(trained)}}
    evidence = {
        "compute": f"median local step of each node, and its spread: {cycles}",
        "node": f"steps, lengths and pauses of {cycles}",
    }
    nbytes = _median(event.bytes_out for node in nodes for event in node.of(Exchanged))
    values = nodes[0].values or 0
    if codecs := [name for name, codec in CODECS.items() if codec.nbytes(values) == nbytes > 0]:
        tables["node"]["gossip"] = {"codec": codecs[0]}
        evidence["node"] += f"; {values:,} values were sent in {nbytes:,.0f} bytes"
    # a link is as slow as its slower end, so the fastest round trips show a node's own latency
    trips = {
        n.name: _durations(e.seconds for e in n.of(Exchanged) if e.outcome == Outcome.FLOW)
        for n in nodes
    }
    own = {name: float(np.quantile(of, 0.05)) / 2 for name, of in trips.items() if of}
    lost, asked = sum(node.losses for node in nodes), sum(node.asked for node in nodes)
    if own and asked:
        usual = _median(own.values())
        far = {name: latency for name, latency in own.items() if latency > 2 * usual + 0.002}
        tables["network"] = {
            "latency_s": _short(usual),
            # an exchange is lost with its request or its reply: p = 1 - (1 - q)^2
            "loss_probability": _short(min(1 - math.sqrt(1 - lost / asked), 0.99)),
        }
        if far:
            tables["network"]["nodes"] = [
                {"who": name, "latency_s": _short(latency)} for name, latency in far.items()
            ]
        evidence["network"] = (
            f"half of the 5% quantile of {sum(map(len, trips.values())):,} round trips, transfer "
            f"and processing included; {lost:,} of {asked:,} exchanges timed out though the peer "
            "was up"
        )
    return tables, evidence


def _train_settings(trained: Sequence[Journal]) -> dict[str, Any]:
    """Estimate the `train` settings that explain the observed cycles.

    K = clamp(round(cycle_target_s / step_s), 1, steps_max), and a cycle that took less than
    cycle_min_s waits (`core.limits`).
    """
    usual, most = TrainConfig(), max(cycle.steps for node in trained for cycle in node.cycles)
    cycles = [node.cycles for node in trained]
    steps = [_median(cycle.steps for cycle in of) for of in cycles]
    seconds = [_median(_durations(cycle.seconds for cycle in of)) for of in cycles]
    periods = [_median(_periods(of)) for of in cycles]
    # only nodes between the bounds of K train for just the target
    between = [s for s, k in zip(seconds, steps, strict=True) if 1 < k < most]
    waiting = [period for period, s in zip(periods, seconds, strict=True) if period > 1.1 * s]
    found = {
        "steps_max": most,
        "cycle_target_s": _median(between) or max(usual.cycle_target_s, 1.25 * max(seconds)),
        "cycle_min_s": min(waiting or [usual.cycle_min_s, *filter(None, periods)]),
    }
    if apart := [s for node in trained for s in _periods(node.of(Evaluated))]:
        # an evaluation comes with the first cycle that ends after the pause
        found["evaluate_every_s"] = max(_median(apart) - _median(periods) / 2, 0.01)
    return {key: _short(value) if key != "steps_max" else value for key, value in found.items()}


def write_scenario(
    found: Recording,
    folder: Path,
    name: str,
    *,
    task: str,
    partition: str,
    overwrite: bool = False,
) -> Path:
    """Write a recording as a scenario file and return its path.

    Args:
        found: the recording.
        folder: created if missing.
        name: of the scenario and its file.
        task, partition: the task and its data split, which journals do not record.
        overwrite: whether a file of that name is replaced.

    Raises:
        ConfigError: the name or a value cannot be used, the file exists, or cannot be written.
    """
    path = folder / f"{name}.toml"
    usual = found.tables["compute"]["step_s"]
    factors = [_short((node.step_s or usual) / usual) for node in found.nodes]
    tables = {
        "name": name,
        "description": f"Recorded from {count_text(len(found.nodes), 'node')} "
        f"of swarm {found.swarm}.",
        "nodes": len(found.nodes),
        "task": {"name": task, "partition": partition},
        "duration": {"seconds": round(found.seconds, 3)},
        **found.tables,
        "compute": {**found.tables["compute"], "distribution": "factors", "factors": factors},
        **_absence_tables(found),
    }
    text = _toml(found, tables)
    from_mapping(tomllib.loads(text), Scenario, where=path.name)
    try:
        folder.mkdir(parents=True, exist_ok=True)
        with path.open("w" if overwrite else "x", encoding="utf-8") as file:
            file.write(text)
    except FileExistsError:
        raise ConfigError(f"{path} exists; give another --name or --out, or --overwrite") from None
    except OSError as error:
        raise ConfigError(f"{folder} cannot be written: {error.strerror}; try --out") from None
    return path


def _absence_tables(found: Recording) -> dict[str, Any]:
    """Express the downtimes as the tables churn and faults."""
    late = [node for node in found.nodes if node.joined > 0]
    events: list[dict[str, Any]] = [{"at": node.joined, "start": node.name} for node in late]
    pauses = list[dict[str, Any]]()
    for node in found.nodes:
        up_since = node.joined
        for away in node.absences:
            begin, end = away.begin, away.end
            if away.how in ("frozen", "slept"):
                until = min(end, round(found.seconds, 3))
                pauses.append({"at": begin, "until": until, "pause": node.name})
            elif away.how == "stopped":
                events.append({"at": max(begin - SETTLING_S, up_since), "stop": node.name})
            else:
                events.append({"at": begin, "kill": node.name})
            if away.is_restart:
                lost = {"lost_state": True} if away.lost_state else {}
                events.append({"at": end, "start": node.name, **lost})
            up_since = end
    events.sort(key=itemgetter("at"))
    churn = {"absent": [node.name for node in late], "events": events}
    return {
        "churn": {key: value for key, value in churn.items() if value},
        "faults": {"events": pauses},
    }


def _toml(found: Recording, tables: Mapping[str, Any]) -> str:
    """Format the scenario as TOML, with notes and evidence as comments."""
    about = [
        f"Recorded by `p2pfl record` from swarm '{found.swarm}', {found.seconds:.1f} s from "
        f"{moment(found.zero)} on. The devices' wall clocks put their events in order.",
        *(f"Note: {note}" for note in found.notes),
        *(f"{node.name} = {node.label} in {node.state_dir}" for node in found.nodes),
    ]
    parts = ["".join(map(_comment, about))]
    plain = {key: value for key, value in tables.items() if not isinstance(value, dict)}
    parts.append(tomli_w.dumps({"format": FORMAT, **plain}))
    for key, table in tables.items():
        if isinstance(table, dict) and any(table.values()):
            parts.append(_comment(found.evidence.get(key, "")) + tomli_w.dumps({key: table}))
    return "\n".join(parts)


def _comment(text: str) -> str:
    """Format untrusted text as TOML comment lines."""
    lines = textwrap.wrap(printable(text), 98)
    return "".join(f"# {line}\n" for line in lines)


def _durations(seconds: Iterable[float]) -> list[float]:
    """Keep only plausible durations; journals are untrusted."""
    return [value for value in seconds if 1e-9 < value < 1e9]


def _periods(events: Sequence[Event]) -> list[float]:
    """Seconds from one event to the next."""
    return _durations(after.at - before.at for before, after in pairwise(events))


def _median(values: Iterable[float]) -> float:
    """The median; 0 if empty."""
    known = list(values)
    return float(np.median(known)) if known else 0.0


def _short(value: float) -> float:
    """Four significant digits."""
    return float(f"{value:.4g}")


def moment(wall: float) -> str:
    """Format a Unix time as `--from` accepts it."""
    return datetime.fromtimestamp(wall).astimezone().isoformat(" ", timespec="milliseconds")
