"""What an operator has decided holds at a loop, whichever weights its program starts from."""

import re

import numpy as np
import pytest

from p2pfl.errors import ConfigError, StateError
from p2pfl.fleet.member_commands import deny
from p2pfl.fleet.restore_command import restore
from p2pfl.sim.threads import wait
from p2pfl.sim.world import EPOCH_S
from p2pfl.storage.kept_models import list_models
from p2pfl.storage.restore import restore as restore_stopped
from tests.loop.epochs import add_host
from tests.loop.programs import join, meet, virtually
from tests.sim.state_dirs import as_state_dir

FIRST = np.linspace(1, 2, 5, dtype=np.float32)


def train(swarms, weights, steps, rate=0.01):
    """Return the first loop's weights, after all have taken these steps in turn."""
    each = [weights] * len(swarms)
    for _ in range(steps):
        each = [swarm.mix(own + rate) for swarm, own in zip(swarms, each, strict=True)]
    return each[0]


def node_of(loops, name):
    return loops.host(name).node


def deny_b(loops):
    """Leave `a` stopped, with a denial; return its last weights."""
    with loops.join("a", FIRST) as a, loops.join("b", FIRST) as b:
        meet(a)
        weights = train([a, b], FIRST, 50)
        wait(lambda: deny(node_of(loops, "a"), "b", is_study=False))
    return weights


STARTS = {
    "loaded weights": lambda weights: (weights + 0.5, {}),
    "new weights": lambda _: (FIRST, {"resume": False}),
    "other shapes": lambda _: (FIRST[:3], {"resume": False}),
}


@pytest.mark.parametrize("start", STARTS)
@virtually
def test_a_denial_outlasts_two_starts_with(loops, start):
    weights, options = STARTS[start](deny_b(loops))
    for _ in range(2):
        with loops.join("a", weights, **options) as a:
            assert list(node_of(loops, "a").member_record.denied()) == [loops.host("b").disk.node]
            train([a], weights, 5)


@pytest.mark.slow
def test_a_state_directory_has_its_denials_as_soon_as_its_model_is_set_aside(tmp_path):
    local = {"bind": "127.0.0.1", "mdns": False, "state_dir": tmp_path}
    with join(FIRST, **local) as swarm:
        swarm._session.thread.node.decisions.denying.decide("ab" * 16, "b", is_lifted=False)
    with join(FIRST[:3], resume=False, **local):
        saved = list_models(tmp_path).latest.provenance
    assert [one.name for one in saved.node_state.denials] == ["b"]


def restore_at_stopped(loops, choice):
    disk = loops.host("a").disk
    with as_state_dir(disk, "loop", EPOCH_S + 100) as path:
        restore_stopped(path, choice)


@pytest.mark.extended
@virtually
def test_rounds_keep_a_denial_and_go_on_from_a_restored_model(loops):
    torch = pytest.importorskip("torch")

    def first_bias(own):
        model = torch.nn.Linear(2, 1)
        torch.nn.init.constant_(model.bias, own)
        optimizer = torch.optim.SGD(model.parameters(), 0)
        with loops.join("a", model, optimizer, members=1, steps=5) as a:
            assert list(node_of(loops, "a").member_record.denied()) == [loops.host("b").disk.node]
            first = model.bias.item()
            for _ in range(5):
                model(torch.ones(2)).backward()
                optimizer.step()
                a.step()
        return first

    deny_b(loops)
    assert first_bias(1) == 1
    restore_at_stopped(loops, "latest")
    assert first_bias(2) == 1
    assert first_bias(3) == 3


def spoil(loops):
    """Have `a` keep a good model and spoil it; return both weights, and the good one's id."""
    with loops.join("a", FIRST) as a:
        good = train([a], FIRST, 50)
    with loops.join("a", good + 0.01) as a:
        spoilt = train([a], good, 50, rate=0.1)
    kept = min(loops.host("a").disk.models.values(), key=lambda one: one.saved.provenance.at)
    return kept.saved.weights, spoilt, kept.id


@virtually
def test_a_restore_does_not_keep_a_new_model_from_beginning_anew(loops):
    restore_at_stopped(loops, spoil(loops)[2])
    with loops.join("a", 0 * FIRST, resume=False):
        assert not node_of(loops, "a").state.x.any()


@pytest.mark.parametrize("options", [{}, {"resume": False}], ids=str)
@virtually
def test_the_first_start_after_a_restore_goes_on_from_that_model(loops, caplog, options):
    good, spoilt, choice = spoil(loops)
    restore_at_stopped(loops, choice)
    if options:
        with pytest.raises(StateError, match="resume=True for one start"):
            loops.join("a", spoilt, **options)
    with loops.join("a", spoilt, resume=True if options else None):
        np.testing.assert_array_equal(node_of(loops, "a").state.x, good)
    assert "goes on from the model of `p2pfl restore`" in caplog.text
    with loops.join("a", good + 1, resume=False):
        np.testing.assert_array_equal(node_of(loops, "a").state.x, good + 1)
    assert not re.search(r"age \d{9}", caplog.text)


@virtually
def test_a_file_from_before_a_live_restore_does_not_undo_it(loops):
    good, spoilt, choice = spoil(loops)
    with loops.join("a", spoilt) as a:
        older = train([a], spoilt, 5)
        wait(lambda: restore(node_of(loops, "a"), choice, is_study=False))
    with pytest.raises(StateError, match="resume=True"):
        loops.join("a", older)
    with loops.join("a", older, resume=True):
        np.testing.assert_allclose(node_of(loops, "a").state.x, good, atol=0.1)


@pytest.mark.extended
@pytest.mark.parametrize("was_restored", [False, True])
@virtually
def test_loops_behind_a_relay_begin_anew_as_the_refusal_advises(loops, caplog, was_restored):
    loops.host("a"), loops.host("b")
    start_relay = add_host(loops)

    async def relay():
        start_relay()

    wait(relay)
    with loops.join("b", FIRST) as b:
        with loops.join("a", FIRST) as a:
            weights = train([a, b], FIRST, 300, rate=0.1)
            if was_restored:
                wait(lambda: restore(node_of(loops, "a"), "latest", is_study=False))
                train([a, b], weights, 100, rate=0)
            with pytest.raises(ConfigError, match="resume=False, age=") as refusal:
                wait(lambda: restore(node_of(loops, "a"), "initial", is_study=False))
        assert node_of(loops, "host").state.x.min() > 10
        age = int(re.search(r"age=(\d+)", str(refusal.value))[1])
        assert age < 10**6
        with loops.join("a", FIRST, resume=False, age=age) as a:
            ours, theirs = FIRST, b.sync()
            for _ in range(500):
                ours, theirs = a.mix(ours), b.mix(theirs)
            for name in ("a", "b", "host"):
                np.testing.assert_allclose(node_of(loops, name).state.x, FIRST, atol=0.1)
    assert "that this program joined with" not in caplog.text
