"""The swarm keeps the classes of a member that is away, or says that it cannot."""

import asyncio
from types import SimpleNamespace

import msgpack
import numpy as np
import pytest

from p2pfl.build.event_feed import EventFeed
from p2pfl.cli.inspect import format_status
from p2pfl.config import DeviceConfig, NodeConfig
from p2pfl.core.wire.messages import Revocation
from p2pfl.events import MayHaveForgotten
from p2pfl.learning.numpy_learner import MLP, NumpyLearner
from p2pfl.learning.task import Task, build_learner
from p2pfl.node.config_checks import overruled, unused_by
from p2pfl.node.members import record as members
from p2pfl.node.peers.rpc import Rpc
from p2pfl.node.status import describe
from p2pfl.ports import Teacher
from p2pfl.sim.world import World

Y = np.arange(600) % 3
X = (2.5 * np.eye(3)[Y] + np.random.default_rng(0).normal(size=(600, 3))).astype(np.float32)
OWNER = np.where(Y == 2, 2, np.arange(600) % 2)
MODEL = MLP(3, 3)


class OwnLoss(MLP):
    def gradient(self, *arguments, **options):
        return super().gradient(*arguments, **options)


def learner_of(model, train):
    task = Task(name="blobs", model=model, train_data=lambda: train, test_data=lambda: train)
    return build_learner(task, swarm="blobs", seed=0)


def play(story, model=MODEL, owner=OWNER, **keys):
    """Let three nodes train, of which only c has class 2; then play a story with all four hosts."""

    def learner(place, _):
        mine = place % 3 == owner
        return learner_of(lambda: model, (X[mine], Y[mine]))

    train = {"cycle_min_s": 0.3, "steps_max": 10, **keys.pop("train", {})}
    world = World(
        seed=1,
        names="abcd",
        config=NodeConfig(train=train, **keys),
        learner=learner,
        step_s=[0.01] * 4,
        recorder=SimpleNamespace(
            record=lambda *_: None, on_down=lambda _: None, on_resume=lambda _: None
        ),
    )

    async def script():
        for host in world.hosts[:3]:
            world.start(host)
        await asyncio.sleep(5)
        return await story(world, *world.hosts)

    found = world.play(script)
    assert not world.deaths
    return found


def recall(host):
    views = MODEL.layout.views(host.node.keeper.present())
    return (MODEL.outputs(views, X[Y == 2]).argmax(1) == 2).mean()


def kept(host):
    teacher = host.node.learner._teacher
    return [] if teacher is None else np.flatnonzero(teacher.classes).tolist()


def test_a_class_is_kept_through_restarts_and_by_a_newcomer_until_its_member_returns():
    async def story(world, a, b, c, d):
        before = recall(a)
        world.kill(c)
        await asyncio.sleep(6)
        for host in a, b:
            await world.stop(host)
        for host in a, b, d:
            world.start(host)
        await asyncio.sleep(8)
        assert kept(a) == kept(d) == [2]
        assert min(recall(a), recall(d)) > before - 0.05 > 0.8
        assert describe(a.node)["may_have_forgotten"] == []
        world.start(c)
        await asyncio.sleep(3)
        assert kept(a) == kept(d) == []

    play(story)


@pytest.mark.extended
def test_a_paused_member_is_away_until_it_is_given_up(monkeypatch):
    monkeypatch.setattr(members, "GIVEN_UP_S", 3)

    async def story(world, a, b, c, d):
        c.node.throttle.is_held = True
        await asyncio.sleep(2)
        assert kept(a) == [2]
        await asyncio.sleep(3)
        assert kept(a) == []

    play(story)


