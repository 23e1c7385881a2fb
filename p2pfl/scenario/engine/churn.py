"""Churn schedules and step times, drawn at random or read from CSV traces.

    on-off    online and offline periods are exponential, with means session_s and
              session_s x offline / (1 - offline), so that a share `offline` is away
    diurnal   a shared day of period_s, starting at noon; at time t a node is away with probability
              p(t) = offline x (1 - cos(2 pi t / period_s)) / 2, once a night at most
    trace     CSV with columns node, at, up

On-off starts with all nodes online; the offline share approaches `offline` within a few times
offline x session_s seconds. With `steady_start`, each node begins away with probability `offline`.

Both stages use these functions. Each node has its own generator, so a longer run begins like a
shorter one.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Literal, NamedTuple

import numpy as np
from numpy.typing import NDArray

from p2pfl.errors import ConfigError
from p2pfl.scenario.engine.traces import read_changes, read_step_times
from p2pfl.scenario.spec import Churn, Compute, Scenario, count_of

type Intervals = Iterable[tuple[float, float]]
"""Sorted (begin, end) intervals in which a node is offline; the last end may be infinite."""


class ChurnAction(NamedTuple):
    """A scheduled action on one node.

    Attributes:
        at: seconds since the run began.
        what: kill (memory is lost), start, pause and resume (memory is kept, unreachable in
            between), wipe (its disk is emptied).
        node: its index.
    """

    at: float
    what: Literal["kill", "start", "pause", "resume", "wipe"]
    node: int


def schedule(scenario: Scenario, horizon_s: float, rng: np.random.Generator) -> list[ChurnAction]:
    """Return the actions of random or traced churn in time order, without `churn.events`.

    Args:
        scenario: its nodes and its `churn`.
        horizon_s: > 0; actions at or after it are left out.
        rng: its draws do not depend on the horizon.

    Raises:
        ConfigError: the trace cannot be read, or a value in it is out of bounds.
    """
    churn, nodes = scenario.churn, scenario.nodes
    generators = [np.random.default_rng(seed) for seed in rng.integers(2**63, size=nodes)]
    away: Sequence[Intervals]
    match churn.mode:
        case "on-off":
            away = [_on_off(churn, generator) for generator in generators]
        case "diurnal":
            away = [_diurnal(churn, horizon_s, generator) for generator in generators]
        case "trace":
            away = _from_trace(churn, nodes, scenario.labels.indices)
        case _:
            return []
    actions = [
        action
        for node in range(nodes)
        for action in _actions(node, away[node], churn, horizon_s, generators[node])
    ]
    return sorted(actions, key=lambda action: action.at)


def _on_off(churn: Churn, rng: np.random.Generator) -> Iterator[tuple[float, float]]:
    away_s = churn.session_s * churn.offline / (1 - churn.offline)
    at = churn.begins_s
    if churn.steady_start and rng.random() < churn.offline:
        # an exponential period has no memory, so its rest is as long as a whole one
        at += rng.exponential(away_s)
        yield churn.begins_s, at
    while churn.offline:
        leaves = at + rng.exponential(churn.session_s)
        at = leaves + rng.exponential(away_s)
        yield leaves, at


def _diurnal(
    churn: Churn, horizon_s: float, rng: np.random.Generator
) -> Iterator[tuple[float, float]]:
    """Every day draws a threshold u; the node is away while p(t) > u, around midnight."""
    for day in range(math.ceil(horizon_s / churn.period_s)):
        threshold = rng.random()
        if threshold < churn.offline:
            dusk = math.acos(1 - 2 * threshold / churn.offline) / (2 * math.pi)
            yield (day + dusk) * churn.period_s, (day + 1 - dusk) * churn.period_s


def _from_trace(churn: Churn, nodes: int, labels: Mapping[str, int]) -> list[Intervals]:
    assert churn.trace is not None
    changes = read_changes(churn.trace, nodes, labels)
    starts = np.searchsorted(changes.node, np.arange(1, nodes))
    times = np.split(changes.at, starts)
    states = np.split(changes.is_up, starts)
    return [_absences(at, is_up) for at, is_up in zip(times, states, strict=True)]


def _absences(at: NDArray[np.float64], is_up: NDArray[np.bool_]) -> Intervals:
    """Pair each time at which a node goes down with that of its return.

    Each line is a change, so a node whose first line is an arrival is away until then.
    """
    if len(at) and is_up[0] and at[0] > 0:
        at, is_up = np.insert(at, 0, 0.0), np.insert(is_up, 0, False)
    turns = at[np.diff(is_up, prepend=True)].tolist()
    return zip(turns[::2], [*turns[1::2], math.inf], strict=False)


def _actions(
    node: int, away: Intervals, churn: Churn, horizon_s: float, rng: np.random.Generator
) -> Iterator[ChurnAction]:
    """Turn a node's offline intervals into actions, clipped to begins_s .. ends_s."""
    ends_s = math.inf if churn.ends_s is None else churn.ends_s
    for leaves, returns in away:
        if leaves >= min(ends_s, horizon_s):
            return
        leaves, returns = max(leaves, churn.begins_s), min(returns, ends_s)
        forgets = rng.random() < churn.amnesia  # drawn for every absence, and only then
        if leaves >= returns:
            continue
        state = "lost" if forgets else churn.state
        yield ChurnAction(leaves, "pause" if state == "kept" else "kill", node)
        if returns < horizon_s:
            if state == "lost":
                yield ChurnAction(returns, "wipe", node)
            yield ChurnAction(returns, "resume" if state == "kept" else "start", node)


