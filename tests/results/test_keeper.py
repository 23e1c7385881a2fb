"""A swarm that seals nothing has a result too: nodes in virtual time, models on a real disk."""

import asyncio
import json
from dataclasses import replace
from functools import cache
from types import SimpleNamespace

import numpy as np
import pytest
from safetensors import safe_open

from p2pfl.core.membership.peer_table import Peer
from p2pfl.core.results.listing import model_id
from p2pfl.dashboard.metrics import Metrics
from p2pfl.dashboard.state import DashboardState
from p2pfl.errors import ConfigError
from p2pfl.learning.task import find_task, prepare
from p2pfl.node.status import describe, gossiped_fields
from p2pfl.node.training.kept_models import KeptModels
from p2pfl.storage.checkpoint_file import Checkpoints
from p2pfl.storage.export import export
from p2pfl.storage.kept_models import ModelDirectory, choose_model, list_models
from p2pfl.storage.restore import restore
from p2pfl.testing import Swarm
from tests.node.swarm import NAMES, Quadratic, targets, virtual
from tests.node.test_schedule import Decayed
from tests.tiers import extended_case

PACE = {"cycle_min_s": 0.25, "evaluate_every_s": 1.0}


@cache
def digits():
    return prepare(find_task("digits-numpy"), "default", None)


def learner(classes=range(10), *, shift=0, own_test=False):
    def of_classes(data):
        rows = np.isin(data[1], classes)
        return data[0][rows], data[1][rows]

    parts = replace(digits(), test=of_classes(digits().test)) if own_test else digits()
    x, y = of_classes(parts.train)
    forgetful = parts.learner((x, (y + shift) % 10), 0)
    forgetful.class_rows = None  # as with an own loss, so that only a kept model saves a class
    return forgetful


def start(swarm, folder, name, model, incarnation=1, **options):
    directory = folder / name
    directory.mkdir(exist_ok=True)
    store = Checkpoints(
        directory, model.layout, swarm="default", node=name, incarnation=incarnation
    )
    models = KeptModels(ModelDirectory(directory, store), None, asyncio.get_running_loop().time)
    options = {"train": PACE, "seal": False, "incarnation": incarnation} | options
    return swarm.start(name, model, store=store, models=models, saved=store.load(), **options)


def accuracy(directory, choice=None):
    return learner().evaluate(choose_model(directory, choice).saved.weights).accuracy


@pytest.mark.extended
@pytest.mark.parametrize("own_test", [extended_case(False), True])
@virtual
async def test_nodes_that_end_one_after_another_all_keep_the_swarms_model(
    swarm, tmp_path, own_test
):
    classes = {"a1": range(3), "b2": range(3, 6), "c3": range(6, 10)}
    forgetful = PACE | {"momentum": 0.9, "drift_correction": False}
    for name, own in classes.items():
        start(swarm, tmp_path, name, learner(own, own_test=own_test), train=forgetful)
    await asyncio.sleep(20)
    for name in classes:
        await swarm.stop(name)
        await asyncio.sleep(15)
    together = accuracy(tmp_path / "a1")
    assert together > 0.9
    for name in ("b2", "c3"):
        assert accuracy(tmp_path / name, "latest") < together - 0.03
        assert accuracy(tmp_path / name) > together - 0.02
    export(tmp_path / "c3", tmp_path / "out.safetensors")
    with safe_open(tmp_path / "out.safetensors", "np") as file:
        about = file.metadata()
    assert about["chosen_as"] == "shared"
    assert sorted(json.loads(about["contributors"]).values()) == list(classes)
    assert json.loads(about["score"])["is_exact"]


