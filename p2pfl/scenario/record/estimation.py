"""Estimates a swarm's step times, latency, loss and settings from its journals."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Any

import numpy as np

from p2pfl.config import NodeConfig, TrainConfig
from p2pfl.core.codecs import CODECS
from p2pfl.core.events import Cycle, Evaluated, Exchanged, Outcome, Started, Stopped
from p2pfl.errors import ConfigError
from p2pfl.scenario.record.journals import (
    ENDING_S,
    Journal,
    absences,
)
from p2pfl.scenario.record.numbers import durations, median, moment, periods_of, rounded
from p2pfl.scenario.spec import names
from p2pfl.support import shell
from p2pfl.support.units import count_text

TOGETHER_S = 1.0
"""Starts this soon after the first are not churn."""
IDLE_S = 600.0
"""A silence of all nodes longer than this gets a note."""
_UNANSWERED = frozenset(
    (Outcome.TIMEOUT, Outcome.UNREACHABLE, Outcome.WIRE, Outcome.REPEATED, Outcome.MISMATCHED)
)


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
            f"clock was set; --from {shell.quote(back)} leaves out what was before"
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
        "step_s": rounded(median(node.step_s or 0.0 for node in trained)),
        "jitter": rounded((high - low) / 2),
    }
    tables: dict[str, Any] = {"compute": compute, "node": {"train": _train_settings(trained)}}
    evidence = {
        "compute": f"median local step of each node, and its spread: {cycles}",
        "node": f"steps, lengths and pauses of {cycles}",
    }
    nbytes = median(event.bytes_out for node in nodes for event in node.of(Exchanged))
    values = nodes[0].values or 0
    if codecs := [name for name, codec in CODECS.items() if codec.nbytes(values) == nbytes > 0]:
        tables["node"]["gossip"] = {"codec": codecs[0]}
        evidence["node"] += f"; {values:,} values were sent in {nbytes:,.0f} bytes"
    # a link is as slow as its slower end, so the fastest round trips show a node's own latency
    trips = {
        n.name: durations(e.seconds for e in n.of(Exchanged) if e.outcome == Outcome.FLOW)
        for n in nodes
    }
    own = {name: float(np.quantile(of, 0.05)) / 2 for name, of in trips.items() if of}
    lost = sum(node.losses for node in nodes)
    asked = sum(node.asked for node in nodes)
    if own and asked:
        usual = median(own.values())
        far = {name: latency for name, latency in own.items() if latency > 2 * usual + 0.002}
        tables["network"] = {
            "latency_s": rounded(usual),
            # an exchange is lost with its request or its reply: p = 1 - (1 - q)^2
            "loss_probability": rounded(min(1 - math.sqrt(1 - lost / asked), 0.99)),
        }
        if far:
            tables["network"]["nodes"] = [
                {"who": name, "latency_s": rounded(latency)} for name, latency in far.items()
            ]
        evidence["network"] = (
            f"half of the 5% quantile of {sum(map(len, trips.values())):,} round trips, transfer "
            f"and processing included; {lost:,} of {asked:,} exchanges timed out though the peer "
            "was up"
        )
    return tables, evidence


def _paused_period_s(cycles: Sequence[Cycle]) -> float:
    """Return the usual length of a node's cycles that end with a pause; 0 if few do.

    A cycle that a peer has called has no pause, and about every second one is called.
    """
    periods = [
        (one.seconds, (after.at - after.seconds) - (one.at - one.seconds))
        for one, after in pairwise(cycles)
    ]
    paused = durations(period for seconds, period in periods if period > 1.1 * seconds)
    return median(paused) if 3 * len(paused) > len(periods) else 0.0


def _train_settings(trained: Sequence[Journal]) -> dict[str, Any]:
    """Estimate the `train` settings that explain the observed cycles.

    K = clamp(round(cycle_target_s / step_s), 1, steps_max), and a cycle that took less than
    cycle_min_s waits (`core.limits`).
    """
    usual = TrainConfig()
    most = max(cycle.steps for node in trained for cycle in node.cycles)
    cycles = [node.cycles for node in trained]
    steps = [median(cycle.steps for cycle in of) for of in cycles]
    seconds = [median(durations(cycle.seconds for cycle in of)) for of in cycles]
    periods = [median(periods_of(of)) for of in cycles]
    # only nodes between the bounds of K train for just the target
    between = [s for s, k in zip(seconds, steps, strict=True) if 1 < k < most]
    waiting = list(filter(None, map(_paused_period_s, cycles)))
    found = {
        "steps_max": most,
        "cycle_target_s": median(between) or max(usual.cycle_target_s, 1.25 * max(seconds)),
        "cycle_min_s": min(waiting or [usual.cycle_min_s, *filter(None, periods)]),
    }
    if apart := [s for node in trained for s in periods_of(node.of(Evaluated))]:
        # an evaluation comes with the first cycle that ends after the pause
        found["evaluate_every_s"] = max(median(apart) - median(periods) / 2, 0.01)
    return {key: rounded(value) if key != "steps_max" else value for key, value in found.items()}
