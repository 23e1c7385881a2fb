"""What a node can do beyond version 8 of the wire, and what its peers have announced.

Devices are upgraded one by one, so the protocol grows by capabilities and keeps its version. Every
packet announces those of its sender. Whatever version 8 does not know, be it a message, a field or
an extension, is sent only to a peer whose latest packet announced it.
"""

from __future__ import annotations

from enum import IntFlag


class Capability(IntFlag):
    """One bit each; a released bit keeps its meaning, and unknown bits are ignored."""

    EXTENSIONS = 1 << 0
    """Reads `Packet.extensions`, and ignores unknown fields and messages."""
    DOCUMENTS = 1 << 4
    """Answers `Sync`, whatever the sender's layout."""
    COMPRESSED_DOCUMENTS = 1 << 18
    """Reads `Sync.compressed`."""
    SPEC_2 = 1 << 6
    """Reads version 2 of the spec of a table."""
    NO_DATA = 1 << 8
    """Mixes without training. A member announces it for as long as it has no data."""
    MOMENTS = 1 << 3
    """Swaps slices of its second moments on request; only releases up to 0.17 announce it."""
    MOMENT_MEANS = 1 << 28
    """Reads the extension `moments`; announced only while its optimizer's moments are shared."""
    SMALL_HEADERS = 1 << 31
    """Announced with `MOMENT_MEANS` if its `limits.header_bytes` is below the default."""
    ROBUST = 1 << 9
    """Runs under the byzantine fault model. Only such a node announces it."""
    SEALS = 1 << 5
    """Answers `CopyModel`; announced only by a node that takes part in sealing."""
    LOCKSTEP = 1 << 10
    """Answers `RoundSync`; announced by the members of a lockstep, and by those without data."""
    TRAINERS = 1 << 11
    """Says with its weights who has trained them; announced by a node that seals."""
    TRAINERS_OF_RUN = 1 << 14
    """Counts those trainers anew in each run, and says with its weights which run that is."""
    SCALED_CORRECTION = 1 << 15
    """Learns its drift correction more slowly in a larger swarm."""
    HANDS_OVER = 1 << 1
    """May hold an exchange for its latest steps; announced if its learner can end a cycle early."""
    PLANS = 1 << 13
    """Is in a run by epochs that mixes whole models; only release 0.9 announces it."""
    SPARSE_UPDATES = 1 << 16
    """As `UPDATES`, but without factors and notes; only release 0.10 announces it."""
    UPDATES_WITH_ALL_ROWS = 1 << 17
    """As `UPDATES`, but each message describes every stream; only release 0.11 announces it."""
    UPDATES = 1 << 19
    """Answers `ShareUpdates`; announced in a run by epochs, and by members without data."""
    MASSES = 1 << 2
    """Takes its share of a flow by the ratio of masses; announced as `train.weighting` says."""
    MASS_BY_ROWS = 1 << 7
    """Asks that masses be the rows, and not their root."""
    ABSENCES = 1 << 20
    """Reads the extensions `time` and `classes`."""
    DIRECTORY = 1 << 23
    """Reads the extension `directory` of a probe."""
    AWAY = 1 << 22
    """Reads the extensions `away` and `teacher`."""
    RETIREMENTS = 1 << 24
    """Reads the extension `retired`; announced in gossip, but not in a study or robust mode."""
    ORIGINS = 1 << 25
    """Reads the extension `origin`; announced in gossip, but not in a study or robust mode."""
    EXPERIMENTS = 1 << 29
    """Reads the extension `experiment`; announced by nodes, but not by commands."""
    SOURCES = 1 << 21
    """Reads the extension `sources`, and a lockstep's notes from `place` on; as `EXPERIMENTS`."""
    DENIALS = 1 << 26
    """Reads the extension `denied`; announced where `RETIREMENTS` is."""
    LOW_RANK = 1 << 30
    """Answers an exchange of low rank; announced by a node that mixes, but not in robust mode.
    Bit 27 is taken: it stands for bases along the longer sides alone."""
    MEAN = 1 << 12
    """Gives its estimate of the swarm's mean to a `Pull`; only release 0.8 announces it."""


COMMON_END = Capability.UPDATES | Capability.LOCKSTEP
"""A trainer with one of these does not gossip: it is in a run by epochs, or in a lockstep."""
EARLIER_EPOCHS = Capability.PLANS | Capability.SPARSE_UPDATES | Capability.UPDATES_WITH_ALL_ROWS
"""As `Capability.UPDATES`, from the releases 0.9 to 0.11."""

_OF_SOME = (
    Capability.TRAINERS
    | Capability.TRAINERS_OF_RUN
    | Capability.HANDS_OVER
    | Capability.LOW_RANK
    | Capability.MASSES
    | Capability.MASS_BY_ROWS
    | Capability.MEAN
    | Capability.MOMENTS
    | Capability.MOMENT_MEANS
    | Capability.SMALL_HEADERS
    | Capability.NO_DATA
    | Capability.RETIREMENTS
    | Capability.ORIGINS
    | Capability.DENIALS
    | Capability.EXPERIMENTS
    | Capability.SOURCES
    | Capability.ROBUST
    | Capability.SEALS
    | EARLIER_EPOCHS
    | COMMON_END
)
ALL = sum(Capability) - _OF_SOME.value
"""The capabilities of every node of this release."""