@virtual
async def test_the_result_stays_the_mean_if_a_peer_leaves_after_the_last_update(swarm, tmp_path):
    start(swarm, tmp_path, "a1", learner(range(5))).learner.evaluation_steps = None
    start(swarm, tmp_path, "b2", learner(range(5, 10)))
    await asyncio.sleep(4)
    for name in ("b2", "a1"):
        swarm.nodes[name].trainer._wait_s = lambda: 60.0  # as when a loop has ended
        await asyncio.sleep(0.6)
    keeper = swarm.nodes["a1"].keeper
    assert keeper.choose().name == "mean"
    together = keeper.choose().weights.copy()
    await swarm.stop("b2")
    await asyncio.sleep(2)
    assert keeper.choose().weights == pytest.approx(together, abs=0.05)


@pytest.mark.extended
@virtual(latency_s=0.15)
async def test_the_shared_model_follows_rare_exchanges_between_short_cycles(swarm, tmp_path):
    """Most scans of the members then fall on a cycle that has mixed nothing."""
    pace = {"cycle_min_s": 0.0, "evaluate_every_s": 100.0}
    nodes = [
        start(swarm, tmp_path, name, Quadratic(target), train=pace)
        for name, target in zip(NAMES, targets(4), strict=False)
    ]
    copies = set()
    for _ in range(60):
        await asyncio.sleep(0.05)
        copies |= {(node.id, model.age) for node in nodes if (model := node.keeper.shared.model)}
    assert len(copies) >= 3 * len(nodes)


@virtual
async def test_a_last_update_that_a_leaving_peer_did_not_mix_is_not_the_result(swarm, tmp_path):
    start(swarm, tmp_path, "a1", learner(range(5)))
    start(swarm, tmp_path, "b2", learner(range(5, 10)))
    await asyncio.sleep(8)
    staying, leaving = swarm.nodes["a1"], swarm.nodes["b2"]
    leaving.trainer._wait_s = lambda: 60.0
    leaving.trainer.after_cycle = lambda callers: None
    await asyncio.sleep(0.2)
    leaving.responder.is_leaving = True  # as while it writes its last checkpoint
    await asyncio.sleep(0.1)
    staying.trainer._wait_s = lambda: 60.0
    await asyncio.sleep(0.6)
    await swarm.stop("b2")
    await asyncio.sleep(2)
    assert staying.result().name == "shared"


@pytest.mark.extended
@virtual
async def test_the_shared_model_outlives_a_restart_without_the_others(swarm, tmp_path):
    start(swarm, tmp_path, "a1", learner(range(5)))
    start(swarm, tmp_path, "b2", learner(range(5, 10)))
    await asyncio.sleep(15)
    await swarm.stop("a1")
    await swarm.stop("b2")
    together = accuracy(tmp_path / "a1")
    for incarnation in (2, 3):
        start(swarm, tmp_path, "a1", learner(range(5)), incarnation)
        await asyncio.sleep(15)
        await swarm.stop("a1")
    assert accuracy(tmp_path / "a1", "latest") < together - 0.03
    assert accuracy(tmp_path / "a1") == together


@pytest.mark.extended
@virtual
async def test_a_member_that_stops_training_but_stays_is_not_forgotten(swarm, tmp_path):
    start(swarm, tmp_path, "a1", learner(range(5)))
    start(swarm, tmp_path, "b2", other := learner(range(5, 10)))
    await asyncio.sleep(15)
    swarm.nodes["b2"].trainer._wait_s = lambda: 60.0  # as when its budget is spent
    together = other.evaluate(swarm.nodes["b2"].state.x).accuracy
    await asyncio.sleep(30)
    await swarm.stop_all()
    for name in ("a1", "b2"):
        assert accuracy(tmp_path / name, "latest") < together - 0.03
        assert accuracy(tmp_path / name) > together - 0.02


@pytest.mark.extended
@virtual
async def test_a_restart_beside_a_member_that_has_stopped_training_keeps_the_shared_model(
    swarm, tmp_path
):
    start(swarm, tmp_path, "a1", learner(range(5)))
    start(swarm, tmp_path, "b2", learner(range(5, 10)))
    await asyncio.sleep(6)
    swarm.nodes["b2"].trainer._wait_s = lambda: 60.0
    await asyncio.sleep(4)
    await swarm.stop("a1")
    together = choose_model(tmp_path / "a1", None).saved.age
    start(swarm, tmp_path, "a1", learner(range(5)), 2)
    await asyncio.sleep(4)
    assert swarm.nodes["a1"].state.mixes
    await swarm.stop("a1")
    assert choose_model(tmp_path / "a1", None).saved.age == together


