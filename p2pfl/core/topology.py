"""Topology rules: a node's neighbours as a pure function of the live members.

    full              all other members
    random-S          all other members, of which S are sampled per cycle
    ring              the next and the previous of the sorted ids
    torus-C           a grid of C columns over the sorted ids, closed in both directions
    exponential       1, 2, 4, ... places away in both directions
    small-world-K     the K nearest on the ring, and long links chosen by hash
    random-regular-K  next and previous on K/2 circles, each in the order of another hash
    star              the smallest id is the hub
    edges:A--B,B--C   exactly these links, between ids or names

Every rule except `edges` is one function registered with `@rule("name")`. It maps a node's index
(`place`) among the sorted members to the indices of its neighbours.

Each node evaluates the rule independently. A rule must therefore be deterministic, symmetric (j is
a neighbour of i if and only if i is one of j) and connected for any number of members. The graph
then repairs itself without coordination when a member leaves. Hashes use BLAKE2b, which is stable
across devices and processes.
"""

from __future__ import annotations

import hashlib
import inspect
import math
import re
from bisect import bisect_left
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache, partial, wraps
from types import MappingProxyType
from typing import Any, SupportsIndex, TypeVar

from p2pfl.errors import ConfigError
from p2pfl.support.registry import Registry, ResultError, guarded
from p2pfl.support.text import nfc

Members = tuple[str, ...]
type Links = Callable[[int, Members, int], Iterable[int]]
"""(own index, sorted members, parameter) -> neighbour indices; the own index is ignored."""

F = TypeVar("F", bound=Callable[..., Iterable[int]])

EDGES = "edges:"
_VERTEX = re.compile(r"(?!.*--)[^,\s]([^,]*[^,\s])?")
_OTHER_FILE = re.compile(r"\.(?!toml$|graphml$)[a-z]\w*$", re.IGNORECASE)
_NO_NAMES: Mapping[str, str] = MappingProxyType({})


@dataclass(frozen=True, slots=True, kw_only=True)
class TopologyKind:
    """The registry entry of a topology rule.

    Attributes:
        links: the rule's function.
        about: the first paragraph of its docstring.
        parameter: name of its integer parameter in topology files; None if it has none.
        default, least, most: default and bounds of the parameter; with 0 the rule chooses.
        even: whether the parameter must be even.
    """

    links: Links
    about: str
    parameter: str | None = None
    default: int = 0
    least: int = 1
    most: int = 1024
    even: bool = False


RULES: Registry[TopologyKind] = Registry("neighbour rule", "links")


def rule(name: str, **attributes: Any) -> Callable[[F], F]:
    """Register a function as the topology rule `name`; see `TopologyKind` for the attributes.

    It takes a node's index and the sorted members, and then the rule's parameter if there is one.

    Raises:
        ConfigError: the function takes other arguments.
    """

    def register(function: F) -> F:
        links: Links = function
        if not _takes(function, 3):
            parameter = attributes.get("parameter")
            if parameter or not _takes(function, 2):
                wanted = f"place, members, {parameter}" if parameter else "place, members"
                raise ConfigError(f"the function of the topology '{name}' must take ({wanted})")
            links = wraps(function)(lambda place, members, _: function(place, members))
        about = " ".join((function.__doc__ or "").partition("\n\n")[0].split())
        RULES.add(name, TopologyKind(links=links, about=about, **attributes))
        return function

    return register


def _takes(function: Callable[..., object], arguments: int) -> bool:
    try:
        inspect.signature(function, follow_wrapped=False).bind(*range(arguments))
    except TypeError:
        return False
    return True


