"""`--no-share-stats` with a task, as the node's peer sees it."""

import pytest

from p2pfl.absence.absences import Absences
from p2pfl.build.options import task_config
from p2pfl.errors import ConfigError
from tests.build import test_service
from tests.build.test_arriving_data import until
from tests.build.test_service import points

start = test_service.start
WITHHOLDING = {"table": {"share_stats": False}}


@pytest.mark.extended
async def test_a_task_withholds_its_classes_until_it_is_told_to_share(start, monkeypatch, tmp_path):
    heard, on_packet = [], Absences.on_packet

    def overhear(self, packet):
        heard.append((packet.sender, "classes" in packet.extensions))
        on_packet(self, packet)

    async def tells(boris, **options):
        heard.clear()
        async with start(peers=[boris.address], **options) as anna:
            await until(lambda: anna.status()["own_steps"] and (boris.id, True) in heard)
            before = len(heard)
            await until(lambda: [sender for sender, _ in heard[before:]].count(anna.id) > 10)
            return (anna.id, True) in heard

    monkeypatch.setattr(Absences, "on_packet", overhear)
    async with start("boris") as boris:
        assert not await tells(boris, **WITHHOLDING)
        assert not task_config(tmp_path / "anna").shares_stats
        assert not await tells(boris)
        assert await tells(boris, table={"share_stats": True})


async def test_a_task_that_needs_to_publish_statistics_is_refused(start):
    with pytest.raises(ConfigError, match="swarm_scaling publishes statistics, which --no-share"):
        async with start(task=points(swarm_scaling=True), **WITHHOLDING):
            pass


@pytest.mark.parametrize(
    "text",
    [
        '{"format": 1, "swa',
        '{"format": 2}',
        '{"format": 1, "tablg": {"share_stats": false}}',
        '{"format": 1, "table": {"share_staus": false}}',
    ],
)
async def test_a_task_whose_options_are_damaged_withholds_and_says_why(
    start, tmp_path, caplog, text
):
    (tmp_path / "anna").mkdir()
    (tmp_path / "anna" / "task.json").write_text(text)
    async with start() as anna:
        assert not anna.node.config.shares_stats
    assert "task.json is damaged or cannot be read, so the last start may have" in caplog.text
    assert not task_config(tmp_path / "anna").shares_stats


async def test_a_task_that_always_publishes_statistics_starts_with_damaged_options(start, tmp_path):
    (tmp_path / "anna").mkdir()
    (tmp_path / "anna" / "task.json").write_text("{")
    async with start(task=points(swarm_scaling=True)) as anna:
        assert anna.node.config.shares_stats
