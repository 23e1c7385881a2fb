"""The model that a run ends with. All members have its updates, so none has to fetch it."""

from __future__ import annotations

from p2pfl.epochs.replication.holder import Holder
from p2pfl.epochs.rules.model.snapshot import CommonSnapshot, History
from p2pfl.results.seals.copies import Copies


class LastModel:
    """Freezes the common model once it is complete, and gives it to the node's sealing.

    Attributes:
        digest: of that model; empty while updates are still to come.
    """

    def __init__(self, holder: Holder, copies: Copies) -> None:
        self.digest = b""
        self.snapshot: CommonSnapshot | None = None
        self._holder = holder
        self._copies = copies
        self._digest = b""

    async def follow(self, *, is_complete: bool) -> None:
        """Take whether the last updates of all present members have been added."""
        replica = self._holder.gossip.replica
        frozen = self.snapshot and _trained(self.snapshot.history)
        if is_complete and frozen != _trained(replica.history):
            self._copies.is_own_coming = True
            self.snapshot = await self._holder.freeze()
            self._digest = self._copies.pin(self.snapshot.weights)
        self.digest = self._digest if is_complete else b""
        self._copies.is_own_coming = bool(replica.origin) and not is_complete


def _trained(history: History) -> History:
    """Leave out what changes no weight: the age, and the notes after a member's last update."""
    entries = (one._replace(number=0) if one.is_last else one for one in history.entries)
    return history._replace(age=0, entries=tuple(entries))
