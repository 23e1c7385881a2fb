"""Bandwidth that is shared: exact times, by hand."""

from __future__ import annotations

import asyncio
from functools import partial

import pytest

from p2pfl.sim.bandwidth import Bandwidth
from p2pfl.sim.loop import HostContext, VirtualLoop, run

Lines = tuple[tuple[str, float | None], ...]


def arrivals(*transfers: tuple[float, int, Lines]) -> list[float]:
    """When each of (begins at, bytes, lines) has passed, in seconds."""

    async def main() -> list[float]:
        loop, links = asyncio.get_running_loop(), Bandwidth()
        found = [float("nan")] * len(transfers)

        def ended(number: int) -> None:
            found[number] = loop.time()

        for number, (at, nbytes, lines) in enumerate(transfers):
            loop.call_at(at, links.begin, nbytes, lines, partial(ended, number))
        await asyncio.sleep(1e6)
        assert not any(line.routes for line in links._lines.values())
        return found

    return run(main())


UP: Lines = (("up a", 1000.0), ("down b", None))


def test_a_lone_transfer_takes_its_size_over_the_rate() -> None:
    assert arrivals((0.0, 1000, UP)) == [1.0]
    assert arrivals((2.5, 250, UP)) == [2.75]


@pytest.mark.parametrize("count", [3, 10])
def test_n_on_one_line_take_n_times_as_long(count: int) -> None:
    found = arrivals(*[(0.0, 1000, UP)] * count)
    assert found == pytest.approx([float(count)] * count, abs=1e-8)


def test_a_later_transfer_shares_only_from_its_start() -> None:
    # a alone to 0.5 s: 500 left; then halves: a ends at 1.5, b has 500 left then and is alone
    assert arrivals((0.0, 1000, UP), (0.5, 1000, UP)) == [1.5, 2.0]


def test_the_slower_of_both_ends_decides() -> None:
    slow_down: Lines = (("up a", 1000.0), ("down b", 100.0))
    slow_up: Lines = (("up a", 100.0), ("down b", 1000.0))
    assert arrivals((0.0, 100, slow_down)) == [1.0]
    assert arrivals((0.0, 100, slow_up)) == [1.0]


def test_transfers_with_different_bottlenecks_share_only_what_they_share() -> None:
    # both leave by a (1000/s, 500 each); the first is held up at b (100/s), the second is not
    found = arrivals(
        (0.0, 100, (("up a", 1000.0), ("down b", 100.0))),
        (0.0, 500, (("up a", 1000.0), ("down c", None))),
    )
    assert found == [1.0, 1.0]


def test_a_transfer_does_not_wait_for_another_host_that_is_frozen() -> None:
    """The timers of a shared line belong to no host."""

    async def main() -> None:
        loop = asyncio.get_running_loop()
        assert isinstance(loop, VirtualLoop)
        links, a, ended = Bandwidth(), HostContext("a"), []

        def begin(name: str) -> None:
            links.begin(1000, (("up", 100.0),), lambda: ended.append((name, loop.time())))

        begin("b")
        loop.call_later(1, begin, "a", context=a.variables)
        loop.call_later(2, loop.pause, a)
        await asyncio.sleep(100)
        loop.resume(a)
        assert [name for name, _ in ended] == ["b", "a"]
        assert ended[0][1] == pytest.approx(19, abs=0.01)

    run(main())
