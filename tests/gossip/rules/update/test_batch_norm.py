"""What counts as a flow for the offsets of BatchNorm, and what a task's layers do with them."""

from types import SimpleNamespace

import numpy as np
import pytest

from p2pfl.config import NodeConfig
from p2pfl.core.update.norm_control import correction_by
from p2pfl.core.weights import Cause
from p2pfl.gossip.rules.update.batch_norm import LEAK, PLAIN_CYCLES
from p2pfl.gossip.rules.update.rule import choose_rule
from p2pfl.learning.task import Task, build_learner
from p2pfl.node.config_checks import unused_by
from p2pfl.ports import Checkpoint, Teacher
from p2pfl.testing import Swarm
from tests.core.world import gossip_state, run_all

torch = pytest.importorskip("torch")
nn = torch.nn

X = np.float32([[-3, 1], [3, 5]] * 16)
Y = np.arange(len(X)) % 2


def model():
    return nn.Sequential(nn.BatchNorm1d(2), nn.Linear(2, 3))


def node_of(saved=None, **task):
    """Return a learner, and a state whose last four values are the running statistics."""
    data = {"train_data": lambda: (X, Y), "test_data": lambda: (X, Y), "batch_size": len(X)}
    learner = build_learner(Task(name="t", **{"model": model, **data, **task}), swarm="s", seed=0)
    state = gossip_state(x := learner.initial())
    checkpoint = Checkpoint(x, None, None, 0, 0, 0, learner=saved or {})
    state.rule = choose_rule(NodeConfig(), learner, checkpoint)
    return learner, state


def with_offsets(flow=(1, 2, 0, 0), **task):
    learner, state = node_of(**task)
    for _ in range(PLAIN_CYCLES + 1):
        state.drift()
        assert learner.norm_control.plan.offsets is None
        state.x[-1] += 0.001
    state.x[-1] -= 0.001
    state.x[-4:] += flow
    state.drift()
    return learner, state


def offsets(state):
    state.drift()
    return state.rule.batch_norm.offsets.ravel()


def test_an_update_is_no_flow_and_only_a_flow_leaks_its_values():
    _, state = with_offsets()
    run_all(state.apply(np.full_like(state.x, 0.3), 1, 1.0, state.lineage))
    assert offsets(state) == pytest.approx([1, 2, 0, 0], abs=1e-6)
    state.x[-4] += 0.5
    assert offsets(state) == pytest.approx([1.5 - LEAK, 2, 0, 0], abs=1e-6)


@pytest.mark.parametrize(("block", "expected"), [(1, 0.5), (256, 0)])
def test_a_compressed_flow_does_not_count_beside_a_far_larger_one(block, expected):
    learner, state = with_offsets((0, 0, 0, 0.001))
    learner.step(state.x, 1, None)
    learner.step(state.x, 1, None)
    offsets(state)
    state.rule.batch_norm.on_flow(block)
    state.x[-4:-2] += 100, 0.5
    assert offsets(state)[1] == pytest.approx(expected, abs=0.01)


@pytest.mark.parametrize("cause", Cause)
def test_a_replaced_model_is_no_flow_and_only_a_catch_up_keeps_the_offsets(cause):
    _, state = with_offsets()
    state.weights.replace(state.x + 7, 500, cause)
    state.x[-2] += 0.25
    kept = [1, 2] if cause is Cause.CATCH_UP else [0, 0]
    assert offsets(state) == pytest.approx([*kept, 0.25, 0], abs=1e-6)


def test_a_checkpoint_keeps_the_correction_even_without_room():
    learner, state = with_offsets()
    for _ in range(2):
        learner.step(state.x, 1, None)
        state.drift()
    again, resumed = node_of(state.rule.saved(has_room=False, is_last=False)["learner"])
    resumed.drift()
    expected = learner.step(state.x, 1, None).delta
    assert again.step(state.x, 1, None).delta[-4:] == pytest.approx(expected[-4:], abs=1e-5)


def test_a_statistic_that_is_local_has_no_offset():
    _, state = with_offsets((0, 0, 1, 2), shared=lambda name: "running_mean" not in name)
    assert offsets(state) == pytest.approx([0, 0, 1, 2], abs=1e-6)


