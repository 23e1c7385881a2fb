"""Matches the names in a trace, in the data and in a later graph to a scenario's nodes.

Names that agree mean one device. Numbers that merely count may agree by chance, so they match only
all together. What does not match is placed in order, and a note says so.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from itertools import cycle
from typing import NamedTuple

from p2pfl.scenario.spec.selectors import NameIndex, is_reserved, names, spelling_key, unpadded
from p2pfl.support.units import list_text


class Match[K](NamedTuple):
    """The indices of nodes, and a note for the user if there was a doubt."""

    nodes: Mapping[K, int]
    note: str = ""


def match_numbers(numbers: Mapping[str, int | None], index: NameIndex) -> Match[str]:
    """Decide whether the numbers in a trace are the topology's names, or count the nodes.

    Args:
        numbers: each with the index of the node that it counts, 2 for "3"; None beyond the nodes.

    Returns:
        The node of each number if they are the topology's names, and else none.
    """
    named = {text: at for text in numbers if (at := index.find_name(text)) is not None}
    drawn = {text: at for text in numbers if (at := index.find_count(text)) is not None} | named
    disputed = [text for text, at in drawn.items() if numbers[text] not in (None, at)]
    fit_the_graph = len(drawn) == len(numbers)
    fit_the_nodes = None not in numbers.values()
    if fit_the_graph and not (disputed and fit_the_nodes):
        return Match(drawn)
    # one reading is left, as for 1 to 4 beside a graph that counts from 0 to 3
    if not disputed or not (fit_the_graph or named):
        return Match({})
    text = disputed[0]
    counted = f"n{(numbers[text] or 0) + 1}"
    vertex = f"the topology's {text}, which is n{drawn[text] + 1}"
    if len(named) == len(numbers):
        return Match(drawn, f"{text!r} means {vertex}; write {counted} for that node")
    return Match({}, f"{text!r} is read as {counted}, and not as {vertex}")


def match_data(
    parts: Sequence[str], index: NameIndex, nodes: int, trainers: Sequence[int]
) -> Match[int]:
    """Give each part of the data, by its place in `parts`, to a node.

    Args:
        parts: the names of owners or tables, in the order in which those without a match are dealt.
        trainers: the indices of the nodes that get data.
    """
    named = _named_parts(parts, index, nodes, trainers)
    by_vertex = _by_vertex_number(parts, index, trainers)
    by_node = _by_node_number(parts, trainers)
    matched = named or by_vertex or by_node
    free = sorted(set(trainers) - set(matched.values())) or trainers
    rest = [place for place in range(len(parts)) if place not in matched]
    dealt = matched | dict(zip(rest, cycle(free)))
    # where devices have names, data without one are a surprise
    doubtful = [] if by_vertex else [place for place in dealt if place not in named]
    if not (index or named):
        is_one_each = len(parts) <= len(trainers)
        doubtful = [
            place
            for place in rest
            if is_one_each and index.find_count(parts[place]) not in (None, dealt[place])
        ]
    if not doubtful:
        return Match(dealt)
    ours = names(nodes)
    moves = [f"{parts[place]!r} to {ours[dealt[place]]}" for place in sorted(doubtful)]
    return Match(
        dealt,
        f"these names match no node that trains, and were dealt in order: {list_text(moves)}",
    )


def _named_parts(
    parts: Sequence[str], index: NameIndex, nodes: int, trainers: Sequence[int]
) -> dict[int, int]:
    """Match at most one part to each trainer, so that every other trainer can get one."""
    # parts that count from n0 are not called after our nodes
    is_from_n0 = "n0" in map(unpadded, parts)
    own = {} if is_from_n0 else {f"n{at + 1}": at for at in range(nodes)}
    free = set(trainers)
    matched = {}
    # of "Rome" and "ROME", the exact name wins
    for place in sorted(range(len(parts)), key=lambda place: parts[place] not in index):
        node = own.get(unpadded(parts[place]), index.find_name(parts[place]))
        if node is not None and node in free:
            matched[place] = node
            free.remove(node)
    return {} if _is_count(parts) and len(matched) < len(parts) else matched


def _is_count(texts: Collection[str]) -> bool:
    """Whether these are the numbers from 0 or 1 on."""
    keys = set(map(spelling_key, texts))
    return any(keys == {str(first + at) for at in range(len(texts))} for first in (0, 1))


def _by_vertex_number(
    parts: Sequence[str], index: NameIndex, trainers: Sequence[int]
) -> dict[int, int]:
    found = {
        place: at for place, part in enumerate(parts) if (at := index.find_count(part)) is not None
    }
    taken = set(found.values())
    if len(taken) < len(parts) or not taken <= set(trainers):
        return {}
    # while owners are still to come, 1 and 2 may as well be the first two nodes
    may_count_nodes = index.find_count("0") is not None and 0 not in taken
    return {} if may_count_nodes and len(taken) < len(trainers) else found


def _by_node_number(parts: Sequence[str], trainers: Sequence[int]) -> dict[int, int]:
    """Match "1" to "12" to n1 to n12, although "10" sorts before "2"."""
    numbers = {str(at + 1): at for at in trainers}
    keys = list(map(spelling_key, parts))
    if sorted(keys) != sorted(numbers):
        return {}
    return {place: numbers[key] for place, key in enumerate(keys)}


def match_vertices(
    in_order: Mapping[str, int | None], labels: Mapping[str, str], index: NameIndex
) -> Match[str]:
    """Place the vertices of a later graph, which has one for each node, on the nodes.

    Args:
        in_order: the node that each vertex would be in a first graph.
        labels: of the vertices that have one.

    Returns:
        No node if no name agrees, in which case `in_order` holds.
    """
    called = {vertex: labels.get(vertex, vertex) for vertex in in_order}
    found = {vertex: index.find_name(name) for vertex, name in called.items()}
    by_count = {vertex: index.find_count(name) for vertex, name in called.items()}
    if set(by_count.values()) == set(range(len(called))):
        found = by_count
    uses = Counter(found.values())
    matched = {vertex: at for vertex, at in found.items() if at is not None and uses[at] == 1}
    rest = [vertex for vertex in in_order if vertex not in matched]
    if rest and _is_count(called.values()):
        is_disputed = any(at != in_order[vertex] for vertex, at in matched.items())
        note = "only some of its numbers are names of nodes, so all were taken in order"
        return Match({}, note if is_disputed else "")
    free = set(range(len(in_order))) - set(matched.values())
    placed = dict(matched)
    for vertex in rest:
        # a renamed device may have kept its id
        for at in (index.get(vertex), in_order[vertex]):
            if at is not None and at in free and vertex not in placed:
                placed[vertex] = at
                free.remove(at)
    placed |= zip([vertex for vertex in rest if vertex not in placed], sorted(free), strict=True)
    ours = names(len(in_order))
    guesses = [
        f"{called[vertex]!r} for {ours[placed[vertex]]}"
        for vertex in rest
        if not (is_reserved(called[vertex]) and placed[vertex] == in_order[vertex])
    ]
    note = f"these names match no single node, and were taken in order: {list_text(guesses)}"
    return Match(placed if matched else {}, note if guesses and index else "")
