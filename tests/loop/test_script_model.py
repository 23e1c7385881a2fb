"""Each transition of a script's model, without a running node. Its own weight is 1 at first."""

from types import SimpleNamespace

import numpy as np
import pytest

from p2pfl.core.weights import Cause, Weights
from p2pfl.errors import ConfigError
from p2pfl.loop.background.arrays import ArrayWeights
from p2pfl.loop.background.learner import LoopLearner
from p2pfl.loop.script_model import script_model
from p2pfl.ports import MODEL


def vector(value):
    return np.float32([value])


def kept(value, *, has_mean=True):
    """A model to show, whose local value is 70."""
    provenance, local = SimpleNamespace(has_mean=has_mean), {MODEL + "local": np.array([70])}
    return SimpleNamespace(weights=vector(value), learner=local, provenance=provenance)


def owner_of(given, weights, node):
    node.learner = LoopLearner(weights, None, 0)
    node.learner.load(node.state)
    return script_model(given, node.learner, node)


def seen(model):
    held = model.held()
    values = held if isinstance(held, dict) else held.state_dict()
    return model.is_showing, values["w"].item(), values["local"].item()


@pytest.fixture
def node():
    state = SimpleNamespace(weights=Weights(vector(1)), age=1, mixes=0)
    return SimpleNamespace(state=state, scratch=lambda size: np.empty(size, np.uint8))


@pytest.fixture
def module(node):
    torch = pytest.importorskip("torch")
    from p2pfl.learning.pytorch.weights import ModuleWeights

    given = torch.nn.Module()
    given.w = torch.nn.Parameter(torch.ones(1))
    given.register_buffer("local", torch.tensor([10]))
    return owner_of(given, ModuleWeights(given), node)


@pytest.fixture
def arrays(node):
    given = {"w": vector(1), "local": np.array([10])}
    return owner_of(given, ArrayWeights(given, None, {}), node)


@pytest.fixture(params=["module", "arrays"])
def model(request):
    return request.getfixturevalue(request.param)


def show(model, value=7):
    return model.show(kept(value), model.copy_aside, is_earlier=False)


@pytest.mark.parametrize("is_earlier", [False, True])
@pytest.mark.parametrize("is_copied", [False, True])
def test_the_own_weights_come_back_from_their_copy_or_the_node(module, node, is_copied, is_earlier):
    set_aside = module.copy_aside if is_copied else None
    module.show(kept(7, has_mean=not is_earlier), set_aside, is_earlier=is_earlier)
    assert seen(module) == (True, 7, 70 if is_earlier else 10)
    node.state.weights.writable()[:] = 2
    module.put_back()
    assert seen(module) == (False, 1 if is_copied else 2, 10)
    module.held().w.data.fill_(3)
    module.put_back()
    assert seen(module) == (False, 3, 10)


def test_a_model_that_was_swapped_in_on_its_device_is_not_written_again(module):
    module.show(kept(7), lambda: module.copy_aside()._replace(is_swapped=True), is_earlier=False)
    assert seen(module) == (True, 1, 10)


def test_an_interrupted_show_is_put_back(module, node, monkeypatch):
    def interrupt(_):
        module.held().w.data.fill_(4)
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(node.learner.weights, "write", interrupt)
        with pytest.raises(KeyboardInterrupt):
            module.show(kept(7), is_earlier=False)
    module.put_back()
    assert seen(module) == (False, 1, 10)


@pytest.mark.parametrize("keeps_edits", [False, True])
def test_writes_to_shown_buffers_stay_and_those_to_parameters_only_if_asked(module, keeps_edits):
    given = show(module)
    module.keeps_edits = keeps_edits
    given.w.data += 2
    given.local += 1
    module.put_back()
    assert seen(module) == (False, 3 if keeps_edits else 1, 11)
    assert not module.keeps_edits


def test_edits_are_set_aside_from_the_nodes_weights_and_come_back_once(module, node):
    module.held().w.data += 0.5
    node.state.weights.writable()[:] = 2
    assert module.sync(node.learner.edits()).w == 2
    module.show(kept(7), is_earlier=False)
    module.put_back()
    module.on_step()
    assert seen(module) == (False, 2.5, 10)


