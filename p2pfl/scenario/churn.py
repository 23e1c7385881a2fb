"""Churn and speed: when each node is away, and how long its local steps take, by chance or trace.

    on-off    every node stays exponentially long, session_s on average, then is away exponentially
              long, session_s x offline / (1 - offline) on average: a share `offline` is away
    diurnal   a common day of period_s that begins at noon; at time t a node is away with chance
              p(t) = offline x (1 - cos(2 pi t / period_s)) / 2, once a night at most
    trace     CSV with columns node, at, up: as it stands there

On-off begins with everybody there, so that nothing happens at once; the share that is away comes
near `offline` within a few times offline x session_s seconds.

Rule of the file: pure functions, the same for every stage. Every node has chance of its own, so a
longer run has the same beginning. A mistake in a CSV file names the file, the line, the value and
what is allowed.
"""

from __future__ import annotations

import csv
import io
import math
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Literal, NamedTuple, TypeAlias, TypeVar

import numpy as np
from numpy.typing import NDArray
from pydantic import ConfigDict

from p2pfl.config import NonNegative, Positive
from p2pfl.configuring import from_mapping
from p2pfl.errors import ConfigError
from p2pfl.files import read_bounded
from p2pfl.scenario.spec import Churn, Compute, Scenario, Table, Who, count_of, resolve_names

L = TypeVar("L", bound=Table)

Away: TypeAlias = Iterable[tuple[float, float]]
"""From when until when a node is away, by time; the end may be infinite."""


class ChurnAction(NamedTuple):
    """At a time, something is done to one node.

    Attributes:
        at: seconds since the run began.
        what: kill (memory is lost), start, pause and resume (memory is kept, unreachable in
            between), wipe (its disk is emptied).
        node: its place, from 0.
    """

    at: float
    what: Literal["kill", "start", "pause", "resume", "wipe"]
    node: int


def schedule(scenario: Scenario, horizon_s: float, rng: np.random.Generator) -> list[ChurnAction]:
    """What chance or a trace does to the nodes, by time; `churn.events` are not in it.

    Args:
        scenario: its nodes and its `churn`.
        horizon_s: > 0; nothing is listed that would come at or after it.
        rng: chance; the horizon does not matter to what it is asked.

    Raises:
        ConfigError: the trace cannot be read, or a value in it is out of bounds.
    """
    churn, nodes = scenario.churn, scenario.nodes
    chances = [np.random.default_rng(seed) for seed in rng.integers(2**63, size=nodes)]
    away: Sequence[Away]
    match churn.mode:
        case "on-off":
            away = [_on_off(churn, chance) for chance in chances]
        case "diurnal":
            away = [_diurnal(churn, horizon_s, chance) for chance in chances]
        case "trace":
            away = _traced(churn, nodes)
        case _:
            return []
    actions = [
        action
        for node in range(nodes)
        for action in _actions(node, away[node], churn, horizon_s, chances[node])
    ]
    return sorted(actions, key=lambda action: action.at)


def _on_off(churn: Churn, rng: np.random.Generator) -> Iterator[tuple[float, float]]:
    away_s = churn.session_s * churn.offline / (1 - churn.offline)
    at = churn.begins_s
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


def _traced(churn: Churn, nodes: int) -> list[list[tuple[float, float]]]:
    assert churn.trace is not None
    changes: list[list[tuple[float, bool]]] = [[] for _ in range(nodes)]
    for place, change in _read(churn.trace, _Change, nodes):
        assert place is not None
        changes[place].append((change.at, change.up == "1"))
    found: list[list[tuple[float, float]]] = []
    for of_node in changes:
        away: list[tuple[float, float]] = []
        left = math.inf
        for at, is_up in sorted(of_node, key=lambda change: change[0]):
            if not is_up:
                left = min(left, at)
            elif left < math.inf:
                away.append((left, at))
                left = math.inf
        found.append(away if left == math.inf else [*away, (left, math.inf)])
    return found


def _actions(
    node: int, away: Away, churn: Churn, horizon_s: float, rng: np.random.Generator
) -> Iterator[ChurnAction]:
    """What is done to a node that is away at these times, within begins_s .. ends_s."""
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


# --- who is meant -------------------------------------------------------------------------------


