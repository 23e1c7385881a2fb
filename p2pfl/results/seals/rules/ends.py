"""The document in which a member without data keeps the seals with which earlier runs have ended.

Documents cross layouts and outlive a host's model. So a site that missed its run's end learns of
it even while the host serves another run, and everybody knows which sites have finished.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Annotated

from p2pfl.core.replication.kinds import declare
from p2pfl.core.results.seal import Seal, pack, unpacker
from p2pfl.core.wire.fields import many, parsed, raw
from p2pfl.core.wire.messages import DOCUMENT_BYTES_MAX
from p2pfl.support.frozen import frozen

ENDS_MAX = 8


@frozen
class Ends:
    """What a host remembers of the runs that it has served.

    Attributes:
        seals: the last final ones that it has seen, oldest first.
        given_up: the digest of the candidate that it had stored when it last gave a run up.
    """

    seals: Annotated[tuple[Seal, ...], many(parsed(Seal), ENDS_MAX)] = ()
    given_up: Annotated[bytes, raw(0, 32)] = b""

    def has(self, seal: Seal) -> bool:
        """Return whether this end is among them."""
        return any(one.candidate.digest == seal.candidate.digest for one in self.seals)

    def with_seal(self, seal: Seal) -> Ends:
        """Add a seal, and drop the oldest ones for which the document has no room."""
        seals = (*self.seals, seal)[-ENDS_MAX:]
        while len(seals) > 1 and len(pack(replace(self, seals=seals))) > DOCUMENT_BYTES_MAX:
            seals = seals[1:]
        return replace(self, seals=seals)


ENDS = declare("ends", unpacker(Ends), tells_of_data=True)
