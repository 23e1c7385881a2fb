"""A desk gets nothing of a node's models that members are not told anyway."""

from dataclasses import replace

import numpy as np
import pytest

from p2pfl.config import NodeConfig
from p2pfl.core.parameters import Entry, Layout
from p2pfl.core.results.node_state import Baseline, NodeState
from p2pfl.core.results.provenance import BEST, HISTORY, Provenance
from p2pfl.core.results.score import Score
from p2pfl.errors import ConfigError
from p2pfl.ports import MODEL, OPTIMIZER, PROGRESS, Checkpoint
from p2pfl.storage import checkpoint_file
from p2pfl.storage.checkpoint_file import Checkpoints
from p2pfl.storage.kept_models import ModelDirectory
from p2pfl.storage.shown_models import ShownModels, read_listing

LAYOUT, ONES = Layout((Entry("w", (3,)),)), np.ones(3, np.float32)
PRIVATE = "epsilon 3, delta 1e-05"


def keep(folder, at, reason=None, *, mark="none", is_private=False):
    score = Score(0.4321, 1.0, 10, is_private=is_private)
    state = NodeState(data_mark="1437 secret", baseline=Baseline(at, score, score))
    provenance = Provenance(at, 500, score=score, own_score=score, has_mean=True, node_state=state)
    learner = dict.fromkeys((f"{MODEL}head", f"{OPTIMIZER}m", PROGRESS), ONES)
    saved = Checkpoint(ONES, None, None, 500, 1, 1, {"a" * 32: "10.0.0.7:1"}, learner=learner)
    saved = replace(saved, mean=2 * ONES, provenance=provenance, rates=(0.0777, 1.0))
    files = ModelDirectory(
        folder, Checkpoints(folder, LAYOUT, swarm="s", node="n", incarnation=1, privacy=mark)
    )
    files.save(saved) if reason is None else files.write(saved, reason)


def sent(folder, choice, **config):
    shown, model = ShownModels(folder, NodeConfig(**config)).load(choice, "table-spec")
    (file := folder / "sent").write_bytes(b"".join(model.chunks))
    return shown, model.description, file


@pytest.mark.parametrize(("choice", "value"), [(None, 2), ("latest", 1)])
def test_a_model_leaves_with_its_shared_weights_alone(tmp_path, choice, value):
    keep(tmp_path, 9.0)
    shown, description, file = sent(tmp_path, choice)
    saved = checkpoint_file.read(file).saved
    assert (saved.weights.tolist(), saved.mean, saved.learner) == ([value] * 3, None, {})
    assert description["local"] == ["head"] and saved.provenance.score.accuracy == 0.4321
    for secret in "secret", "10.0.0.7", "0.0777":
        assert secret.encode() not in file.read_bytes() and secret not in str(shown.entries())


def test_private_scores_stay_with_what_they_have_picked_and_models_from_before_privacy(tmp_path):
    for at, reason, mark in (1.0, HISTORY, "none"), (2.0, HISTORY, PRIVATE), (3.0, BEST, PRIVATE):
        keep(tmp_path, at, reason, mark=mark, is_private=True)
    keep(tmp_path, 9.0, mark=PRIVATE, is_private=True)
    shown, _, file = sent(tmp_path, None, privacy={"epsilon": 3})
    assert [one.provenance.at for one in shown.listing.models] == [9.0, 2.0]
    assert b"0.4321" not in file.read_bytes() and "0.4321" not in str(shown.entries())
    with pytest.raises(ConfigError, match="model 'best' stays on this member's device"):
        shown.load("best", "table-spec")


def test_a_member_cannot_name_a_file_outside_the_copy(tmp_path):
    keep(tmp_path, 9.0)
    (entry,) = ShownModels(tmp_path, NodeConfig()).entries()
    assert read_listing({"models": [entry], "damaged": {}}).default == "mean"
    with pytest.raises(ValueError, match="id is malformed"):
        read_listing({"models": [["../../x", *entry[1:]]], "damaged": {}})
