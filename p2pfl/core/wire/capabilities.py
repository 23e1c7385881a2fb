"""What a node can do beyond version 8 of the wire, and what its peers have announced.

Devices are upgraded one by one, so the protocol grows by capabilities and keeps its version. Every
packet announces those of its sender. Whatever version 8 does not know, be it a message, a field or
an extension, is sent only to a peer whose latest packet announced it.
"""

from __future__ import annotations

from enum import IntFlag


class Capability(IntFlag):
    """One bit each; a released bit keeps its meaning, and unknown bits are ignored.

    The gaps below bit 32 are bits that earlier releases announce, so a new one goes above them.
    """

    DOCUMENTS = 1 << 4
    """Answers `Sync`, whatever the sender's layout."""
    NO_DATA = 1 << 8
    """Mixes without training. A member announces it for as long as it has no data."""
    MOMENT_MEANS = 1 << 28
    """Reads the extension `moments`; announced only while its optimizer's moments are shared."""
    SMALL_HEADERS = 1 << 31
    """Announced with `MOMENT_MEANS` if its `limits.header_bytes` is below the default."""
    ROBUST = 1 << 9
    """Runs under the byzantine fault model. Only such a node announces it."""
    SEALS = 1 << 5
    """Answers `CopyModel`; announced only by a node that takes part in sealing."""
    LOCKSTEP = 1 << 10
    """Announced by 0.19 in its lockstep, which no longer mixes, and with `UPDATES` without data."""
    TRAINERS = 1 << 11
    """Says with its weights who has trained them; announced by a node that seals."""
    HANDS_OVER = 1 << 1
    """May hold an exchange for its latest steps; announced if its learner can end a cycle early."""
    UPDATES = 1 << 19
    """Answers `ShareUpdates`; announced in a run by epochs, and by members without data."""
    MASSES = 1 << 2
    """Takes its share of a flow by the ratio of masses; announced as `train.weighting` says."""
    MASS_BY_ROWS = 1 << 7
    """Asks that masses be the rows, and not their root."""
    DIRECTORY = 1 << 23
    """Reads the extension `directory` of a probe. Nodes refuse a command without this."""
    RETIREMENTS = 1 << 24
    """Reads the extension `retired`; announced in gossip, but not in a study or robust mode."""
    ORIGINS = 1 << 25
    """Reads the extension `origin`; announced in gossip, but not in a study or robust mode."""
    EXPERIMENTS = 1 << 29
    """Reads the extension `experiment`; announced by nodes, but not by commands."""
    SOURCES = 1 << 21
    """Reads the extension `sources`; as `EXPERIMENTS`."""
    PRESENT_MARK = 1 << 38
    """Reads the extension `present`; as `EXPERIMENTS`."""
    DENIALS = 1 << 26
    """Reads the extension `denied`; announced where `RETIREMENTS` is."""
    SWARM_RATE = 1 << 34
    """Reads the extension `swarm_rate`; announced where `RETIREMENTS` is."""
    LOW_RANK = 1 << 30
    """Answers an exchange of low rank; announced by a node that mixes, but not in robust mode."""


ALL = (Capability.DOCUMENTS | Capability.DIRECTORY).value
"""What every sender of this release announces. A command announces nothing else."""
