"""Connects a keyed node's ring to its TLS, its transport, its mDNS record and its files."""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from p2pfl.access import calls, files
from p2pfl.access.choice import dispute_error
from p2pfl.access.codes import GivenCodes
from p2pfl.access.files import Origin
from p2pfl.access.holder import KeyHolder
from p2pfl.access.key_file import new_key_in, watched_path
from p2pfl.access.ring import Member, Ring
from p2pfl.access.spreading import Spreading
from p2pfl.config import DeviceConfig
from p2pfl.errors import ConfigError, PeerUnreachable, ProtectionError, StateError
from p2pfl.lan.credentials.certificates import Credentials
from p2pfl.lan.credentials.invitation import Invitation
from p2pfl.lan.credentials.keys import SwarmKey
from p2pfl.lan.transport.http import HttpTransport
from p2pfl.machine.worker import background
from p2pfl.support.text import one_line
from p2pfl.support.units import list_text

if TYPE_CHECKING:
    from p2pfl.node import Node

log = logging.getLogger(__name__)

_TICK_S = 1.0


class Keys:
    """A keyed device's ring and codes, from its start to its end; its nodes are `attach`ed in turn.

    Args:
        credentials: those of the node, which follow each change of key.
        path: its locked state directory.
        is_study: its invitation is to one, which is all that a study's relay knows.

    Raises:
        StateError: the ring cannot be saved.
    """

    def __init__(
        self,
        ring: Ring,
        origin: Origin,
        credentials: Credentials,
        config: DeviceConfig,
        path: Path,
        *,
        is_study: bool,
    ) -> None:
        own = Member(
            name=config.name, device=origin.device, has_key=True, admitted_by=origin.admitted_by
        )
        self.holder = KeyHolder(credentials.node, own, ring)
        self.holder.refusal = origin.refusal
        self.codes = GivenCodes()
        self.refusal = _why_key_stays(config, is_study=is_study)
        self._credentials, self._swarm, self._path = credentials, config.swarm, path
        self._origin, self._key_file = origin, watched_path(config.key_file)
        self._is_study = is_study or bool(config.study)
        self._is_approved_key = self._is_study or config.roster is not None
        self._under: dict[str, Credentials] = {}
        self._saved: Ring | None = None
        self._saving = threading.Lock()
        self._failure: ConfigError | None = None
        try:
            self._save()
        except OSError as error:
            # a full disk keeps no node from starting, if its key is stored
            if (stored := files.node_ring(path)) is None or stored.secret != ring.secret:
                raise StateError(self._unsaved(error)) from None

    def attach(
        self,
        node: Node,
        transport: HttpTransport,
        invitation: Callable[[], Invitation],
        announce: Callable[[str], None],
    ) -> None:
        """Serve a node that is about to run.

        Args:
            invitation: returns the node's invitation, with the present key and its best addresses.
            announce: is given the tag of each new key, for mDNS.
        """
        self.invitation = invitation
        self.spreading = Spreading(self.holder, node, self._call, np.random.default_rng())
        self._node, self._transport, self._announce = node, transport, announce
        self.holder.on_new_key = self._on_new_key
        routes = calls.Routes(
            self.holder,
            self.codes,
            self.invitation,
            transport.traffic,
            takes_rings=not self.refusal,
        )
        transport.mounts.append(routes.mount)
        transport.handover = self
        node.describe_keys = self._describe
        node.member_record.locked_out = lambda: self.holder.ring.locked_out
        node.recorder.is_locked_out = self.is_locked_out
        if not self.refusal:
            transport.on_foreign = self.spreading.on_foreign

    async def run(self) -> None:
        """Spread the ring, keep it saved, and follow the key file, until cancelled.

        Raises:
            ConfigError: a new key cannot be used, or two members have locked each other out.
        """
        jobs = {} if self.refusal else {"spreading": self.spreading.run()}
        async with background(**jobs):
            try:
                while True:
                    await asyncio.sleep(_TICK_S)
                    users = await asyncio.to_thread(self._save_and_read_users)
                    self.holder.follow(None if self.refusal else users)
                    if self._key_file is not None:
                        await self._follow_key_file(self._key_file)
                    if self._failure is not None:
                        raise self._failure
                    if self.holder.ring.dispute() is not None:
                        raise dispute_error(self.holder.ring)
            finally:
                self._try_to_save()

    def check_saved(self) -> None:
        """Raise `StateError` if the disk refuses the ring, which a restart would then lack."""
        self._saved = None
        try:
            self._save()
        except OSError as error:
            raise StateError(self._unsaved(error)) from None

    # --- what the transport asks -----------------------------------------------------------------

    def credentials_for(self, tag: str) -> Credentials | None:
        """Return this node's credentials under an earlier key, or under that of a code."""
        known = (key for key in self.holder.ring.all_keys() if key.tag == tag)
        if (key := self.codes.find(tag) or next(known, None)) is None:
            return None
        try:
            return self._credentials_under(key)
        except ConfigError:
            return None

    def is_locked_out(self, node: str) -> bool:
        """Return whether an id is refused, even if it has come by the current key."""
        return node in self.holder.ring.locked_out

    def is_withholding(self) -> bool:
        """Return whether a member has said that the key was replaced, so that no packet may go."""
        return self.holder.is_refused

    def _credentials_under(self, key: SwarmKey) -> Credentials:
        if key.tag not in self._under:
            ring, codes = self.holder.ring, self.codes
            self._under = {
                tag: one
                for tag, one in self._under.items()
                if codes.find(tag) or (one.swarm_key and ring.knows(one.swarm_key))
            }
            self._under[key.tag] = Credentials.member(self._credentials.key, key)
        return self._under[key.tag]

    async def _call(
        self, address: str, key: SwarmKey, ring: Ring, is_barred: Callable[[str], bool]
    ) -> tuple[str, Ring]:
        try:
            credentials = self._credentials_under(key)
        except ConfigError as error:
            raise PeerUnreachable(str(error)) from None
        self._node.throttle.on_round_trip(has_handshake=True)
        proxy, traffic = self._transport.proxy, self._transport.traffic
        return await calls.exchange_rings(address, credentials, ring, is_barred, proxy, traffic)

    # --- a change of key -------------------------------------------------------------------------

    async def _follow_key_file(self, path: Path) -> None:
        why = ""
        try:
            key = await asyncio.to_thread(new_key_in, path, self.holder.ring)
        except ConfigError as error:
            key, why = None, str(error)
        if key is not None and not self.holder.ring.knows(key):
            if self._is_approved_key:
                # what its sites have approved is checked at a start, and so is another key
                self._failure = _has_other_key(path, key, is_study=self._is_study)
                return
            self.holder.replace_key(key)
            log.warning(
                "key file %s has changed, and the node now uses its key %s; each other member "
                "needs that file too",
                *(path, key.tag),
            )
        stays = f"the key file has changed, but the node stays under key {self.holder.ring.key.tag}"
        self._node.recorder.warn("key file", why and f"{stays}: {why}")

    def _on_new_key(self) -> None:
        """It is saved before any peer hears of it, so that a restart never goes back on it."""
        ring = self.holder.ring
        try:
            self._credentials.rekey(ring.key)
        except ConfigError as error:
            self._failure = error
        self._transport.end_connections()
        self.codes.cancel()
        self._try_to_save()
        self.invitation().keep(self._path)
        self._announce(ring.key.tag)
        self.spreading.on_new_key()
        names = sorted(one.name for one in ring.locked_out.values())
        out = one_line(f"; locked out: {list_text(names, 8)}") if names else ""
        log.info("the swarm has the new key %s%s", ring.key.tag, out)
        self._node.recorder.notice("key", f"the swarm has the new key {ring.key.tag}{out}")

    def _save(self) -> None:
        """Any thread may call this; it always writes the latest ring."""
        with self._saving:
            origin = self._origin.model_copy(update={"refusal": self.holder.refusal})
            if (ring := self.holder.ring) != self._saved or origin != self._origin:
                files.save_node_ring(self._path, ring, origin)
                self._saved, self._origin = ring, origin
                if ring.has_changed:
                    files.remember_change(self._swarm, ring)
                files.update_users_ring(self._swarm, ring, self._origin)

    def _try_to_save(self) -> None:
        try:
            self._save()
        except OSError as error:
            self._node.recorder.warn("keyring", self._unsaved(error))
        else:
            self._node.recorder.warn("keyring", "")

    def _save_and_read_users(self) -> Ring | None:
        self._try_to_save()
        return files.users_ring(self._swarm, self._origin.work)

    def _unsaved(self, error: OSError) -> str:
        file = self._path / files.RING_FILE
        return f"{file} cannot be written ({error.strerror}), so the swarm's key is not kept"

    def _describe(self) -> Mapping[str, Any]:
        ring = self.holder.ring
        awaited, out = self.spreading.awaited(), ring.locked_out.items()
        return {
            "tag": ring.key.tag,
            "unconfirmed": {node: ring.members[node].name for node in awaited},
            "desks": ring.desks(),
            "locked_out": {node: one.name for node, one in out if not one.is_desk},
            "locked_out_desks": {node: one.name for node, one in out if one.is_desk},
        }


def _has_other_key(path: Path, key: SwarmKey, *, is_study: bool) -> ProtectionError:
    reason = (
        f"key file {path} now has the key {key.tag}, and a site of a study or a roster changes its "
        "key only at a start"
    )
    invited = " with the invitation that has this key" if is_study else ""
    return ProtectionError(
        f"{reason}. Start it again{invited}, once with --change-protection", reason=reason
    )


def _why_key_stays(config: DeviceConfig, *, is_study: bool) -> str:
    """Return why this node takes no other key than that of its start; empty if it does."""
    if is_study or config.study:
        return (
            "all sites of a study have approved who takes part, so none can lock another out; end "
            "the run with `p2pfl finish`, and invite to the study with a new --key-file"
        )
    if config.roster is not None or not config.shares_decisions:
        return (
            "in robust mode, or with a roster, no node takes a key from another; start each with a "
            "key from `p2pfl key new`, and once with --change-protection"
        )
    return ""