@dataclass(frozen=True, slots=True)
class Rule:
    """A topology rule with its parameter, made by `parse_rule` or `edges`.

    Attributes:
        name: a key of `RULES`, or "edges".
        parameter: its number, 0 if it has none.
        links: the edge list, each pair and all pairs sorted; empty for the other rules.
    """

    name: str
    parameter: int = 0
    links: tuple[tuple[str, str], ...] = ()

    @property
    def text(self) -> str:
        """The rule as a string that `parse_rule` accepts."""
        if self.links:
            return EDGES + ",".join(f"{a}--{b}" for a, b in self.links)
        return f"{self.name}-{self.parameter}" if self.parameter else self.name

    @property
    def draws(self) -> int | None:
        """Maximum number of neighbours sampled per cycle; None if the rule sets no limit."""
        return self.parameter if self.name == "random" else None

    @property
    def links_all(self) -> bool:
        """Whether any two members are neighbours."""
        return self.name in ("full", "random")

    @property
    def follows_ids(self) -> bool:
        """Whether a member's links depend on its place among the sorted ids."""
        return not self.links and not self.links_all

    def listed_neighbours(
        self, me: str, members: Sequence[str], names: Mapping[str, str]
    ) -> tuple[str, ...]:
        """Return those `neighbours` that the edge list names, without any repair."""
        adjacent = _adjacency(self.links)
        assigned = _assign_vertices(tuple(members), adjacent.keys(), names)
        mine = next((vertex for vertex, holders in assigned.items() if me in holders), "")
        near = (mine, *adjacent.get(mine, ()))
        return tuple(sorted({one for vertex in near for one in assigned.get(vertex, ())} - {me}))

    def neighbours(
        self, me: str, members: Sequence[str], names: Mapping[str, str] = _NO_NAMES
    ) -> tuple[str, ...]:
        """Return the sorted neighbours of `me`.

        This takes O(n) for n members. The result depends only on the arguments and can be cached.

        Args:
            me: one of the members.
            members: ids of the live members, sorted, no duplicates.
            names: id -> name, where known; used only by edge lists.

        Raises:
            ValueError: `me` is not among the members.
            RuleError: a registered function has failed.
        """
        members = tuple(members)
        place = bisect_left(members, me)
        if place == len(members) or members[place] != me:
            raise ValueError(f"'{me}' is not among the {len(members)} members")
        if self.links:
            return _edge_list_neighbours(me, members, self.links, names)
        links = RULES[self.name].links
        if links in (full, random):
            return members[:place] + members[place + 1 :]
        links = guarded(f"topology '{self.name}'", links, partial(_checked_places, len(members)))
        near = set(links(place, members, self.parameter)) - {place}
        return tuple([members[i] for i in sorted(near)])


def _checked_places(count: int, result: Any) -> Iterable[int]:
    if isinstance(result, Iterable):
        result = list(result)  # a generator runs only now
        if all(isinstance(one, SupportsIndex) and -count <= int(one) < count for one in result):
            return list(map(int, result))
    raise ResultError(f"must return indices of the {count} members, but returned {result!r:.80}")


def parse_rule(text: str) -> Rule:
    """Parse a rule such as `ring`, `random-2` or `edges:a--b,b--c`.

    Raises:
        ConfigError: no such rule (with the nearest known one and the list), or a parameter that is
            missing, not wanted or out of bounds.
    """
    if text.startswith(EDGES):
        return _parse_edges(text)
    match = re.fullmatch(r"(.+?)-([0-9]{1,9})", text)
    name, number = (match[1], int(match[2])) if match else (text, None)
    if name not in RULES and _OTHER_FILE.search(text):
        raise ConfigError(
            f"{text}: a topology file must be TOML (.toml) or GraphML (.graphml), or end in .gml, "
            ".json, .csv or .edgelist; convert it, for example with networkx.write_graphml"
        )
    return with_parameter(name, number, f"neighbour rule '{text}'")


def with_parameter(name: str, number: int | None, where: str) -> Rule:
    """The rule `name` with parameter `number`, or with its default if None.

    Args:
        name: a key of `RULES`.
        number: its parameter.
        where: prefix for error messages.

    Raises:
        ConfigError: as for `parse_rule`.
    """
    kind = RULES.find(name, where=where, written=known())
    if number is None:
        return Rule(name, kind.default)
    if kind.parameter is None:
        raise ConfigError(f"{where}: '{name}' takes no parameter, {number} was given")
    if not kind.least <= number <= kind.most:
        bounds = f"from {kind.least} to {kind.most}"
        raise ConfigError(f"{where}: {kind.parameter} is {number}, must be {bounds}")
    if kind.even and number % 2:
        raise ConfigError(f"{where}: {kind.parameter} is {number}, must be even")
    return Rule(name, number)


def known() -> list[str]:
    """Return the syntax of every rule, for help texts."""
    names = (f"{n}-{k.parameter.upper()}" if k.parameter else n for n, k in RULES.items())
    return [*sorted(names), f"{EDGES}A--B,B--C"]


