"""The fixture `live_swarm`, and what real nodes do under its faults."""

import asyncio
import math

import pytest

from p2pfl.core.exchange import staleness_rules
from p2pfl.errors import ConfigError, TaskError
from p2pfl.events import Exchanged, PeerLeft
from p2pfl.storage.checkpoint_file import newest
from tests.build.test_service import Failing, X, points
from tests.integration.nodes import PATIENCE_S

TASK = "digits-numpy"
QUICK = {"membership": {"suspicion_max_mult": 1}}
WHOLE = {"n1": 2, "n2": 2, "n3": 2}


async def test_a_killed_node_saves_nothing_and_a_stopped_one_resumes(live_swarm):
    async with live_swarm(TASK, nodes=2, checkpoint_every_s=1e6, **QUICK) as nodes:
        await nodes.until(lambda: nodes.events("n1", Exchanged) and nodes["n2"].status()["age"])
        old = nodes["n2"]
        await nodes.kill("n2")
        assert newest(nodes.folder / "n2") is None
        await nodes.until(lambda: nodes.peers == {"n1": 0} and nodes.events("n1", PeerLeft))
        assert not nodes.events("n1", PeerLeft)[-1].is_graceful
        await nodes.heal()
        await nodes.until(lambda: nodes.peers == {"n1": 1, "n2": 1})
        assert nodes["n2"].id == old.id
        cycles = await nodes.until(lambda: nodes["n2"].status()["cycles"])
        assert (await nodes.restart("n2")).status()["cycles"] >= cycles


async def test_nothing_crosses_a_partition_until_it_is_healed(live_swarm):
    def exchanges(name):
        return len(nodes.events(name, Exchanged))

    async with live_swarm(TASK, **QUICK) as nodes:
        await nodes.until(lambda: nodes.peers == WHOLE)
        await nodes.cut("n3")
        await nodes.until(lambda: nodes.peers == {"n1": 1, "n2": 1, "n3": 0})
        inside, across = exchanges("n1"), exchanges("n3")
        await nodes.until(lambda: exchanges("n1") > inside + 5)
        assert exchanges("n3") == across
        await nodes.heal()
        await nodes.until(lambda: nodes.peers == WHOLE and exchanges("n3") > across)


async def test_a_missed_deadline_shows_what_each_node_saw(live_swarm):
    with pytest.raises(AssertionError, match="still false after 0 s") as caught:
        async with live_swarm(TASK, nodes=2) as nodes:
            await nodes.until(lambda: nodes.events("n1", Exchanged))
            await nodes.kill("n2")
            await nodes.until(lambda: False, timeout=0)
    (report,) = caught.value.__notes__
    for text in ("exchanges: {'n2': ", "PeerJoined(peer=Peer(name='n2'", "n2: down", "killed"):
        assert text in report
    assert not list(nodes)


async def test_a_swarm_ends_at_the_very_moment_at_which_a_wait_for_events_runs_out(live_swarm):
    """For one turn of the event loop, a timeout makes its task look as if it were cancelled."""
    async with asyncio.timeout(PATIENCE_S), live_swarm(TASK, nodes=1) as nodes:
        while not nodes._runs["n1"].cancelling():  # noqa: ASYNC110 (no turn may be missed)
            await asyncio.sleep(0)
    assert not list(nodes)
    assert newest(nodes.folder / "n1") is not None


async def test_a_node_that_fails_ends_the_test_at_once(live_swarm):
    with pytest.raises(TaskError, match=r"sensor is gone\n.* node broken"):
        async with live_swarm(points(), nodes=1) as nodes:
            await nodes.start("broken", task=points(model=Failing(2, 4, 2)))
            await nodes.until(lambda: False)


async def test_a_staleness_rule_that_fails_stops_the_node(live_swarm, monkeypatch):
    monkeypatch.setitem(staleness_rules.RULES, "own", lambda lag: 2)
    with pytest.raises((ConfigError, ExceptionGroup)) as caught:  # a group if both fail at once
        async with live_swarm(TASK, nodes=2, gossip={"staleness_rule": "own"}) as nodes:
            await nodes.until(lambda: False)
    assert "returned 2" in repr(caught.value)


