"""Requests to peers, as the parts of a node see them; `node/peers/rpc.py` makes them."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Protocol

from p2pfl.core.codecs import Bytes
from p2pfl.core.events import Outcome
from p2pfl.core.exchange.mixing import Mixing
from p2pfl.core.membership.peer_table import PeerTable
from p2pfl.core.wire.messages import Body, Packet, Reason
from p2pfl.runtime.throttle import Throttle

METERED_SILENCE_S = 1800.0
"""How long a member counts as alive without a message, if either end has a data plan."""


@dataclass(slots=True)
class RpcResult:
    """The result of a request.

    Attributes:
        packet: the reply; None if no valid one arrived.
        failure: how the request failed; None if it did not.
        detail: a description of the failure.
        is_gone: the host refused the connection.
        reason: why there was no reply.
        stalled_s: the part of `seconds` in which one of the two ends did not run.
        is_untried: the backoff kept the request back, and not because connections have failed.
    """

    packet: Packet | None
    failure: Outcome | None
    seconds: float
    detail: str = ""
    is_gone: bool = False
    reason: Reason = Reason.UNREACHABLE
    stalled_s: float = 0.0
    is_untried: bool = False

    @property
    def body(self) -> Body | None:
        """The reply's body, if any."""
        return self.packet.body if self.packet is not None else None


class Requests(Protocol):
    """Sends requests to the members in `peers`, within the limits of `throttle`."""

    peers: PeerTable
    throttle: Throttle

    async def call(
        self,
        peer: str,
        body: Body,
        timeout: float | None = None,
        room: Callable[[int], Bytes] | None = None,
        begin: Callable[[Packet], Mixing | None] | None = None,
        extensions: Mapping[str, bytes] | None = None,
    ) -> RpcResult:
        """Send a request to a member; a failure is in the result, and is not raised."""

    def timeout_s(self, peer: str, body: Body, reply_bytes: int = 0) -> float:
        """Return how long such a request may take."""

    def latency_s(self, peer: str) -> float:
        """Return the shortest recent round trip to a peer; 0 before the first."""