@pytest.mark.slow
@pytest.mark.parametrize(("own_test", "alone_s"), [(False, 8), (True, 40)])
@virtual
async def test_a_visitor_does_not_cost_the_training_after_it(swarm, tmp_path, own_test, alone_s):
    slow = {"train": PACE | {"steps_max": 2}}
    start(swarm, tmp_path, "a1", learner(range(9), own_test=own_test), **slow)
    start(swarm, tmp_path, "b2", learner(), **slow)
    await asyncio.sleep(1.5)
    await swarm.stop("b2")
    await asyncio.sleep(alone_s)
    await swarm.stop("a1")
    assert accuracy(tmp_path / "a1") > accuracy(tmp_path / "a1", "shared") + 0.1


@pytest.mark.extended
@virtual
async def test_a_spoilt_swarm_warns_and_continues_from_a_kept_model(swarm, tmp_path, caplog):
    first = start(swarm, tmp_path, "a1", learner())
    second = start(swarm, tmp_path, "b2", learner())
    await asyncio.sleep(25)
    assert not caplog.records
    for name in ("c3", "d4"):
        swarm.start(name, learner(shift=1), train=PACE)
    await asyncio.sleep(20)
    (warning,) = describe(first)["warnings"]
    assert "accuracy has fallen from 0.9" in warning
    assert "'c3' (000000c3) joined" in warning
    assert "b2" not in warning
    assert warning in caplog.text
    assert swarm.details("a1", "score-fell") == [warning]
    page = DashboardState(swarm.memories["a1"])
    page.status = lambda: describe(first)
    assert b"\np2pfl_score_fell 1.0" in Metrics(page).text()

    second.trainer._wait_s = lambda: 60.0  # so that only the restored model can mend it
    await asyncio.sleep(1)
    for name in ("a1", "c3", "d4"):
        await swarm.stop(name)
    await asyncio.sleep(1)
    assert learner().evaluate(second.state.x).accuracy < 0.8
    _, replaced = restore(tmp_path / "a1", "best")
    assert accuracy(tmp_path / "a1", model_id(replaced)) < 0.8
    start(swarm, tmp_path, "a1", learner(), 2).trainer._wait_s = lambda: 60.0
    await asyncio.sleep(10)
    assert learner().evaluate(second.state.x).accuracy == accuracy(tmp_path / "a1", "best") > 0.93


@pytest.mark.extended
@virtual
async def test_a_node_at_chance_says_so(swarm, tmp_path):
    node = start(swarm, tmp_path, "a1", learner(shift=1))
    await asyncio.sleep(30)
    assert describe(node)["at_chance"] == 1
    assert "guessing gives 0.1" in swarm.details("a1", "at-chance")[0]


@pytest.mark.extended
@virtual
async def test_what_private_test_data_say_stays_on_the_device(swarm, tmp_path, caplog, monkeypatch):
    monkeypatch.setattr("p2pfl.config.NodeConfig.hides_test_results", True)
    node = start(swarm, tmp_path, "a1", learner(shift=1))
    await asyncio.sleep(30)
    assert "guessing gives" in caplog.text
    assert (describe(node)["at_chance"], describe(node)["warnings"]) == (0, [])
    assert not swarm.details("a1", "at-chance")
    await swarm.stop("a1")
    assert list_models(tmp_path / "a1").best.provenance.score.accuracy is not None
    export(tmp_path / "a1", tmp_path / "out.safetensors", model="best")
    assert b"accuracy" not in (tmp_path / "out.safetensors").read_bytes()
    for choice in ("best", list_models(tmp_path / "a1").best.id):
        with pytest.raises(ConfigError, match="picked by this node's private test data"):
            restore(tmp_path / "a1", choice)