async def test_a_missing_score_ends_no_wait(live_swarm):
    scores = iter([math.nan, 0.5])
    async with live_swarm(TASK, nodes=0) as nodes:
        assert await nodes.until(lambda: next(scores)) == 0.5


async def test_mistakes_in_a_test_are_named_and_harm_no_node(live_swarm):
    async with live_swarm(TASK, nodes=1) as nodes:
        for call, message in [
            (nodes.kill("n1", "n7"), "n7"),
            (nodes.cut(), "expected names"),
            (nodes.start("n1"), "is running"),
            (nodes.start("n2-n3"), "takes one name"),
            (nodes.start("n2", state_dir="mine"), "sets state_dir itself"),
            (nodes.start("n2", cod_ec="int8"), "unknown key"),
            (nodes.until(True), "needs a function"),
            (nodes.until(lambda: (node.peers for node in nodes)), "always true"),
        ]:
            with pytest.raises(ConfigError, match=message):
                await call
        assert nodes.peers == {"n1": 0}


async def test_real_nodes_take_the_names_of_simulated_ones(live_swarm):
    async with live_swarm(TASK, nodes=3, topology=[(0, 1), (1, 2)], step_s=0.05) as nodes:
        second = nodes["n2"].id
        assert nodes["n02"] is nodes["1"] is nodes["n2"]
        await nodes.stop("n02")
        assert (await nodes.start("n02")).id == second
        await nodes.kill("n02-n03")
        assert list(nodes.peers) == ["n1"]
        for call, message in [(nodes.restart("all"), "one node"), (nodes.cut("n2-n4"), "within")]:
            with pytest.raises(ConfigError, match=message):
                await call
        await nodes.stop("all")
        assert not list(nodes)


async def test_a_planned_fault_is_refused_since_heal_could_not_end_it(live_swarm):
    with pytest.raises(ConfigError, match="faults"):
        async with live_swarm(TASK, faults={"events": [{"at": 1, "partition": [["n2"]]}]}):
            pass


async def test_nodes_on_a_table_keep_their_score_when_they_have_finished(live_swarm, tmp_path):
    table = tmp_path / "signs.csv"
    rows = [f"{x:.2f},{y:.2f},{x > 0}" for x, y in X]
    table.write_text("\n".join(["x,y,sign", *rows]))
    async with live_swarm(table, nodes=2, label="sign", target_accuracy=0.8) as nodes:
        await nodes.until(lambda: not list(nodes))
        assert nodes.accuracy >= 0.8


async def test_a_private_node_spends_no_budget_of_the_user(live_swarm, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    async with live_swarm("digits-linear", nodes=1, epsilon=3) as nodes:
        assert list(nodes.folder.glob("*/*.ledger"))
    assert not list(tmp_path.iterdir())


async def test_a_hub_that_is_paused_by_its_name_falls_silent_and_comes_back(live_swarm):
    star = [("gateway", "cam"), ("gateway", "door")]
    quick = {"probe_interval_s": 0.2, "probe_timeout_s": 0.15}
    async with live_swarm(
        "digits-numpy", nodes=3, topology=star, membership=quick, step_s=0.02
    ) as nodes:
        hub = nodes["gateway"]
        assert hub is nodes["n3"]
        await nodes.until(lambda: nodes.peers == {"n1": 2, "n2": 2, "n3": 2})
        await nodes.pause("gateway")
        cycles = hub.status()["cycles"]
        await nodes.until(lambda: nodes.peers["cam"] == 1)
        assert hub.status()["cycles"] <= cycles + 1
        await nodes.heal()
        await nodes.until(lambda: nodes.peers["cam"] == 2 and hub.status()["cycles"] > cycles + 1)


async def test_a_named_node_gets_the_rows_of_its_owner(live_swarm):
    task = points(owners=["Amsterdam"] * 50 + ["Rome"] * (len(X) - 50))
    topology = [("Rome", "Amsterdam")]
    async with live_swarm(task, nodes=2, partition="owners", topology=topology) as nodes:
        assert nodes["Amsterdam"].node.learner.samples == 50
