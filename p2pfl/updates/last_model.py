"""The model that a run ends with. All members have its updates, so none has to fetch it."""

from __future__ import annotations

from p2pfl.results.copies import Copies
from p2pfl.updates.holder import Holder
from p2pfl.updates.rules.snapshot import Snapshot


class LastModel:
    """Freezes the common model once it is complete, and gives it to the node's sealing.

    Attributes:
        digest: of that model; empty while updates are still to come.
    """

    def __init__(self, holder: Holder, copies: Copies) -> None:
        self.digest = b""
        self.snapshot: Snapshot | None = None
        self._holder = holder
        self._copies = copies
        self._digest = b""

    async def follow(self, *, is_complete: bool) -> None:
        """Take whether the last updates of all present members have been added."""
        replica = self._holder.gossip.replica
        if is_complete:
            frozen = self.snapshot and self.snapshot.history._replace(age=replica.age)
            if frozen != replica.history:
                self._copies.is_own_coming = True
                self.snapshot = await self._holder.freeze()
                self._digest = self._copies.pin(self.snapshot.weights)
        self.digest = self._digest if is_complete else b""
        self._copies.is_own_coming = bool(replica.origin) and not is_complete
