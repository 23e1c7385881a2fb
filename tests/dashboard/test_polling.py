"""What the dashboard takes from the status that it polls, and how often it polls."""

import asyncio
from contextlib import suppress
from itertools import pairwise

import pytest

from p2pfl.core.events import MemberChanged
from p2pfl.sim.loop import run
from tests.dashboard.builders import BORIS, CHLOE, FakeDashboard, member, status


def test_only_polls_that_stay_slow_lengthen_the_pause():
    dashboard = FakeDashboard()
    durations_s = [0.1, 0.001, 0.1, 0.1, 0.001]
    polled_at = []

    def poll():
        polled_at.append(asyncio.get_running_loop().time())
        dashboard.later(durations_s.pop(0))
        return dashboard.status

    async def main():
        with suppress(TimeoutError):
            async with asyncio.timeout(66):
                await dashboard.state.run()

    dashboard.state.status = poll
    run(main())
    assert [b - a for a, b in pairwise(polled_at)] == pytest.approx([5, 5, 5, 50])


def test_the_timeline_names_the_member_that_suspects_another():
    dashboard = FakeDashboard(status(member(BORIS), member(CHLOE, name="chloe\x1b")))
    dashboard.view()
    dashboard.record(MemberChanged(1.0, BORIS, "suspect", 2, f"suspected by {CHLOE}"))
    assert dashboard.later().timeline[-1] == ("suspect", BORIS, "chloe? suspects it")
