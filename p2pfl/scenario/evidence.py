"""Asks whether a run shows what its figures seem to show.

A bound can hold for a program that does not work: each node scores well on its own rows though
none has mixed, or a crash is survived because it hit nobody. A *failure* fails the run whatever was
expected. A *doubt* is a warning, since the scenario or the program may mean it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import combinations

import numpy as np

from p2pfl.scenario.spec.measures import METRIC
from p2pfl.scenario.trace import Floats, Mark, Presence, Trace
from p2pfl.support.units import list_text

_NAMES_SHOWN = 4
_CUTS = ("partition", "one_way", "hold")
_ABSENCES = ("kill", "stop", "pause")


def failures(trace: Trace) -> list[str]:
    """Say why the nodes of a program, or of a task with epochs, have not trained one model."""
    if unlike := unlike_models(trace):
        return [unlike]
    if has_no_step(trace):
        fix = "; call swarm.step() or swarm.mix() after each" if trace.scenario.program else ""
        return [f"no node has taken a step{fix}"]
    if _may_separate(trace) or not trace.members or not any(_apart(trace, _final(trace))):
        return []
    final = _final(trace)
    parts = [[name for name in final if name in part] for part in _parts(trace)]
    return [why for part in parts if len(part) > 1 for why in _apart(trace, part)]


def doubts(trace: Trace) -> list[str]:
    """Say whether the machine was overloaded, which faults had no effect, and what scores omit."""
    found = [mark.miss for mark in trace.marks if mark.miss]
    churn, faults = trace.scenario.churn, trace.scenario.faults
    last_s = max([0.0, *(one.at for one in churn.events), *(one.at for one in faults.events)])
    if last_s > trace.seconds + 1e-6:
        found.append(f"an event at {last_s:g} s comes after the end, {trace.seconds:.3g} s")
    if churn.mode != "none" and not trace.done:
        found.append(f'churn.mode is "{churn.mode}", but no node came or went during the run')
    found[:0] = _of_machine(trace)  # first, since it may explain the others
    if len(trace.members) > 1 and not failures(trace):
        found += _apart(trace, _final(trace))
    if trace.scenario.program is not None and len(trace.times):
        found += [*_of_scores(trace), *_of_steps(trace)]
    return found


def has_no_step(trace: Trace) -> bool:
    """Whether nodes have joined, and none has taken a step."""
    return bool(trace.members) and not any(one.steps for one in trace.members.values())


def unlike_models(trace: Trace) -> str:
    """Name two nodes whose models cannot mix; empty if there are none."""
    by_layout = {one.layout: (name, one) for name, one in reversed([*trace.members.items()])}
    if len(by_layout) < 2:
        return ""
    (a, of_a), (b, of_b), *_ = sorted(by_layout.values(), key=lambda pair: pair[0])
    return (
        f"{a} and {b} cannot mix, since they have different models ({of_a.parameters:,} and "
        f"{of_b.parameters:,} values); give all nodes the same layers, with the same shapes"
    )


def _final(trace: Trace) -> list[str]:
    """The nodes behind the final figures: those that are up, or have ended."""
    ended = set(trace.ended_s)
    rows = zip(trace.names, trace.presence[-1], strict=True)
    return [name for name, presence in rows if presence == Presence.UP or name in ended]


def _apart(trace: Trace, among: Iterable[str]) -> Iterator[str]:
    mixed = ((name, partner) for name, one in trace.members.items() for partner in one.partners)
    group_of = components(trace.names, mixed)
    final = [name for name in among if name in trace.members]
    groups = sorted({tuple(sorted(group_of[name])) for name in final}, key=lambda g: (len(g), g))
    if alone := [group[0] for group in groups if len(group) == 1]:
        yield (
            f"{_names(alone)} did not mix with any other node in {trace.seconds:.3g} s, so the "
            "scores are not those of one swarm"
        )
    elif len(groups) > 1:
        yield f"{_names(groups[0])} did not mix with {_names(groups[1])}, directly or by others"


def components(names: Iterable[str], pairs: Iterable[tuple[str, str]]) -> dict[str, set[str]]:
    """For each node, those that the pairs connect it with, and itself."""
    group_of = {name: {name} for name in names}
    for a, b in pairs:
        if group_of[a] is not group_of[b]:
            smaller, larger = sorted((group_of[a], group_of[b]), key=len)
            larger |= smaller
            group_of |= dict.fromkeys(smaller, larger)
    return group_of


def _parts(trace: Trace) -> list[tuple[str, ...]]:
    """The groups of nodes that the faults have left time to mix."""
    names = trace.names
    links = trace.planned_links or tuple(combinations(range(len(names)), 2))
    usable = [(names[a], names[b]) for a, b in links if not _is_kept_apart(trace, a, b)]
    if len(usable) == len(links):
        return [names]
    return sorted({tuple(sorted(part)) for part in components(names, usable).values()})


def _is_kept_apart(trace: Trace, a: int, b: int) -> bool:
    """Whether faults lay between two nodes for most of the time until the first had ended."""
    end = min(trace.ended_s.get(trace.names[at], trace.seconds) for at in (a, b))
    spans = [span for mark in trace.marks for span in _spans_apart(trace, mark, {a, b})]
    apart_s = counted_to = 0.0
    for since, until in sorted(spans):  # they may overlap
        apart_s += max(min(until, end) - max(since, counted_to), 0)
        counted_to = max(counted_to, until)
    return 2 * apart_s > end


def _spans_apart(trace: Trace, mark: Mark, pair: set[int]) -> Iterator[tuple[float, float]]:
    until = trace.seconds if mark.until is None else mark.until
    if mark.kind in _CUTS:
        sides = [side & pair for side in mark.sides if side & pair]
        if len(sides) > 1 and set().union(*sides) == pair:
            yield mark.at, until
    elif mark.kind in _ABSENCES:
        starts = [one for one in trace.marks if one.kind == "start" and one.at >= mark.at]
        for node in pair.intersection(mark.nodes):
            yield mark.at, min([until, *(one.at for one in starts if node in one.nodes)])


def _may_separate(trace: Trace) -> bool:
    """Whether the scenario may have kept nodes apart in ways that leave no mark."""
    scenario, network = trace.scenario, trace.scenario.network
    is_blocked = any(link.blocked for link in network.links) or bool(scenario.sites)
    has_churn = scenario.churn.mode != "none" or scenario.churn.absent is not None
    return is_blocked or has_churn


def _of_machine(trace: Trace) -> Iterator[str]:
    """Blame the machine for real nodes that were overloaded, unless the scenario held them up."""
    churn = trace.scenario.churn
    if trace.engine == "virtual" or (churn.mode != "none" and churn.state == "kept"):
        return
    held_up = {at for mark in trace.marks if mark.kind in ("pause", "starve") for at in mark.nodes}
    if names := [trace.titles[at] for at in trace.overloaded if at not in held_up]:
        yield (
            f"this machine was overloaded: {_names(names)} stood still for over half of the time "
            f"without a fault, which costs steps and links (used: {trace.link_use}); run fewer "
            "nodes or other programs, or use the engine virtual"
        )


def _of_scores(trace: Trace) -> Iterator[str]:
    curves: dict[str, Floats] = {"accuracy": trace.accuracy, "loss": trace.loss}
    curves |= {METRIC + name: curve for name, curve in trace.metrics.items()}
    final = _final(trace)
    silent = [name for name in final if not _has_reported(trace, name)]
    if 0 < len(silent) < len(final):
        yield f"the final scores leave out {_names(silent)}, without a call of swarm.report"
    judged = {"accuracy", "loss", *trace.scenario.expect.bounds()}
    for figure, curve in curves.items():
        last, word = dict(zip(trace.names, curve[-1], strict=True)), figure.removeprefix(METRIC)
        if broken := [name for name in final if np.isinf(last[name])]:
            yield f"the {word} that {_names(broken)} reported last is NaN or infinite"
        lacking = [name for name in final if np.isnan(last[name]) and name not in silent]
        if figure in judged and lacking and not np.isnan(curve[-1]).all():
            yield f"the mean {word} leaves out {_names(lacking)}, which did not report any"
        if figure in judged and (stale := [one for one in final if _is_stale(trace, one, figure)]):
            yield f"{_names(stale)} took most steps after the last report of the {word}"


def _has_reported(trace: Trace, name: str) -> bool:
    return name in trace.members and bool(trace.members[name].reported)


def _is_stale(trace: Trace, name: str, figure: str) -> bool:
    member = trace.members.get(name)
    if member is None or figure not in member.reported or name not in trace.ended_s:
        return False
    return 2 * member.reported[figure].steps < member.steps


def _of_steps(trace: Trace) -> Iterator[str]:
    idle = [name for name, one in trace.members.items() if name in trace.ended_s and not one.steps]
    if idle and any(one.steps for one in trace.members.values()):
        yield f"{_names(idle)} ended without a step"


def _names(names: Iterable[str]) -> str:
    return list_text(list(names), _NAMES_SHOWN)