# --- node selection -------------------------------------------------------------------------------


def draw_nodes(who: int | float, up: Sequence[int], rng: np.random.Generator) -> list[int]:
    """Draw a share (at least one) or a number (at most all) of the indices in `up`, sorted."""
    drawn = rng.choice(np.array(up, np.intp), min(count_of(who, len(up)), len(up)), replace=False)
    return sorted(int(index) for index in drawn)


def initially_absent(scenario: Scenario) -> list[int]:
    """Return the indices of the nodes that do not start with the run.

    Raises:
        ConfigError: all nodes would be absent.
    """
    who, nodes = scenario.churn.absent, scenario.nodes
    if who is None:
        return []
    if isinstance(who, tuple):
        found = sorted(scenario.indices(who))
    else:
        found = list(range(nodes))[-count_of(who, nodes) :]
    if len(found) >= nodes:
        raise ConfigError(f"churn.absent is {who!r}: all {nodes} nodes, at least one must be there")
    return found


# --- step times -----------------------------------------------------------------------------------


def scenario_step_times(scenario: Scenario) -> NDArray[np.float64]:
    """The step times for the scenario's seed, so that the same nodes are slow on both stages."""
    rng = np.random.default_rng([scenario.seed, 0x57E9])
    labels = scenario.labels.indices if scenario.compute.trace else None
    return step_times(scenario.compute, scenario.names, rng, labels)


def step_times(
    compute: Compute,
    names: Sequence[str],
    rng: np.random.Generator,
    labels: Mapping[str, int] | None = None,
) -> NDArray[np.float64]:
    """Return each node's seconds per local step: (n,) float64, all > 0.

    A trace with a column `node` sets those nodes, and the rest take step_s. Without that column its
    lines are assigned in random order, repeatedly, until every node has one.

    Args:
        compute: the scenario's table; `jitter` is not applied here.
        names: of the n nodes, n1 .. n`n`.
        rng: used only for lognormal times and for assigning the lines of a trace.
        labels: the indices of nodes by their names in the topology.

    Raises:
        ConfigError: the trace cannot be read, or a value in it is out of bounds.
    """
    n = len(names)
    found = np.full(n, compute.step_s)
    if compute.distribution == "lognormal":
        found *= np.exp(compute.sigma * rng.standard_normal(n))
    elif compute.distribution == "factors":
        found *= np.resize(np.array(compute.factors, np.float64), n)
    elif compute.trace is not None:
        indices, seconds = read_step_times(compute.trace, n, labels)
        if indices is None:
            rounds = -(-n // len(seconds))
            return np.concatenate([rng.permutation(seconds) for _ in range(rounds)])[:n]
        found[indices] = seconds
    return found
