"""Compares the links that carried models in a run with the graph that its scenario asks for."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from functools import cache

import numpy as np
from numpy.typing import ArrayLike, NDArray

from p2pfl.core.topology import Rule
from p2pfl.scenario.engine.observe import LINKS_MAX
from p2pfl.scenario.evidence import components
from p2pfl.scenario.load import topology_rules
from p2pfl.scenario.trace import Floats, LinkUse, Presence, Trace
from p2pfl.support.units import count_text, list_text

_UNDER_WAY_S = 5.0
"""For so long after a change of topology, an exchange may still end on an old link."""


def link_use(trace: Trace) -> LinkUse:
    """Count the links of the scenario's topologies, and those of them that were used."""
    nodes, rules = len(trace.names), topology_rules(trace.scenario)

    def codes(pairs: ArrayLike) -> NDArray[np.int64]:
        ends = np.sort(np.asarray(pairs, np.int64).reshape(-1, 2))
        return np.unique(ends[:, 0] * nodes + ends[:, 1])

    in_run = codes(trace.exchanges[:, 1:])
    used, planned = np.union1d(in_run, codes(trace.start_links)), None
    if any(rule.links_all for rule in rules):
        planned = nodes * (nodes - 1) // 2
    elif 0 < len(trace.planned_links) < LINKS_MAX:  # more are only a sample
        used, planned = np.intersect1d(used, codes(trace.planned_links)), len(trace.planned_links)
    return LinkUse(len(used), planned, len(np.setdiff1d(used, in_run)))


def graph_notes(trace: Trace, ids: Mapping[int, str]) -> Iterator[str]:
    """Yield a note on the links off the topology, and one on the parts that never mixed.

    Args:
        ids: the nodes' ids by index, as far as they are known.
    """
    rows = trace.exchanges[~np.isin(trace.exchanges[:, 1], trace.byzantine)]
    ends, nodes = np.sort(rows[:, 1:].astype(np.int64)), len(trace.names)
    codes, link_of = np.unique(ends[:, 0] * nodes + ends[:, 1], return_inverse=True)
    links = [divmod(code, nodes) for code in codes.tolist()]
    is_off = np.ones(len(rows), np.bool_)
    rules = topology_rules(trace.scenario)
    for rule, applies in zip(rules, _in_force(trace, rows[:, 0]), strict=True):
        is_off &= ~(applies & _are_on(rule, links, ids, trace.names)[link_of])
    if is_off.any():
        a, b = (trace.titles[at] for at in ends[is_off][-1])
        yield (
            f"topology: {is_off.sum():,} of {len(rows):,} exchanges used "
            f"{count_text(len(np.unique(link_of[is_off])), 'link')} off the graph, last {a} with "
            f"{b} at {rows[is_off][-1, 0]:.3g} s; nodes link around members that are away, or "
            "that they have not found"
        )
    if not trace.members:  # for nodes with an end of their own, `evidence.py` judges this
        yield from _of_parts(trace, [*links, *trace.start_links])


def _in_force(trace: Trace, times: Floats) -> Iterator[NDArray[np.bool_]]:
    """Yield for each of `Scenario.topologies` whether an exchange may use it at these times."""
    changes = (one for one in trace.scenario.faults.events if one.new_topology is not None)
    periods = [(-math.inf, math.inf), *((one.at, one.until or math.inf) for one in changes)]
    for begin, end in periods:
        applies = (begin <= times) & (times < end + _UNDER_WAY_S)
        for later, until in periods:
            if later > begin:
                applies &= (times < later + _UNDER_WAY_S) | (until <= times)
        yield applies


def _are_on(
    rule: Rule, links: list[tuple[int, int]], ids: Mapping[int, str], names: tuple[str, ...]
) -> NDArray[np.bool_]:
    """Return whether each link is one of the rule's while all nodes are there."""
    members, listed = tuple(sorted(ids.values())), set(rule.links)
    near = cache(lambda at: set(rule.neighbours(ids[at], members)))

    def is_on(a: int, b: int) -> bool:
        if listed:
            return (names[a], names[b]) in listed
        if rule.links_all or a not in ids or b not in ids:
            return True
        return ids[b] in near(a) or ids[a] in near(b)

    return np.array([is_on(*link) for link in links], np.bool_)


def _of_parts(trace: Trace, links: list[tuple[int, int]]) -> Iterator[str]:
    titles = trace.titles
    part_of = components(titles, ((titles[a], titles[b]) for a, b in links))
    parts: dict[int, list[str]] = {}
    for at in np.flatnonzero(trace.presence[-1:] == Presence.UP):
        if at not in trace.byzantine:
            parts.setdefault(id(part_of[titles[at]]), []).append(titles[at])
    if len(parts) > 1:
        yield (
            f"topology: the nodes form {len(parts):,} parts that never mixed, so the scores are "
            f"not those of one swarm; the smallest has {list_text(min(parts.values(), key=len))}"
        )
