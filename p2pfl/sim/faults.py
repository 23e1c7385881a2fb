"""Network faults: by chance (`Conditions`), or on certain links for a while (`Links`).

The words are turmoil's: partition and repair, hold and release. What goes wrong with a host
(crash, pause, a disk, a clock) is done to it by the world.

Rule of the file: descriptions only; the network asks them for every message.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass


@dataclass(slots=True)
class Conditions:
    """What the network is like; may be changed while it runs.

    Attributes:
        latency_s: one link, median, where a host has no latency of its own.
        latency_sigma: of its lognormal spread from message to message.
        loss_probability, duplicate_probability, reorder_probability, corrupt_probability: of each
            message; only requests are duplicated.
        fifo: messages of one host to another do not overtake each other.
        sees: other hosts that discovery tells a newcomer of, at most.
    """

    latency_s: float = 0.002
    latency_sigma: float = 0.0
    loss_probability: float = 0.0
    duplicate_probability: float = 0.0
    reorder_probability: float = 0.0
    corrupt_probability: float = 0.0
    fifo: bool = True
    sees: int | None = None


@dataclass(slots=True, eq=False)
class Link:
    """How a link differs from the rest: from some hosts to others, in this direction only.

    Attributes:
        latency_s, loss_probability: None where it does not differ.
        is_cut: nothing gets through.
        held: messages wait here until it is over; None if they do not.
    """

    sources: frozenset[str]
    targets: frozenset[str]
    latency_s: float | None = None
    loss_probability: float | None = None
    is_cut: bool = False
    held: list[Callable[[], None]] | None = None


class Links:
    """The links that differ from the rest; over the same pair a cut wins, then the last one."""

    def __init__(self) -> None:
        self._open: list[Link] = []

    def __iter__(self) -> Iterator[Link]:
        """All of them, in the order in which they were opened."""
        return iter(self._open)

    def between(self, source: str, target: str) -> Iterable[Link]:
        """Those that a message from `source` to `target` goes."""
        if not self._open:
            return ()
        return [link for link in self._open if source in link.sources and target in link.targets]

    def is_cut(self, source: str, target: str) -> bool:
        """Whether nothing gets from `source` to `target`."""
        return any(link.is_cut for link in self.between(source, target))

    def open(self, link: Link) -> Link:
        """From now on it is like this; `repair` ends it."""
        self._open.append(link)
        return link

    def cut(self, sources: Iterable[str], targets: Iterable[str]) -> Link:
        """From now on nothing gets from `sources` to `targets`."""
        return self.open(Link(frozenset(sources), frozenset(targets), is_cut=True))

    def part(self, *islands: Iterable[str]) -> list[Link]:
        """Islands that do not hear each other; each link is to be repaired."""
        sets = [frozenset(island) for island in islands]
        return [self.cut(a, b) for a in sets for b in sets if a is not b]

    def hold(self, sources: Iterable[str], targets: Iterable[str]) -> Link:
        """Messages from `sources` to `targets` wait until `repair` lets all of them go."""
        return self.open(Link(frozenset(sources), frozenset(targets), held=[]))

    def repair(self, *links: Link) -> None:
        """What was cut, held or otherwise is as the rest again."""
        for link in links:
            self._open.remove(link)
            for deliver in link.held or ():
                deliver()