@pytest.mark.extended
@virtual
async def test_kept_models_respect_the_disks_wear_and_still_save_the_shared_one(swarm, tmp_path):
    rare = {"checkpoint_bytes_per_day": 1.0, "checkpoint_every_s": 0.5}
    for name in ("a1", "b2"):
        start(swarm, tmp_path, name, learner(), **rare)
    seen = set()
    for _ in range(40):
        await asyncio.sleep(0.25)
        seen |= {model.id for model in list_models(tmp_path / "a1").models}
    assert 0 < len(seen) <= 7
    age = swarm.nodes["a1"].state.age
    await swarm.stop("b2")
    await asyncio.sleep(2)
    assert list_models(tmp_path / "a1").shared.provenance.age > 0.9 * age


def loop_of(classes):
    loop = learner(classes)
    step = loop.step
    loop.is_loop, loop.evaluation_steps = True, None
    loop.cues = None  # a loop with cues waits for the end of its cycle itself
    loop.step = lambda weights, steps, drift: step(weights, 25, drift)
    return loop


@pytest.mark.ci_cases("6.5-0")
@pytest.mark.slow
@pytest.mark.parametrize("ending", [0, 1])
@pytest.mark.parametrize("lag_s", [0.5, 4, 6.5])
@virtual
async def test_loops_with_long_cycles_both_end_with_all_classes(swarm, tmp_path, ending, lag_s):
    """Each update pulls both models to one side's classes, so no moment's model is that good."""
    train = {"cycle_min_s": 8.0}
    nodes = [start(swarm, tmp_path, "a1", loop_of(range(5)), train=train)]
    await asyncio.sleep(lag_s)
    nodes.append(start(swarm, tmp_path, "b2", loop_of(range(5, 10)), train=train))
    await asyncio.sleep(32.3 - (0 if ending else lag_s))
    nodes[ending].trainer._wait_s = lambda: 1000.0
    nodes[ending].trainer.after_cycle = lambda callers: None
    await asyncio.sleep(0.7 + (8 - lag_s if ending else lag_s))  # for the peer's next update
    await swarm.stop(NAMES[ending])
    await asyncio.sleep(16)
    await swarm.stop_all()
    for name in NAMES[:2]:
        assert accuracy(tmp_path / name) > 0.83 > accuracy(tmp_path / name, "latest")


@virtual
async def test_the_mean_is_shown_and_exported_and_survives_a_restart(swarm, tmp_path):
    node = start(swarm, tmp_path, "a1", learner(range(5)))
    start(swarm, tmp_path, "b2", learner(range(5, 10)))
    await asyncio.sleep(5)
    assert describe(node)["accuracy"] > describe(node)["own_accuracy"] + 0.05
    await swarm.stop("a1")
    mean = node.state.swarm_model()
    for name in (None, "mean", "shared"):
        assert (choose_model(tmp_path / "a1", name).saved.weights == mean).all()
    own = choose_model(tmp_path / "a1", "latest").saved
    assert (own.weights == node.state.x).all()
    assert own.provenance.score is None
    assert (start(swarm, tmp_path, "a1", learner(range(5)), 2).state.swarm_model() == mean).all()


@pytest.mark.slow
@virtual
async def test_a_node_that_is_left_alone_shows_the_accuracy_of_what_it_exports(swarm, tmp_path):
    node = start(swarm, tmp_path, "a1", learner(range(5)))
    start(swarm, tmp_path, "b2", learner(range(5, 10)))
    await asyncio.sleep(4)
    await swarm.stop("b2")
    await asyncio.sleep(6)
    await swarm.stop("a1")
    assert describe(node)["accuracy"] == accuracy(tmp_path / "a1") == node.result().score.accuracy
    assert describe(node)["scored_model"] == describe(node)["result"]["model"] == "shared"
    told = gossiped_fields(node)
    assert (told["serves"], told["test_loss"]) == ("shared", node.result().score.loss)
    assert node.progress.evaluation.age == node.result().age < node.state.age
    assert describe(node)["own_accuracy"] < describe(node)["accuracy"] - 0.05


