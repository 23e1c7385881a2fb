"""The files of a state directory, on a device whose clock is wrong."""

import asyncio
import os
import time
from datetime import UTC, datetime
from types import SimpleNamespace

import pytest

from p2pfl.core.replication.documents import LIFETIME_S, DocumentStore
from p2pfl.storage import documents_file, state_files

TODAY, DAY = datetime(2028, 3, 10, tzinfo=UTC).timestamp(), 86_400
WRONG = [60, TODAY - 20 * DAY, TODAY + 900 * DAY]


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(wall=TODAY, time=lambda: clock.wall, monotonic=lambda: 0.0)
    monkeypatch.setattr(state_files, "time", clock)
    monkeypatch.setattr(documents_file, "time", clock)
    return clock


async def used_after(directory, clock, *dates):
    """Start at the first date, use 100 bytes at each, and stop."""
    clock.wall = dates[0]
    plan = state_files.load_plan(directory, "1GB/month")
    async with asyncio.TaskGroup() as tasks:
        keeping = tasks.create_task(state_files.keep_plan(directory, plan))
        await asyncio.sleep(0)
        for date in dates:
            clock.wall = date
            plan.charge(100)
        keeping.cancel()
    return plan.used


@pytest.mark.parametrize("wrong", WRONG)
async def test_a_data_plan_counts_on_when_the_clock_is_right_again(tmp_path, clock, wrong):
    await used_after(tmp_path, clock, TODAY)
    assert await used_after(tmp_path, clock, wrong, TODAY) == 300
    await used_after(tmp_path, clock, wrong)
    await used_after(tmp_path, clock, wrong)
    assert await used_after(tmp_path, clock, TODAY) == 600
    assert await used_after(tmp_path, clock, wrong, TODAY + 30 * DAY, TODAY + 60 * DAY) == 100


async def test_a_clock_that_stays_in_1970_renews_the_plan_only_after_a_month(tmp_path, clock):
    await used_after(tmp_path, clock, TODAY)
    assert await used_after(tmp_path, clock, 60, 30 * DAY) == 300
    assert await used_after(tmp_path, clock, 31 * DAY) == 100


@pytest.mark.parametrize(("saved", "loaded"), [(TODAY, 60), (60, TODAY), (TODAY, TODAY - 9 * DAY)])
def test_documents_of_unknown_age_are_renewed_or_expire_in_a_day(tmp_path, clock, saved, loaded):
    own, other = DocumentStore("own", 1), DocumentStore("other", 1)
    for store in (own, other):
        store.publish("note", b"text", 0)
    clock.wall = saved
    documents_file.save_documents(tmp_path, [*own, *other])
    clock.wall = loaded
    own.restore(documents_file.load_documents(tmp_path))
    own.tick(1)
    assert own.named("note")["own"].published_at == 1
    assert len(own) == 2
    own.tick(LIFETIME_S)
    assert list(own.named("note")) == ["own"]


@pytest.mark.parametrize("off_s", [-3600, 3600])
@pytest.mark.parametrize("is_answered", [True, False])
def test_a_request_waits_while_it_is_touched_at_any_file_time(tmp_path, clock, off_s, is_answered):
    request, seconds = tmp_path / "request", iter(range(0, 60, 3))

    def let_the_node_work():
        now = next(seconds)
        if now < 12:
            os.utime(request, (time.time() + off_s + now,) * 2)
        elif is_answered:
            request.unlink()
        return now

    clock.monotonic = let_the_node_work
    assert state_files.ask_node(request) == is_answered
    assert not request.exists()