def test_the_teacher_is_corrected_as_the_student_is_and_its_batches_are_not_measured():
    seen = []

    def noting():
        layers = nn.Linear(2, 2), *model()
        layers[1].register_forward_hook(lambda _, __, output: seen.append(output.mean(0).detach()))
        return nn.Sequential(*layers)

    def train(*, teacher_factor):
        learner, state = with_offsets(model=noting, learning_rate=1e-9)
        weights = state.x.copy()
        weights[:4] *= teacher_factor
        learner.keep_classes(Teacher(weights, np.array([False, False, True])))
        for _ in range(4):
            update = learner.step(state.x, 1, None)
            state.drift()
        return update.delta[-4:]

    assert train(teacher_factor=1) == pytest.approx(train(teacher_factor=50), abs=1e-5)
    of_teacher, of_student = seen[-2:]
    assert of_student.abs().min() > 0.3
    assert of_teacher.tolist() == pytest.approx(of_student.tolist(), abs=1e-4)


def test_a_key_that_cannot_freeze_all_shared_buffers_says_that_it_corrects():
    def with_buffer():
        (layers := model()).register_buffer("level", torch.zeros(1))
        return layers

    learner, _ = node_of(model=with_buffer, buffers="average")
    config = NodeConfig(train={"freeze_batchnorm": True})
    assert not choose_rule(config, learner, Checkpoint(X, None, None, 0, 0, 0)).batch_norm.freezes
    assert "BatchNorm is corrected instead" in next(unused_by(learner, config))


@pytest.mark.parametrize("own", [1e-3, 3, np.nan, np.inf])
@pytest.mark.parametrize("offset", [0, -1e6, 1e6])
def test_no_offset_gives_a_correction_that_is_not_finite(own, offset):
    found = correction_by(np.full((2, 1), offset, np.float32), np.float32([own]))
    assert np.isfinite(found).all()
    assert 0 < found[1] <= 4


@pytest.mark.extended
@pytest.mark.parametrize(("train", "deviation"), [({}, 5), ({"freeze_batchnorm": True}, 3)])
def test_a_task_serves_the_statistics_of_all_even_of_a_column_that_is_constant_at_each_site(
    train, deviation
):
    site = np.arange(64) // 32
    x = np.stack([8 * site + 6 * (np.arange(64) % 2) - 3, 2 * site - 1], 1).astype(np.float32)
    data = {"train_data": (x, site), "test_data": (x, site), "owners": site, "batch_size": 32}
    task = SimpleNamespace(model=model, **data)
    nodes = Swarm(task, 2, partition="owners", compute={"step_s": 0.05}, node={"train": train})
    nodes.run(14)  # the correction begins after 5 s, and the served mean follows it slowly
    served = nodes.models["n1"]
    assert served["0.running_mean"] == pytest.approx([4, 0], abs=0.5)
    assert served["0.running_var"][0] ** 0.5 == pytest.approx(deviation, rel=0.1)
    if not train:
        assert served["0.running_var"][1] == pytest.approx(1, rel=0.15)


@pytest.mark.ci_cases("int8")
@pytest.mark.slow
@pytest.mark.parametrize("codec", ["near", "int8"])
def test_the_codecs_error_in_large_statistics_does_not_shift_the_next_layer(codec):
    """The members' data are alike, so the second layer's batches should stay centred."""
    means = []

    def two_layers():
        first, second = (nn.BatchNorm1d(32, affine=False) for _ in range(2))
        second.register_forward_hook(lambda _, __, output: means.append(output.mean(0).detach()))
        return nn.Sequential(first, second, nn.Linear(32, 2))

    x = np.random.default_rng(0).normal(5000, 1000, (512, 32)).astype(np.float32)
    rows = x, np.arange(len(x)) % 2
    task = SimpleNamespace(model=two_layers, train_data=rows, test_data=rows, batch_size=32)
    nodes = Swarm(task, 2, compute={"step_s": 0.1}, node={"gossip": {"codec": codec}})
    nodes.run(10)
    assert 0 < torch.stack(means[-60:]).square().mean(1).sqrt().median() < 0.05
