"""Whom a node calls first; `tests/sim/key_fuzz.py` searches over whole swarms."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import numpy as np

from p2pfl.access.spreading import Spreading
from p2pfl.machine.worker import background
from tests.access.devices import come_true
from tests.access.test_ring import lock_out, swarm


async def test_strangers_that_stall_do_not_hold_up_a_new_key():
    anna, boris = swarm("anna", "boris")
    called, nobody = [], SimpleNamespace(indirect=())
    node = SimpleNamespace(
        clock=lambda: 0.0,
        peers=SimpleNamespace(
            alive_first_hand=lambda: [boris.me], last_addresses={}, reachability=nobody
        ),
        members=SimpleNamespace(addresses=lambda _: ["boris"]),
        member_record=SimpleNamespace(is_excluded=lambda _: False),
        recorder=SimpleNamespace(warnings={}),
    )

    async def stall(address, *_):
        called.append(address)
        await asyncio.Event().wait()

    spreading = Spreading(anna, node, stall, np.random.default_rng(0))
    anna.on_new_key = spreading.on_new_key
    for number in range(20):
        spreading.on_foreign(f"stranger-{number}")
    async with background(spreading=spreading.run()):
        await come_true(lambda: "stranger-0" in called)
        called.clear()
        lock_out(anna)
        await come_true(lambda: "boris" in called)