@pytest.mark.extended
def test_those_who_stay_learn_on_if_most_rows_of_all_classes_leave():
    async def story(world, a, b, c, d):
        await world.stop(c)
        await asyncio.sleep(2)
        for host in a, b:
            host.node.learner.use((X[:30], (Y[:30] + 1) % 3))
        await asyncio.sleep(10)
        assert (kept(a), recall(a)) == ([], pytest.approx(0, abs=0.1))

    play(story, owner=np.minimum(np.arange(600) // 30, 2))


@pytest.mark.extended
def test_the_next_run_keeps_nothing_of_a_member_that_has_withdrawn():
    async def story(world, a, b, c, d):
        await world.stop(c)
        await asyncio.sleep(1)
        assert kept(a) == [2]
        for host in a, b:
            host.node.member_record.on_run(2)
        await a.node.checkpointer.save()
        assert "c" not in [one.name for one in a.disk.load().provenance.node_state.members]
        await asyncio.sleep(2)
        assert kept(a) == []

    play(story)


@pytest.mark.slow
def test_a_device_that_has_lost_its_state_returns_under_its_name():
    async def story(world, a, b, c, d):
        await world.stop(c)
        await asyncio.sleep(1)
        assert kept(a) == [2]
        d.name = "c"
        world.start(d)
        await asyncio.sleep(3)
        assert d.node.config.name == "c"
        assert kept(a) == []

    play(story, train={"weighting": "equal"})


@pytest.mark.extended
@pytest.mark.parametrize("is_same_device", [True, False])
def test_only_a_namesake_with_the_same_classes_ends_the_keeping_and_the_wait(is_same_device):
    async def story(world, a, b, c, d):
        assert a.node.sealer.sealing.ask_for_seal()
        await asyncio.sleep(3)
        await world.stop(c)
        if is_same_device:
            world.wipe(c)
        d.name = "c"
        world.start(c if is_same_device else d)
        await asyncio.sleep(3)
        for one in describe(a.node)["kept_classes"]:
            assert f"`p2pfl retire {one['node'][:8]}`" in one["text"]
        return kept(a), list(a.node.sealer.sealing.roster.missing.values())

    assert play(story, seal=True) == (([], []) if is_same_device else ([2], ["c"]))


@pytest.mark.extended
def test_a_pause_ends_even_if_its_member_no_longer_states_anything(monkeypatch):
    async def story(world, a, b, c, d):
        c.node.throttle.is_held = True
        await asyncio.sleep(2)
        assert kept(a) == [2]
        await world.stop(c)
        monkeypatch.setattr(NodeConfig, "shares_stats", False)
        world.start(c)
        await asyncio.sleep(3)
        assert kept(a) == []

    play(story)


@pytest.mark.extended
def test_a_common_rest_is_no_absence(monkeypatch):
    monkeypatch.setattr(members, "STALLED_S", 3)

    async def story(world, a, b, c, d):
        for host in c, b, a:
            host.node.throttle._may_train.clear()
            await asyncio.sleep(1)
        await asyncio.sleep(6)
        a.node.throttle._may_train.set()
        steps = a.node.state.own_steps
        while a.node.state.own_steps == steps:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        assert kept(a) == []
        await asyncio.sleep(5)
        assert kept(a) == [2]

    play(story, train={"weighting": "equal"})


@pytest.mark.extended
def test_without_a_cure_the_status_and_an_event_name_the_member_once_new_data_are_served():
    async def story(world, a, b, c, d):
        feed, before = EventFeed(a.node), recall(a)
        events = feed.subscribe(1000)
        await world.stop(c)
        await asyncio.sleep(10)
        assert describe(a.node)["may_have_forgotten"] == []
        a.node.keeper.on_new_data()
        await asyncio.sleep(1)
        assert recall(a) < before - 0.1
        assert describe(a.node)["may_have_forgotten"] == ["c"]
        assert "forgotten absent members: c" in describe(a.node)["warnings"][-1]
        world.start(c)
        await asyncio.sleep(2)
        feed.end("", None)
        return [one.names async for one in events if isinstance(one, MayHaveForgotten)]

    assert play(story, OwnLoss(3, 3)) == [("c",), ()]


@pytest.mark.ci_cases("keys1-told1-classes1")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("keys", "told", "classes"),
    [
        ({}, {"classes", "time", "away"}, [2]),
        ({"train": {"keep_classes": False}}, {"time", "away"}, []),
        ({"train": {"weighting": "equal"}}, {"time", "away"}, [2]),
        ({"study": "0" * 32}, set(), [2]),
        ({"fault_model": "byzantine"}, set(), []),
        ({"train": {"momentum": 0}}, {"time", "away"}, []),
    ],
)
def test_classes_travel_only_where_statistics_may(monkeypatch, keys, told, classes):
    seen, on_message = set(), Rpc.on_message

    def listen(rpc, packet, addresses):
        seen.update(packet.extensions)
        if "away" in packet.extensions and "classes" not in told:
            assert not any(one[-1] for one in msgpack.unpackb(packet.extensions["away"])[1])
        on_message(rpc, packet, addresses)

    async def story(world, a, b, c, d):
        await world.stop(c)
        await asyncio.sleep(1)
        return kept(a)

    monkeypatch.setattr(Rpc, "on_message", listen)
    assert play(story, **keys) == classes
    assert seen & {"classes", "time", "away", "teacher"} == told


def test_a_private_or_withholding_device_tells_nothing():
    assert not NodeConfig(privacy={"epsilon": 1}).tells_of_absences
    assert not DeviceConfig(task="rows.csv", table={"share_stats": False}).tells_of_absences


@pytest.mark.extended
def test_while_all_are_present_the_training_is_bit_identical():
    async def story(world, a, b, c, d):
        return a.node.state.x.tobytes()

    assert play(story) == play(story, OwnLoss(3, 3))


@pytest.mark.parametrize("kind", ["numpy", "torch", "dataset"])
def test_a_step_follows_the_teacher_in_the_kept_classes_for_a_quarter_at_most(kind):
    train = x, y = X[OWNER == 0][:8], Y[OWNER == 0][:8]
    model = MODEL
    if kind != "numpy":
        torch = pytest.importorskip("torch")
        model = torch.nn.Linear(3, 3)
    if kind == "dataset":
        train = torch.utils.data.TensorDataset(*map(torch.tensor, train))
    learner, zero = learner_of(lambda: model, train), np.zeros(12, np.float32)
    plain = learner.step(zero, 1, None)
    assert learner.class_rows.tolist() == [4, 4, 0]
    earlier = zero.copy()
    learner.layout.views(earlier)["bias"][:] = np.log([0.1, 0.7, 0.2])
    learner.keep_classes(Teacher(earlier, np.array([False, True, True])))
    update = learner.step(zero, 1, None)
    moved = learner.layout.views(update.delta / update.learning_rate)
    errors = np.array([[0.75, 0.25 * 0.7 / 0.9, 0.25 * 0.2 / 0.9], [0, 0.8, 0.2]])[y] - 1 / 3
    weight = moved["weight"] if isinstance(learner, NumpyLearner) else moved["weight"].T
    assert weight == pytest.approx(x.T @ errors / 8, abs=1e-5)
    learner.keep_classes(None)
    assert learner.step(zero, 1, None).delta == pytest.approx(plain.delta, abs=1e-6)


@pytest.mark.parametrize("kind", ["numpy", "torch"])
def test_a_teacher_does_not_outvote_a_single_row_of_which_it_is_sure(kind):
    model = MODEL if kind == "numpy" else pytest.importorskip("torch").nn.Linear(3, 3)
    x = np.eye(3, dtype=np.float32)[[2, 0, 0, 0, 1, 1, 1, 1]]
    learner, zero = learner_of(lambda: model, (x, np.arange(8) // 4)), np.zeros(12, np.float32)
    earlier = zero.copy()
    learner.layout.views(earlier)["weight"][:] = 50 * np.eye(3)
    learner.keep_classes(Teacher(earlier, np.array([False, False, True])))
    update = learner.step(zero, 1, None)
    moved = learner.layout.views(update.delta / update.learning_rate)["weight"]
    assert 8 * moved[2, 2] + 1 / 3 == pytest.approx(0.49, abs=1e-5)


def test_the_operator_sees_whose_classes_are_kept_until_the_member_is_denied(caplog):
    async def story(world, a, b, c, d):
        await world.stop(c)
        await asyncio.sleep(2)
        status = describe(a.node)
        (told,) = status["kept_classes"]
        assert (told["name"], told["classes"], status["result"]["model"]) == ("c", [2], "mean")
        assert told["since"].startswith("2023-11-14T22:13:2")
        assert told["text"] in format_status(status)
        assert caplog.messages.count(told["text"]) == 2  # once at a, and once at b
        for denied, served in (told["node"], "mean"), (b.node.id, "latest"):
            a.node.trust.deny(Revocation(denied, 0, b""))
            await asyncio.sleep(2)
            status = describe(a.node)
            assert kept(a) == status["kept_classes"] == status["may_have_forgotten"] == []
            assert status["result"]["model"] == served

    play(story)


def test_a_member_without_a_class_of_its_own_is_named_once_the_served_model_trains_on():
    async def story(world, a, b, c, d):
        assert describe(a.node)["may_have_forgotten"] == []
        await world.stop(c)
        await asyncio.sleep(3)
        assert a.node.result().name == "mean"
        assert (kept(a), describe(a.node)["may_have_forgotten"]) == ([], ["c"])
        assert "keeps the classes" in a.node.result().reason
        assert "keeps the classes of absent members" in " ".join(describe(a.node)["warnings"])

    play(story, owner=np.arange(600) // 200)


def test_the_key_is_not_ignored_in_silence():
    asked, own_loss = {"keep_classes": True}, learner_of(lambda: OwnLoss(3, 3), (X, Y))
    assert NodeConfig(train=asked | {"momentum": 0}).may_keep_classes
    assert not list(unused_by(own_loss, NodeConfig()))
    for (warning,) in (
        unused_by(own_loss, NodeConfig(train=asked)),
        overruled(NodeConfig(train=asked, fault_model="byzantine")),
        overruled(DeviceConfig(task="digits", train=asked, kept_models_bytes=0)),
    ):
        assert warning.startswith("train.keep_classes does nothing")


@pytest.mark.slow
def test_a_member_is_named_if_one_of_those_who_stay_does_not_keep_its_classes(monkeypatch):
    async def story(world, a, b, c, d):
        await world.stop(c)
        a.node.keeper.on_new_data()
        await asyncio.sleep(2)
        assert (kept(a), describe(a.node)["may_have_forgotten"]) == ([2], [])
        monkeypatch.setattr(NodeConfig, "may_keep_classes", False)  # from the next start on
        world.start(d)
        await asyncio.sleep(3)
        assert (kept(a), describe(a.node)["may_have_forgotten"]) == ([2], ["c"])

    play(story)


@pytest.mark.extended
def test_a_newcomer_names_an_absent_member_although_nobody_keeps_classes():
    async def story(world, a, b, c, d):
        await world.stop(c)
        world.start(d)
        await asyncio.sleep(4)
        return describe(d.node)["may_have_forgotten"]

    assert play(story, OwnLoss(3, 3)) == ["c"]