@pytest.mark.extended
@virtual
async def test_where_members_come_and_go_only_a_goodbye_stops_the_mean(swarm, tmp_path):
    nodes = [
        start(swarm, tmp_path, name, Quadratic(x))
        for name, x in zip(NAMES, targets(6), strict=True)
    ]

    async def default_while_away(*places):
        for place, node in enumerate(nodes):
            node.transport.is_unplugged = node.transport.is_asleep = place in places
        await asyncio.sleep(6)
        return nodes[0].result().name

    assert await default_while_away() == "mean"
    assert await default_while_away(3, 4, 5) == "shared"
    await default_while_away(5)
    assert await default_while_away(5) == "mean"
    age_at_goodbye = nodes[0].state.age
    await swarm.stop("b2")
    assert await default_while_away(5) == "shared"
    assert 0.95 * age_at_goodbye <= nodes[0].keeper.shared.model.age < 1.1 * age_at_goodbye


@pytest.mark.extended
@pytest.mark.parametrize(("members", "waited_s"), [(3, 12), (6, 6)])
@virtual
async def test_a_member_is_waited_for_until_it_has_done_under_a_twentieth_of_the_training(
    swarm, tmp_path, members, waited_s
):
    for name, x in zip(NAMES, targets(members), strict=False):
        start(swarm, tmp_path, name, Quadratic(x)).learner.evaluation_steps = None
    await asyncio.sleep(2)
    await swarm.stop("b2")
    await asyncio.sleep(0.7 * waited_s - 2)
    assert swarm.nodes["a1"].result().name == "shared"
    await asyncio.sleep(0.7 * waited_s)
    assert swarm.nodes["a1"].result().name == "mean"
    await swarm.stop("a1")
    assert list_models(tmp_path / "a1").default == "mean"


@virtual
async def test_checkpoints_name_their_contributors_though_no_models_are_kept(swarm, tmp_path):
    def start_keeping_none(name, incarnation=1):
        model = Quadratic(np.ones(10, np.float32))
        (tmp_path / name).mkdir(exist_ok=True)
        store = Checkpoints(tmp_path / name, model.layout, swarm="", node=name, incarnation=1)
        models = KeptModels(
            ModelDirectory(tmp_path / name, store), 0, asyncio.get_running_loop().time
        )
        options = {"store": store, "models": models, "incarnation": incarnation}
        swarm.start(name, model, saved=store.load(), **options)
        return store

    store = start_keeping_none("a1")
    start_keeping_none("b2")
    await asyncio.sleep(10)
    await swarm.stop_all()
    together = store.load().provenance
    assert sorted(together.contributors.values()) == ["a1", "b2"]
    assert together.steps_apart == 0
    start_keeping_none("a1", incarnation=2)
    await asyncio.sleep(5)
    await swarm.stop_all()
    alone = store.load().provenance
    assert alone.steps_apart == alone.age - together.age > 0
    assert not (tmp_path / "a1/models").exists()


@virtual
async def test_a_large_swarm_is_not_scanned_in_every_cycle(swarm, tmp_path):
    fast = {"cycle_min_s": 0.05}
    node = start(swarm, tmp_path, "a1", Quadratic(np.ones(4, np.float32)), train=fast)
    members = [Peer(f"{at:08x}", f"n{at}", 1, is_member=True) for at in range(500)]
    scans = []
    node.roll_call._peers = SimpleNamespace(peers=lambda: scans.append(1) or members)
    await asyncio.sleep(4)
    assert node.progress.cycles > 60
    assert 8 <= len(scans) <= 24