def select_nodes(
    who: Who, names: Sequence[str], up: Sequence[int], rng: np.random.Generator
) -> list[int]:
    """The places of those who are meant, in order.

    Args:
        who: names and ranges mean exactly these, whether they are up or not; a share (of those who
            are up, at least one) or a number (at most all of them) is drawn by chance.
        names: of all nodes.
        up: places of those who can be drawn.
        rng: chance; asked for a share or a number only.

    Raises:
        ConfigError: a name is nobody's.
    """
    if isinstance(who, tuple):
        return sorted(resolve_names(who, len(names)))
    drawn = rng.choice(np.array(up, np.intp), min(count_of(who, len(up)), len(up)), replace=False)
    return sorted(int(place) for place in drawn)


def initially_absent(scenario: Scenario) -> list[int]:
    """The places of those who are not there at the beginning.

    Raises:
        ConfigError: nobody would be there.
    """
    who, nodes = scenario.churn.absent, scenario.nodes
    if who is None:
        return []
    if isinstance(who, tuple):
        found = sorted(resolve_names(who, nodes))
    else:
        found = list(range(nodes))[-count_of(who, nodes) :]
    if len(found) >= nodes:
        raise ConfigError(f"churn.absent is {who!r}: all {nodes} nodes, at least one must be there")
    return found


# --- how fast they are --------------------------------------------------------------------------


def step_times(
    compute: Compute, names: Sequence[str], rng: np.random.Generator
) -> NDArray[np.float64]:
    """Seconds of a local step of each node: (n,) float64, all > 0.

    A trace with a column `node` is about these nodes, and step_s about the rest; the lines of one
    without are dealt out in random order, again and again until every node has one.

    Args:
        compute: what the scenario says; its `jitter` is another matter.
        names: of the n nodes, n1 .. n`n`.
        rng: chance of lognormal times, and of who gets which line of a trace; else not asked.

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
        devices = _read(compute.trace, _Device, n)
        seconds = np.array([device.step_s for _, device in devices])
        places = [place for place, _ in devices if place is not None]
        if not places:
            rounds = -(-n // len(seconds))
            return np.concatenate([rng.permutation(seconds) for _ in range(rounds)])[:n]
        if len(places) < len(devices):
            raise ConfigError(f"{compute.trace}: some lines name a node and some do not")
        found[places] = seconds
    return found


# --- CSV files ----------------------------------------------------------------------------------


class _Line(Table):
    """A line of a CSV file; columns that nobody asks for may be there."""

    model_config = ConfigDict(extra="ignore")


class _Change(_Line):
    """A node comes or goes."""

    node: str
    at: NonNegative
    up: Literal["0", "1"]


class _Device(_Line):
    """How fast a device is: that of a certain node, or anybody's."""

    node: str = ""
    step_s: Positive


def _read(path: str, kind: type[L], nodes: int) -> list[tuple[int | None, L]]:
    """The lines of a CSV file whose first one names its columns, each with the place of its node.

    Args:
        path: of the file.
        kind: what each line is.
        nodes: how many there are; a line names one as `n3` or `3`.

    Raises:
        ConfigError: it cannot be read, has no line, or one that is wrong; the text names it.
    """
    try:
        text = read_bounded(Path(path)).decode("utf-8-sig")
        reader = csv.DictReader(io.StringIO(text, newline=""), skipinitialspace=True)
        lines = [(reader.line_num, line) for line in reader]
    except OSError as error:
        raise ConfigError(f"{path} cannot be read: {error.strerror}") from None
    except (csv.Error, ValueError) as error:
        # bytes that are not UTF-8, or a path that no file can have
        raise ConfigError(f"{path}: not CSV: {error}") from None
    if not lines:
        raise ConfigError(f"{path}: has no line below the first")
    found: list[tuple[int | None, L]] = []
    for number, line in lines:
        where = f"{path}, line {number}"
        given = {str(key).strip(): value.strip() for key, value in line.items() if key and value}
        one = from_mapping(given, kind, where=where)
        try:
            named_so = given.get("node") and resolve_names(
                ("n" + given["node"].removeprefix("n"),), nodes
            )
        except ConfigError as error:
            raise ConfigError(f"{where}: node {error}") from None
        found.append((named_so[0] if named_so else None, one))
    return found
