"""The files of three sites with a roster, and their nodes in this process."""

from __future__ import annotations

import asyncio
import secrets
from contextlib import AsyncExitStack, asynccontextmanager

from p2pfl.build import config_from_options, prepare, run_node
from p2pfl.lan.credentials.keys import SwarmKey
from p2pfl.products.tables.spec.fitting import fit_spec
from p2pfl.products.tables.spec.spec_file import spec_text
from p2pfl.storage.identity import node_key
from tests.products.tables.made_up import patients, site, write

NAMES = ("north", "south", "east")
SPEC = spec_text(fit_spec([site(patients(200, 9)).summary]))


class Clinics:
    def __init__(self, folder, monkeypatch):
        monkeypatch.setenv("XDG_STATE_HOME", str(folder / "home"))
        self.folder = folder
        self.key = SwarmKey.new()
        self.swarm = f"test-{secrets.token_hex(4)}"
        (folder / "spec.toml").write_text(SPEC)
        self.roster = self.write_roster("roster.toml", NAMES)
        for at, name in enumerate(NAMES):
            write(folder / f"{name}.csv", patients(60, at))

    def id_of(self, name):
        return node_key(self.folder / name, swarm="default").node

    def write_roster(self, file, names, first=""):
        lines = [first, "[sites]", *(f'{name} = "{self.id_of(name)}"' for name in names)]
        (self.folder / file).write_text("\n".join(lines))
        return self.folder / file

    def options(self, name, **changes):
        return {
            "task": self.folder / f"{name}.csv",
            "swarm": self.swarm,
            "name": name,
            "state_dir": self.folder / name,
            "spec": self.folder / "spec.toml",
            "roster": self.roster,
            "bind": "127.0.0.1",
            "mdns": False,
        } | changes

    def prepare(self, name="north", *, has_key=True, **changes):
        config = config_from_options(self.options(name, **changes), where="test")
        return prepare(config, self.key.text if has_key else None)

    async def start_once(self, name="north", **changes):
        async with run_node(self.prepare(name, **changes)):
            await asyncio.sleep(0)

    @asynccontextmanager
    async def running(self, **changes):
        """All three, by name, each as (`Prepared`, `RunningNode`)."""
        async with AsyncExitStack() as stack:
            started = {}
            for name in NAMES:
                peers = [node.address for _, node in started.values()]
                ready = self.prepare(name, peers=peers, **changes)
                started[name] = ready, await stack.enter_async_context(run_node(ready))
            yield started


async def until(claim):
    async with asyncio.timeout(90):
        while not claim():  # noqa: ASYNC110
            await asyncio.sleep(0.05)
