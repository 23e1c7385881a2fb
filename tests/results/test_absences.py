"""The swarm keeps the classes of a member that is away, or says that it cannot."""

import asyncio
from types import SimpleNamespace

import numpy as np
import pytest

from p2pfl.build.event_feed import EventFeed
from p2pfl.config import DeviceConfig, NodeConfig
from p2pfl.events import MayHaveForgotten
from p2pfl.learning.numpy_learner import MLP, NumpyLearner
from p2pfl.learning.task import Task, build_learner
from p2pfl.node.peers.rpc import Rpc
from p2pfl.node.status import describe
from p2pfl.ports import Teacher
from p2pfl.results import absences
from p2pfl.sim.world import World

Y = np.arange(600) % 3
X = (2.5 * np.eye(3)[Y] + np.random.default_rng(0).normal(size=(600, 3))).astype(np.float32)
OWNER = np.where(Y == 2, 2, np.arange(600) % 2)
MODEL = MLP(3, 3)


class OwnLoss(MLP):
    pass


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
        recorder=SimpleNamespace(record=lambda *_: None, on_down=lambda _: None),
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


@pytest.mark.slow
def test_a_paused_member_is_away_until_it_is_given_up(monkeypatch):
    monkeypatch.setattr(absences, "GIVEN_UP_S", 3)

    async def story(world, a, b, c, d):
        c.node.throttle.is_held = True
        await asyncio.sleep(2)
        assert kept(a) == [2]
        await asyncio.sleep(3)
        assert kept(a) == []

    play(story)


@pytest.mark.slow
def test_those_who_stay_learn_on_if_most_rows_of_all_classes_leave():
    async def story(world, a, b, c, d):
        await world.stop(c)
        await asyncio.sleep(2)
        for host in a, b:
            host.node.learner.use((X[:30], (Y[:30] + 1) % 3))
        await asyncio.sleep(10)
        assert (kept(a), recall(a)) == ([], pytest.approx(0, abs=0.1))

    play(story, owner=np.minimum(np.arange(600) // 30, 2))


@pytest.mark.slow
def test_the_next_run_keeps_nothing_of_a_member_that_has_withdrawn():
    async def story(world, a, b, c, d):
        await world.stop(c)
        await asyncio.sleep(1)
        assert kept(a) == [2]
        for host in a, b:
            host.node.keeper.shared.on_run(2)
        assert not (await a.node.keeper.before_checkpoint()).members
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


@pytest.mark.slow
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


@pytest.mark.slow
def test_a_common_rest_is_no_absence(monkeypatch):
    monkeypatch.setattr(absences, "_STALLED_S", 3)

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


@pytest.mark.slow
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


@pytest.mark.slow
@pytest.mark.parametrize(
    ("keys", "told", "classes"),
    [
        ({}, {"classes", "time"}, [2]),
        ({"train": {"weighting": "equal"}}, {"time"}, [2]),
        ({"study": "0" * 32}, set(), [2]),
        ({"fault_model": "byzantine"}, set(), []),
        ({"train": {"momentum": 0}}, {"time"}, []),
    ],
)
def test_classes_travel_only_where_statistics_may(monkeypatch, keys, told, classes):
    seen, on_message = set(), Rpc.on_message

    def listen(rpc, packet, addresses):
        seen.update(packet.extensions)
        on_message(rpc, packet, addresses)

    async def story(world, a, b, c, d):
        await world.stop(c)
        await asyncio.sleep(1)
        return kept(a)

    monkeypatch.setattr(Rpc, "on_message", listen)
    assert play(story, **keys) == classes
    assert seen & {"classes", "time"} == told


def test_a_private_or_withholding_device_tells_nothing():
    assert not NodeConfig(privacy={"epsilon": 1}).tells_of_absences
    assert not DeviceConfig(task="rows.csv", table={"share_stats": False}).tells_of_absences


@pytest.mark.slow
def test_while_all_are_present_the_training_is_bit_identical():
    async def story(world, a, b, c, d):
        return a.node.state.x.tobytes()

    assert play(story) == play(story, OwnLoss(3, 3))


@pytest.mark.parametrize("kind", ["numpy", "torch", "dataset"])
def test_a_step_follows_the_teacher_in_the_kept_classes_alone(kind):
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
    learner.layout.views(earlier)["bias"][:] = np.log([0.005, 0.395, 0.6])
    learner.keep_classes(Teacher(earlier, np.array([False, False, True])))
    update = learner.step(zero, 1, None)
    moved = learner.layout.views(update.delta / update.learning_rate)
    errors = np.array([[0.7, 0, 0.3], [0, 0.4, 0.6]])[y] - 1 / 3  # class 0 is new to the teacher
    weight = moved["weight"] if isinstance(learner, NumpyLearner) else moved["weight"].T
    assert weight == pytest.approx(x.T @ errors / 8, abs=1e-5)
    learner.keep_classes(None)
    assert learner.step(zero, 1, None).delta == pytest.approx(plain.delta, abs=1e-6)