def test_a_step_ends_the_showing(model):
    show(model)
    model.on_step()
    assert seen(model) == (False, 1, 10)


def test_a_report_is_of_the_shown_model_until_the_next_step(model):
    show(model)
    model.put_back()
    assert model.evaluated(is_best=False) == 7
    model.on_step()
    assert model.evaluated(is_best=False) is None
    assert model.evaluated(is_best=True) == 1


@pytest.mark.parametrize("was_shown", [False, True])
def test_the_common_model_stays_and_a_step_makes_it_the_own(model, was_shown):
    if was_shown:
        show(model)
    model.load_common(vector(5))
    model.put_back()
    assert seen(model) == (False, 5, 10)
    model.on_step()
    assert seen(model) == (False, 5, 10)


def test_nothing_comes_back_after_changes_were_discarded(module, node):
    module.held().w.data += 0.5
    module.sync(node.learner.edits())
    show(module).local += 1
    module.keep_if_loaded()
    module.discard_changes()
    module.put_back()
    assert seen(module) == (False, 7, 10)
    assert module.at_meeting is None


def test_a_meeting_without_a_load_is_put_back_and_forgotten_with_the_next_step(module):
    show(module)
    assert not module.keep_if_loaded()
    module.put_back()
    assert seen(module) == (False, 1, 10)
    assert not module.at_meeting.differs()
    module.on_step()
    assert module.at_meeting is None


@pytest.mark.parametrize("puts_back", [False, True])
def test_files_loaded_in_meetings_stay_but_give_way_for_the_last_updates(module, puts_back):
    for value in 8, 9:
        given = show(module)
        given.w.data.fill_(value)
        given.local.fill_(90)
        assert module.keep_if_loaded()
        module.put_back()
        assert seen(module) == (False, value, 90)
    with module.unloaded(module.at_meeting, puts_back=puts_back):
        assert seen(module) == (False, 1, 10)
    assert seen(module)[1:] == ((9, 90) if puts_back else (1, 10))


def test_only_a_module_is_changed_in_place_and_only_arrays_are_mixed(module, arrays):
    changed = []
    module.change_in_place(lambda: changed.append("module"))
    arrays.change_in_place(lambda: changed.append("arrays"))
    assert changed == ["module"]
    assert arrays.as_arrays() is arrays
    with pytest.raises(ConfigError, match="is for arrays"):
        module.as_arrays()


@pytest.mark.parametrize("is_final", [False, True])
def test_arrays_are_shown_beside_the_own_until_gossip_is_closed(arrays, node, is_final):
    arrays.is_final = is_final
    node.state.weights.replace(vector(2), 0, Cause.CATCH_UP)
    assert arrays.sync({})["w"] == 2
    assert seen(arrays) == (False, 2 if is_final else 1, 10)
    assert show(arrays)["w"] == 7
    assert seen(arrays) == (True, 7 if is_final else 1, 10)
    assert not arrays.keep_if_loaded()


def test_a_report_is_of_the_synced_arrays_until_the_next_step(arrays, node):
    node.state.weights.writable()[:] = 2
    arrays.sync({})
    node.state.weights.writable()[:] = 3
    assert arrays.evaluated(is_best=True) == 2
    arrays.on_step()
    assert arrays.evaluated(is_best=True) == 1


def test_outdated_arrays_give_way_to_the_checkpoint_once(arrays):
    arrays.is_outdated, trained = True, arrays.held() | {"w": vector(4)}
    assert (arrays.take(trained), arrays.held()["w"]) == (False, 1)
    assert (arrays.take(trained), arrays.held()["w"]) == (True, 4)


def test_arrays_get_what_was_added_between_steps_once(arrays, node):
    trained = arrays.held() | {"w": vector(4)}
    for value in 2, 3:
        with arrays.between_steps():
            node.learner.weights.write(vector(value))
    for expected in 6, 4:
        arrays.take(trained)
        assert arrays.held()["w"] == expected