def edges(pairs: Iterable[Sequence[str]]) -> Rule:
    """Build a rule from an explicit list of links between ids or names.

    The graph stays connected when the members differ from the list. The neighbours of absent
    members link up in a ring. An unlisted member is attached to one listed member, chosen by hash.
    If no listed member is present, all members form a ring.

    Args:
        pairs: pairs of ids or names, in any order and direction.

    Raises:
        ConfigError: no link, not a pair, a name that cannot be used, a link to itself or listed
            twice, or a graph in more than one part.
    """
    seen: set[tuple[str, str]] = set()
    for pair in pairs:
        if len(pair) != 2 or not all(isinstance(v, str) and _VERTEX.fullmatch(v) for v in pair):
            raise ConfigError(
                f"edges: {pair!r} is not a link, expected two ids or names without ',' or '--'"
            )
        a, b = map(nfc, pair)
        if a == b:
            raise ConfigError(f"edges: '{a}' is linked to itself")
        link = (min(a, b), max(a, b))
        if link in seen:
            raise ConfigError(f"edges: the link {a}--{b} is listed twice")
        seen.add(link)
    if not seen:
        raise ConfigError("edges: at least one link is needed, none is listed")
    links = tuple(sorted(seen))
    adjacent = _adjacency(links)
    start = links[0][0]
    reached = _component(start, adjacent, adjacent.keys() - {start}) | {start}
    if len(reached) < len(adjacent):
        stray = min(adjacent.keys() - reached)
        raise ConfigError(f"edges: '{stray}' cannot be reached from '{start}'; link the parts")
    return Rule("edges", 0, links)


@lru_cache(maxsize=8)  # simulated nodes share one copy of a long list
def _parse_edges(text: str) -> Rule:
    pairs = []
    for part in text.removeprefix(EDGES).split(","):
        a, dashes, b = part.strip().partition("--")
        if not dashes:
            raise ConfigError(f"neighbour rule '{text}': '{part}' is not a link, expected A--B")
        pairs.append((a.strip(), b.strip()))
    return edges(pairs)


# --- rules over the sorted ids ------------------------------------------------------------------


@rule("full")
def full(_place: int, members: Members, _: int) -> Iterable[int]:
    """Every node is linked to every other node."""
    return range(len(members))


@rule("random", parameter="draws", default=3)
def random(_place: int, members: Members, _draws: int) -> Iterable[int]:
    """Like full, but only DRAWS neighbours are sampled per cycle.

    Epidemic Learning: de Vos et al., NeurIPS 2023, arXiv:2310.01972.
    """
    return range(len(members))


@rule("ring")
def ring(place: int, members: Members, _: int) -> Iterable[int]:
    """The next and the previous of the sorted ids."""
    return (place - 1) % len(members), (place + 1) % len(members)


@rule("star")
def star(place: int, members: Members, _: int) -> Iterable[int]:
    """The node with the smallest id is the hub of all others."""
    return (0,) if place else range(len(members))


@rule("exponential")
def exponential(place: int, members: Members, _: int) -> Iterable[int]:
    """Nodes at distance 1, 2, 4, ... on the ring, in both directions.

    Ying et al., NeurIPS 2021, arXiv:2110.13363.
    """
    n = len(members)
    hops = [1 << bit for bit in range((n - 1).bit_length())]
    return [(place + sign * hop) % n for hop in hops for sign in (1, -1)]


