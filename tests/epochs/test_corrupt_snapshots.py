"""A member does not give its model up for one that must be corrupt."""

import asyncio

import numpy as np
import pytest

from p2pfl.epochs.rules.model.replica import CommonReplica
from tests.loop.epochs import Script, play
from tests.loop.programs import Loops
from tests.tiers import extended_case


@pytest.mark.extended
@pytest.mark.parametrize(
    ("value", "flaw"), [(np.nan, "is not finite"), extended_case(1e6, "times as large")]
)
def test_a_corrupt_snapshot_is_refused_and_its_giver_is_named(monkeypatch, caplog, value, flaw):
    loops, freezing = Loops(), CommonReplica.freezing
    a, b = (Script(name, 50, wait_for=2, options={"wait_minutes": 0.1}) for name in "ab")

    async def sleeps_past_the_log():
        await asyncio.sleep(2)
        giver = loops.host("a").node.current_run.member.gossip.replica

        def corrupting(replica, room):
            snapshot = yield from freezing(replica, room)
            if replica is giver and flaw not in caplog.text:
                snapshot.weights = np.full_like(room, value)
            return snapshot

        monkeypatch.setattr(CommonReplica, "freezing", corrupting)
        loops.world.pause(loops.host("b"))
        await asyncio.sleep(3)
        loops.world.resume(loops.host("b"))

    play(loops, a, b, meanwhile=sleeps_past_the_log)
    assert "the model of a " in caplog.text
    assert flaw in caplog.text
    for one in a, b:
        assert all(abs(weight) < 400 for weight in one.result)
    assert a.result == b.result or (a.end["is_partial"] and b.end["is_partial"])
