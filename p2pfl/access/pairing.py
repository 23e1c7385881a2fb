"""Redeems a pairing code, at whichever node has given it out.

Only that node can complete a handshake under the code's key, so the device tries each keyed node
that mDNS finds, and each `--peer`.
"""

from __future__ import annotations

import asyncio
from contextlib import aclosing, suppress
from pathlib import Path

from p2pfl.access.calls import Pairing, redeem_at
from p2pfl.access.files import node_ring
from p2pfl.access.holder import RefusedError
from p2pfl.access.redeemed import Redeemed, once
from p2pfl.config import DeviceConfig
from p2pfl.errors import ConfigError, PeerError, PeerForeign
from p2pfl.lan.addresses import StaticPeers
from p2pfl.lan.credentials.certificates import Credentials
from p2pfl.lan.credentials.keys import NodeKey, SwarmKey
from p2pfl.lan.transport.forward_proxy import configured_proxy
from p2pfl.machine.worker import background
from p2pfl.runtime.work import wait_at_most
from p2pfl.storage.identity import swarm_of
from p2pfl.support import shell, system
from p2pfl.support.outside_loop import run_outside_loop
from p2pfl.support.text import one_line
from p2pfl.support.units import list_text

SEARCH_S = 12.0
_AGAIN_S = 1.0
_CALLS_MAX, _ADDRESSES_MAX, _NAMES_SHOWN = 16, 1024, 6
_ANOTHER = "`p2pfl pair` at a member prints another"
_REFUSALS = {
    "used": "was used already, and is good only once. If that was not you, lock that device out "
    "with `p2pfl lock-out`",
    "expired": "has expired, since it is good for ten minutes",
    "cancelled": "was cancelled when the swarm's key changed",
}


def redeem(code: SwarmKey, config: DeviceConfig) -> Redeemed:
    """Get a swarm's invitation and ring for the key of a code; blocks.

    Raises:
        ConfigError: the code is wrong, used or expired, or its node was not found.
    """
    state_dir = Path(config.state_dir) if config.state_dir else None

    def search(caller: NodeKey) -> Pairing:
        try:
            search = _Search(Credentials.member(caller, code), config)
            return run_outside_loop(lambda: system.run(search.run()))
        except ConfigError as error:
            raise ConfigError(f"{error}{_way_without_code(state_dir)}") from None

    return once(code, state_dir, search)


def _way_without_code(state_dir: Path | None) -> str:
    with suppress(ConfigError):
        if state_dir is not None and node_ring(state_dir) is not None:
            return (
                f". State directory {state_dir} has a key already; to go on with that, give "
                f"--swarm {shell.quote(swarm_of(state_dir))} in place of --join"
            )
    return ""


class _Search:
    """One search for the node of a code."""

    def __init__(self, credentials: Credentials, config: DeviceConfig) -> None:
        self._credentials = credentials
        self._proxy = configured_proxy()
        self._config = config
        self._names: dict[str, str] = {}
        """Address -> what to call the node there."""
        self._failures: dict[str, PeerError] = {}
        self._outcome: Pairing | RefusedError | None = None
        self._has_ended = asyncio.Event()
        self._room = asyncio.Semaphore(_CALLS_MAX)

    async def run(self) -> Pairing:
        if not (self._config.mdns or self._config.peers):
            raise ConfigError(
                "without mDNS, a code needs --peer HOST:PORT of the node that gave it"
            )
        async with background(search=self._call_all()):
            await wait_at_most(self._has_ended, SEARCH_S)
        if self._outcome is None:
            raise ConfigError(self._not_found())
        if isinstance(self._outcome, RefusedError):
            why = _REFUSALS.get(self._outcome.why, "was refused")
            raise ConfigError(f"this pairing code {why}; {_ANOTHER}")
        return self._outcome

    async def _call_all(self) -> None:
        config, mdns = self._config, None
        if config.mdns:
            from p2pfl.lan.discovery.mdns import Mdns

            mdns = Mdns(None, interfaces=config.interfaces)
        async with (
            asyncio.TaskGroup() as calls,
            aclosing(StaticPeers(config.peers, mdns).events()) as events,
        ):
            async for peer in events:
                if peer.gone or peer.is_keyed is False:
                    continue
                for address in peer.addresses:
                    if address not in self._names and len(self._names) < _ADDRESSES_MAX:
                        self._names[address] = peer.name or address
                        calls.create_task(self._call(address))

    async def _call(self, address: str) -> None:
        """Call an address until the node there has answered, or has shown another key."""
        while not self._has_ended.is_set():
            try:
                async with self._room:
                    self._end(await redeem_at(address, self._credentials, self._proxy))
            except RefusedError as refusal:
                self._end(refusal)
            except PeerForeign as error:
                self._failures[address] = error
                if not self._config.mdns and self._names.keys() <= self._foreign():
                    self._has_ended.set()
                return
            except PeerError as error:
                self._failures[address] = error
                await asyncio.sleep(_AGAIN_S)

    def _end(self, outcome: Pairing | RefusedError) -> None:
        self._outcome = self._outcome or outcome
        self._has_ended.set()

    def _foreign(self) -> set[str]:
        return {at for at, error in self._failures.items() if isinstance(error, PeerForeign)}

    def _not_found(self) -> str:
        asked = sorted({self._names[address] for address in self._foreign()})
        seen = [f"{list_text(asked, _NAMES_SHOWN)} did not give it out"] if asked else []
        silent = (address for address, name in self._names.items() if name not in asked)
        if (address := next(silent, None)) is not None:
            seen.append(f"{address} was not reached: {self._failures.get(address, 'no answer')}")
        found = "; ".join(seen) or "no node of a closed swarm was seen"
        return one_line(
            f"no node knows this pairing code ({found}). It is wrong, or its node has restarted or "
            "is not found from here; get a code from `p2pfl pair`, and the address that it shows"
        )
