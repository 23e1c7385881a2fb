"""The interface between a scenario and its engine: the simulator, or real processes.

A stage controls nodes and links, and samples the swarm. `play.py` decides when, and on which nodes.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Protocol

from p2pfl.core.topology import Rule
from p2pfl.scenario.engine.members import Status
from p2pfl.scenario.engine.node_warnings import NodeWarnings
from p2pfl.scenario.engine.observe import Sample
from p2pfl.scenario.engine.program import Reports
from p2pfl.scenario.spec import FaultEvent, NodeLink
from p2pfl.sim.faults import Link

type Undo = Callable[[], object]


class Stage(Protocol):
    """An engine that runs nodes. Nodes are indices from 0; times are seconds since the start.

    Attributes:
        sample_s: the shortest useful interval between samples.
        refresh_s: the interval at which progress is refreshed between samples.
        page: URL of the swarm's dashboard, if it has one.
        page_once: leads there once, and so may show in a browser's command line.
        may_end: the nodes have an end of their own, that of a program or of epochs.
        ended: when each node that has come to it did so.
        warnings: those of the nodes.
        reports: what its programs have said; None for a task.
    """

    sample_s: float = 0.0
    refresh_s: float = math.inf
    page: str = ""
    page_once: str = ""
    may_end: bool = False
    ended: dict[int, float]
    warnings: NodeWarnings
    reports: Reports | None = None

    # --- nodes ------------------------------------------------------------------------------------

    def is_up(self, index: int) -> bool:
        """Whether a node runs, and is not frozen."""
        ...

    def is_alive(self, index: int) -> bool:
        """Whether a node runs or is frozen, and was not asked to stop."""
        ...

    def is_busy(self, index: int) -> bool:
        """Whether a node is up, or will be without a further action."""
        return self.is_up(index)

    def start(self, index: int, *, wiped: bool = False) -> bool:
        """Start a node from its disk, or from an empty one; return False if it is not down."""
        ...

    def kill(self, index: int) -> None:
        """Crash a node: it neither saves a checkpoint nor notifies its peers."""
        ...

    def stop(self, index: int) -> None:
        """Ask a node to shut down gracefully."""
        ...

    def wipe(self, index: int) -> None:
        """Empty the disk of a node that is down."""
        ...

    def pause(self, index: int, *, asleep: bool = False) -> Undo:
        """Freeze a live node; return a function that ends this pause only.

        Args:
            asleep: messages to it are lost meanwhile; else they wait.
        """
        ...

    def stall(self, index: int) -> Undo:
        """Take the processor from a node, if it is alive; return a function that gives it back.

        Unlike a pause, this leaves the node up in every figure. A kill or a stop ends the stall.
        """
        ...

    def damage(self, index: int, event: FaultEvent) -> Undo:
        """Inject a disk or clock fault; return a function that repairs it."""
        ...

    # --- network ----------------------------------------------------------------------------------

    def connect(self, index: int, link: NodeLink) -> None:
        """Override the latency, loss or bandwidth of a node's connection."""
        ...

    def address(self, index: int) -> str:
        """The node's address, as used in a `Link`."""
        ...

    def change(self, link: Link) -> Undo:
        """Add a link override; return a function that removes it."""
        ...

    def rewire(self, rule: Rule, *, repairs: bool) -> None:
        """Give all nodes this topology, also those that start later; see `Partners.follow`."""

    def cut(self, sources: Iterable[int], targets: Iterable[int]) -> Undo:
        """Drop all messages from sources to targets; return a function that repairs the cut."""
        return self.change(Link(self._all(sources), self._all(targets), is_cut=True))

    def hold(self, sources: Iterable[int], targets: Iterable[int]) -> Undo:
        """Hold all messages from sources to targets; return a function that releases them."""
        return self.change(Link(self._all(sources), self._all(targets), held=[]))

    def _all(self, indices: Iterable[int]) -> frozenset[str]:
        return frozenset(map(self.address, indices))

    # --- time and sampling ------------------------------------------------------------------------

    def now(self) -> float:
        """Seconds since the run began."""
        ...

    def at(self, seconds: float, do: Callable[[], object]) -> object:
        """Schedule a call at a time of the run."""
        ...

    async def begin(self, first: Sequence[int], announce: Callable[[str], None]) -> None:
        """Wait until the initial nodes are ready; the run's clock starts on return.

        Args:
            announce: reports progress, with a message that may be empty.
        """
        ...

    def starting(self) -> list[str]:
        """Names of the nodes that a slow device is still starting; the run waits for them."""
        return []

    def sample(self) -> Sample:
        """Sample the current state of the swarm."""
        ...

    def statuses(self) -> Mapping[int, Status]:
        """The last status of each node that has run, by its index; needed only if `may_end`."""
        ...

    def is_stuck(self) -> bool:
        """Whether the nodes wait for each other in vain; see `members.are_stuck`."""
        return False

    def cycles(self) -> float:
        """Mean training cycles so far; nodes that never started count as 0."""
        ...

    def progress(self) -> float:
        """How much of a run by epochs is done, from 0 to 1, as far as its running nodes know."""
        return 0.0

    def state(self, index: int) -> str:
        """A node's state in one word, for display."""
        ...