@rule("torus", parameter="columns", least=2)
def torus(place: int, members: Members, columns: int) -> Iterable[int]:
    """A grid of COLUMNS columns that wraps around in both directions.

    0 columns means ceil(sqrt(n)). The last row may be short; each row and column wraps around at
    its own length.
    """
    n = len(members)
    columns = min(columns or math.isqrt(n - 1) + 1, n)
    row, column = divmod(place, columns)
    width = min(columns, n - row * columns)
    height = -(-(n - column) // columns)
    for step in (-1, 1):
        yield row * columns + (column + step) % width
        yield (row + step) % height * columns + column


# --- rules by hash ------------------------------------------------------------------------------


@rule("small-world", parameter="nearest", default=4, least=2, most=64, even=True)
def small_world(place: int, members: Members, nearest: int) -> Iterable[int]:
    """The NEAREST nearest on the ring, and long links chosen by hash.

    Newman & Watts 1999; long links of mean degree 1 as in Bollobás & Chung, "The diameter of a
    cycle plus a random matching", 1988.
    """
    n = len(members)
    for hop in range(1, nearest // 2 + 1):
        yield (place + hop) % n
        yield (place - hop) % n
    yield from _half_circle(place, members, "small-world")


@rule("random-regular", parameter="degree", default=4, least=2, most=64)
def random_regular(place: int, members: Members, degree: int) -> Iterable[int]:
    """About DEGREE links per node, from rings ordered by hash; fewer where rings overlap.

    A union of random cycles behaves like a random regular graph (Law & Siu, INFOCOM 2003). Unlike
    choosing the best-ranked partners, it costs O(n) and is always connected.
    """
    for number in range(degree // 2):
        yield from _circle(members, f"circle {number}")[place]
    if degree % 2:
        yield from _half_circle(place, members, "half circle")


def _half_circle(place: int, members: Members, salt: str) -> Iterable[int]:
    """Keep each link of a hash ring with probability 1/2, decided by a hash of both ids."""
    me = members[place]
    for other in _circle(members, salt)[place]:
        low, high = sorted((me, members[other]))
        if _hash(salt, f"{low} {high}") & 1:
            yield other


@lru_cache(maxsize=32)
def _circle(members: Members, salt: str) -> tuple[tuple[int, int], ...]:
    """Return each member's predecessor and successor on a hash ring.

    When a member leaves, only its two neighbours change. The result is cached because many
    simulated nodes see the same members.
    """
    n = len(members)
    order = sorted(range(n), key=lambda i: (_hash(salt, members[i]), i))
    adjacent = [(0, 0)] * n
    for rank, place in enumerate(order):
        adjacent[place] = (order[rank - 1], order[(rank + 1) % n])
    return tuple(adjacent)


@lru_cache(maxsize=1 << 16)
def _hash(salt: str, text: str) -> int:
    digest = hashlib.blake2b(text.encode(), digest_size=8, person=salt.encode()[:16]).digest()
    return int.from_bytes(digest, "big")


# --- the explicit list --------------------------------------------------------------------------


def _edge_list_neighbours(
    me: str, members: Members, links: tuple[tuple[str, str], ...], names: Mapping[str, str]
) -> tuple[str, ...]:
    adjacent = _adjacency(links)
    assigned = _assign_vertices(members, adjacent.keys(), names)
    if not assigned:
        place = members.index(me)
        near = {members[i % len(members)] for i in ring(place, members, 0)}
        return tuple(sorted(near - {me}))
    listed = tuple(sorted(member for holders in assigned.values() for member in holders))
    if me not in listed:
        return (_anchor(me, listed),)
    mine = next(vertex for vertex, holders in assigned.items() if me in holders)
    near, absent = {mine}, adjacent.keys() - assigned.keys()
    for vertex in adjacent[mine]:
        near.update(_bridge(mine, vertex, adjacent, absent) if vertex in absent else (vertex,))
    attached = {m for m in set(members).difference(listed) if _anchor(m, listed) == me}
    return tuple(
        sorted({member for vertex in near for member in assigned[vertex]} - {me} | attached)
    )


@lru_cache(maxsize=32)
def _adjacency(links: tuple[tuple[str, str], ...]) -> dict[str, tuple[str, ...]]:
    adjacent: dict[str, list[str]] = {}
    for a, b in links:
        adjacent.setdefault(a, []).append(b)
        adjacent.setdefault(b, []).append(a)
    return {vertex: tuple(sorted(near)) for vertex, near in sorted(adjacent.items())}


def _assign_vertices(
    members: Members, vertices: Container[str], names: Mapping[str, str]
) -> dict[str, Members]:
    """Map each vertex to the member with that id, or else to all members with that name.

    Names are not authenticated: with one member per vertex, an impostor could displace the owner.
    """
    by_id = {member: (member,) for member in members if member in vertices}
    by_name: dict[str, Members] = {}
    for member in members:
        name = names.get(member, "")
        if member not in by_id and name in vertices and name not in by_id:
            by_name[name] = (*by_name.get(name, ()), member)
    return by_id | by_name


def _bridge(
    mine: str, hole: str, adjacent: Mapping[str, tuple[str, ...]], absent: Iterable[str]
) -> tuple[str, ...]:
    """Return the two neighbours of `mine` on the ring around a component of absent vertices."""
    missing = _component(hole, adjacent, absent)
    boundary = sorted({v for gone in missing for v in adjacent[gone]} - missing)
    place = boundary.index(mine)
    return boundary[place - 1], boundary[(place + 1) % len(boundary)]


def _component(
    start: str, adjacent: Mapping[str, tuple[str, ...]], within: Iterable[str]
) -> set[str]:
    """Return `start` and the vertices reachable from it through `within`."""
    open_, reached, frontier = set(within), {start}, [start]
    while frontier:
        for vertex in adjacent[frontier.pop()]:
            if vertex in open_ and vertex not in reached:
                reached.add(vertex)
                frontier.append(vertex)
    return reached


def _anchor(unlisted: str, listed: Members) -> str:
    """Choose the listed member to attach to, by rendezvous hashing (Thaler & Ravishankar)."""
    return max(listed, key=lambda member: (_hash("host", f"{unlisted} {member}"), member))
