"""Real nodes in one process, with real TLS on loopback, and the commands that an operator types."""

from __future__ import annotations

import asyncio
import json
import os
from contextlib import AsyncExitStack
from unittest.mock import patch

import p2pfl
from p2pfl.access.files import node_ring
from p2pfl.lan.credentials.keys import SwarmKey
from p2pfl.storage.state_files import KEYS_REQUEST, answer_of

KEY = SwarmKey(bytes(range(16)))
_PATIENCE_S = 60.0


async def come_true(claim):
    async with asyncio.timeout(_PATIENCE_S):
        while not claim():  # noqa: ASYNC110 (there is no event for it)
            await asyncio.sleep(0.02)


class Devices(AsyncExitStack):
    """Nodes by name. Each is given `KEY` unless told otherwise, so they share no user's ring."""

    def __init__(self, folder):
        super().__init__()
        self.folder = folder
        self.nodes, self.paths = {}, {}

    async def start(self, name, *peers, on=None, **options):
        """`on` names another device, which has a disk of its own, and so its own home."""
        if on is None:
            return await self._start(name, peers, {"state_dir": self.folder / name} | options)
        options = {"state_dir": self.folder / on / "volume" / name} | options
        with patch.dict(os.environ, XDG_STATE_HOME=str(self.folder / on / "home")):
            return await self._start(name, peers, options)

    async def _start(self, name, peers, options):
        self.paths[name] = options["state_dir"]
        options = {"key": None if "join" in options else KEY.text, "swarm": "shop"} | options
        options = {"task": "digits-linear", "mdns": False, "bind": "127.0.0.1"} | options
        starting = p2pfl.start_node(
            name=name,
            peers=[self.nodes[one].address for one in peers],
            step_s=0.05,
            **options,
        )
        self.nodes[name] = await self.enter_async_context(starting)
        return self.nodes[name]

    async def meet(self, *names, apart=False):
        """Start nodes, with `apart` each on its own device, and wait until each lists all."""
        for place, name in enumerate(names):
            await self.start(name, *names[:place], on=name if apart else None)
        await come_true(lambda: all(len(self.ring(one).members) == len(names) for one in names))

    def ring(self, name):
        return self.nodes[name].node.transport.handover.holder.ring

    def saved_ring(self, name):
        return node_ring(self.paths[name])

    def sees(self, name):
        return {peer.name for peer in self.nodes[name].peers}

    def warnings(self, name):
        return " ".join(self.nodes[name].status()["warnings"])

    async def ask(self, name, **question):
        request = self.paths[name] / KEYS_REQUEST
        return await asyncio.to_thread(answer_of, request, json.dumps(question), "")

    async def lock_out(self, at, *members, shown=None, keep=()):
        return await self.ask(at, verb="lock-out", members=members, shown=shown, keep=keep)

    async def code(self, at):
        return (await self.ask(at, verb="pair"))["code"]


def names(rows):
    return [row["name"] for row in rows]
