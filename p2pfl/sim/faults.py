"""Network faults: random ones (`Conditions`) and temporary overrides of links (`Links`).

The network consults both for every message. The terms partition, repair and hold come from turmoil.
Host faults (crash, pause, disk, clock) are in `world.py`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass


@dataclass(slots=True)
class Conditions:
    """Network-wide settings, which may be changed during a run.

    Attributes:
        latency_s: median one-way latency, unless a host has its own.
        latency_sigma: of its lognormal spread from message to message.
        loss_probability, duplicate_probability, reorder_probability, corrupt_probability: of each
            message; only requests are duplicated.
        shared_bytes_per_s: the rate of a medium that all messages share; None is no limit.
        fifo: messages of one host to another do not overtake each other.
        sees: maximum number of hosts that discovery reports to a joining node; None for all.
    """

    latency_s: float = 0.002
    latency_sigma: float = 0.0
    loss_probability: float = 0.0
    duplicate_probability: float = 0.0
    reorder_probability: float = 0.0
    corrupt_probability: float = 0.0
    shared_bytes_per_s: float | None = None
    fifo: bool = True
    sees: int | None = None


@dataclass(slots=True, eq=False)
class Link:
    """A one-way override of the conditions from `sources` to `targets`.

    Attributes:
        latency_s, loss_probability: None keeps the default.
        is_cut: all messages are dropped.
        held: messages queued until the repair; None if the link does not hold messages.
    """

    sources: frozenset[str]
    targets: frozenset[str]
    latency_s: float | None = None
    loss_probability: float | None = None
    is_cut: bool = False
    held: list[Callable[[], None]] | None = None


class Links:
    """The active link overrides. Where they overlap, a cut wins, and otherwise the latest."""

    def __init__(self) -> None:
        self._open: list[Link] = []

    def __iter__(self) -> Iterator[Link]:
        """Iterate over the overrides, oldest first."""
        return iter(self._open)

    def between(self, source: str, target: str) -> Iterable[Link]:
        """Return the overrides that apply from `source` to `target`."""
        if not self._open:
            return ()
        return [link for link in self._open if source in link.sources and target in link.targets]

    def open(self, link: Link) -> Link:
        """Activate an override until `repair` is called."""
        self._open.append(link)
        return link

    def repair(self, *links: Link) -> None:
        """Remove overrides and release the messages that they held."""
        for link in links:
            self._open.remove(link)
            for deliver in link.held or ():
                deliver()