@pytest.mark.slow
@virtual
async def test_the_shared_model_has_all_parts_of_a_members_last_update(swarm, tmp_path):
    gossip = {"codec": "float32", "part": 0.1, "exchanges_per_cycle": 1}
    options = {"train": {"cycle_min_s": 20, "momentum": 0}, "gossip": gossip}
    ones = np.ones(1 << 14, np.float32)
    node, _ = (
        start(swarm, tmp_path, name, Quadratic(target, 1.0), **options)
        for name, target in (("a1", ones), ("b2", 3 * ones))
    )
    await asyncio.sleep(41)
    assert node.keeper.shared.model.weights.mean() < 1.5
    for _ in range(20):
        await asyncio.sleep(0.6)
        node.trainer.after_cycle(frozenset())
    assert node.keeper.shared.model.weights.mean() > 1.7


@pytest.mark.extended
def test_a_simulation_scores_and_returns_the_model_that_nodes_hand_out(monkeypatch):
    monkeypatch.setattr("p2pfl.absence.absences.ABSENT_SHARE", 1.0)  # so that own models forget
    nodes = Swarm("digits-numpy", 2, partition="classes:5")
    nodes.run(4)
    together = nodes.accuracy
    nodes.kill("n2")
    nodes.run(12)
    assert nodes.accuracy > together - 0.02 > nodes.trace.latest_accuracy + 0.05
    weights = np.concatenate([array.ravel() for array in nodes.models["n1"].values()])
    assert learner().evaluate(weights).accuracy == pytest.approx(nodes.accuracy)


async def until_bens_rate_is_zero(swarm, folder, **options):
    """Their common optimum is 0; return both nodes, and the age at that moment."""
    sites = {"a1": Decayed(1.0, 0.01), "b2": Decayed(-1.0, 0.01)}
    for site in sites.values():
        site.evaluation_steps = None  # or their scores would guard the result
    options["train"] = {"cycle_min_s": 0.1}
    nodes = [start(swarm, folder, *site, **options) for site in sites.items()]
    await asyncio.sleep(8)
    sites["b2"].learning_rate = 0.0
    return nodes, nodes[0].state.age


@pytest.mark.extended
@virtual
async def test_a_member_whose_rate_is_zero_counts_as_gone_until_it_rises(swarm, tmp_path, caplog):
    nodes, age = await until_bens_rate_is_zero(swarm, tmp_path)
    await asyncio.sleep(12)
    for node in nodes:
        assert node.result().age == pytest.approx(age, rel=0.1)
        assert abs(node.result().weights[0]) < 0.1 < 0.5 < node.state.x[0]
    assert [caplog.text.count(f"rate of {who} has fallen") for who in ("b2", "this node")] == [1, 1]
    nodes[1].learner.learning_rate = 0.01
    await asyncio.sleep(5)
    assert [node.result().name for node in nodes] == ["mean", "mean"]


@pytest.mark.slow
@virtual
async def test_a_run_does_not_seal_a_model_that_has_forgotten_such_a_member(swarm, tmp_path):
    stop = {"members": 2, "minutes": 0.33}
    nodes, age = await until_bens_rate_is_zero(swarm, tmp_path, seal=True, stop=stop)
    await asyncio.sleep(30)
    for node in nodes:
        result = node.result()
        assert result.provenance.sealed.seal.is_complete
        assert result.age == pytest.approx(age, rel=0.1)
        assert abs(result.weights[0]) < 0.1 < 0.5 < node.state.x[0]


@pytest.mark.extended
@virtual
async def test_a_site_that_never_had_a_rate_does_not_hold_the_seal_at_the_start(swarm, tmp_path):
    sites = {"a1": Decayed(1.0, 0.01), "b2": Decayed(-1.0, 0.0)}
    sites["b2"].schedule.peak = 0.0
    stop = {"members": 2, "minutes": 0.2}
    nodes = [start(swarm, tmp_path, *site, seal=True, stop=stop) for site in sites.items()]
    await asyncio.sleep(20)
    for node in nodes:
        assert node.result().provenance.sealed.is_final
        assert node.keeper.shared.model is None
        assert node.result().age > node.state.age / 2  # a run need not end with its last seal
