"""What the members of a run begin with, and what they say if they cannot begin."""

from functools import partial

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, Subset, TensorDataset

from p2pfl.errors import PartialResultError, RunError
from p2pfl.sim.threads import sleep
from tests.loop.epochs import add_host
from tests.loop.programs import join


def network(seed=0):
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(4, 8), nn.Linear(8, 2))


def begin(name, model, folders=None, wait_for=2, **options):
    """Return the bias with which the run begins, or why it does not."""
    data = TensorDataset(torch.zeros(4))
    data.classes = folders
    try:
        with join(model, name=name, **{"wait_minutes": 0.1} | options) as swarm:
            swarm.epochs(1, DataLoader(Subset(data, [0, 1])), wait_for=wait_for)
            first = model[1].bias.tolist()
    except PartialResultError:  # it has taken no step
        return first
    except RunError as error:
        return str(error)


@pytest.mark.slow
@pytest.mark.parametrize("holder", "abc")
def test_loaded_weights_win_over_new_ones(loops, caplog, holder):
    models = {name: network() for name in "abc"}
    nn.init.uniform_(models[holder][1].bias, 1, 2)
    loaded = models[holder][1].bias.tolist()
    programs = {name: partial(begin, name, models[name], wait_for=3) for name in models}
    assert loops.together(**programs) == [pytest.approx(loaded, abs=1e-6)] * 3
    assert caplog.text.count("which look more trained") == 2


def test_a_choice_by_chance_is_told(loops, caplog):
    models = {"a": network(0), "b": network(1)}
    of_a = models["a"][1].bias.tolist()
    first, _ = loops.together(**{name: partial(begin, name, models[name]) for name in models})
    winner = "a" if first == pytest.approx(of_a, abs=1e-6) else "b"
    assert caplog.text.count(f"has taken those from {winner}; if it had loaded its own") == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    "options", [{}, {"classes": ["ill", "well"]}, {"shared": lambda name: name.startswith("0.")}]
)
def test_a_loaders_classes_are_compared_unless_they_may_differ(loops, options):
    a = partial(begin, "a", network(), ["cat", "dog"], **options)
    b = partial(begin, "b", network(), ["cat", "fox"], **options)
    first, _ = loops.together(a=a, b=b)
    assert ("yours 'cat, dog', theirs 'cat, fox'" in first) == (not options)
    assert isinstance(first, list) == bool(options)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("ours", "theirs", "is_refused"),
    [
        ([0, 1, 2], torch.tensor([1, 2]), False),
        (["cat", "dog", "fox"], ["cat", "dog"], False),
        (["cat", "dog"], ["dog", "cat"], True),
        ([1, 2, 10], ["1", "10", "2"], True),
        (["0", "1", "2"], ["1", "2"], True),
    ],
)
def test_a_member_may_lack_classes_if_the_others_keep_their_numbers(
    loops, caplog, ours, theirs, is_refused
):
    a, b = partial(begin, "a", network(), ours), partial(begin, "b", network(), theirs)
    assert isinstance(loops.together(a=a, b=b)[0], str) == is_refused
    assert "other classes in the loader" in caplog.text


@pytest.mark.parametrize("has_host", [False, pytest.param(True, marks=pytest.mark.slow)])
@pytest.mark.parametrize("classes", [["cat", "dog"], ["dog", "cat"]])
def test_classes_are_compared_although_the_peers_met_before(loops, has_host, classes):
    def member(name, folders):
        data = TensorDataset(torch.zeros(4))
        data.classes = folders
        try:
            with join(np.zeros(5, np.float32), name=name, wait_minutes=0.2) as swarm:
                sleep(5.3)  # the script reads its data
                swarm.epochs(1, DataLoader(data), wait_for=2)
        except PartialResultError:  # it has taken no step
            return "begun"
        except RunError as error:
            return str(error)

    if has_host:
        loops.host("a"), loops.host("b")
        loops.world.loop.call_at(0.1, add_host(loops))
    ends = loops.together(a=partial(member, "a", ["cat", "dog"]), b=partial(member, "b", classes))
    if classes == ["cat", "dog"]:
        assert ends == ["begun", "begun"]
    else:
        assert "begun" not in ends
        # behind a host, only the member that it refuses hears of the other classes
        assert sum("other classes in the loader" in end for end in ends) == 2 - has_host


def test_a_random_buffer_that_differs_is_named_during_the_wait(loops, caplog):
    models = {"a": network(), "b": network()}
    for model in models.values():
        model.register_buffer("projection", torch.randn(8, 8))
    errors = loops.together(**{name: partial(begin, name, models[name]) for name in models})
    assert all("other values in 'projection'" in text for text in (errors[0], caplog.text))


@pytest.mark.extended
def test_a_member_that_finds_nobody_is_told_that_the_run_may_be_over(loops, caplog):
    loops.together(a=partial(begin, "a", network(), wait_minutes=2))
    assert caplog.text.count("If they have ended the run already") == 1
