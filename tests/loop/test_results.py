"""What a loop has loaded or trained survives: its first weights, its optimizers, its result."""

import copy
import warnings

import numpy as np
import pytest
import torch
from torch import nn

from p2pfl.absence import shared_model
from p2pfl.build import config_from_options
from p2pfl.sim.threads import sleep
from p2pfl.storage.kept_models import choose_model, list_models
from tests.loop import rounds
from tests.loop.programs import meet, polling, virtually
from tests.loop.test_swarm import LOCAL, Loop
from tests.loop.test_swarm import join as join


def same(model, other):
    torch.testing.assert_close(model.state_dict(), other.state_dict())


def vector(model):
    return torch.cat([p.detach().flatten() for p in model.parameters()]).numpy()


def test_a_table_of_options_keeps_the_defaults_of_its_other_keys(join):
    node = join("a", np.ones(2), train={"momentum": 0})._session.thread.node
    assert (node.config.train.momentum, node.pace.floor_s) == (0, 0.04)
    values = {"task": "t", "gossip": {"codec": "int8"}}
    assert config_from_options({"gossip": {"part": 0.5}}, values, where="").gossip.codec == "int8"


@pytest.mark.parametrize("topology", ["random-2", "random-3", "full"])
def test_a_topology_that_caps_the_exchanges_is_named(join, caplog, topology):
    join("a", np.ones(2), topology=topology, gossip={"exchanges_per_cycle": 3})
    assert ("set topology to random-3" in caplog.text) == (topology == "random-2")


# --- the start ----------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("resume", [None, False, True])
def test_a_checkpoint_that_the_program_loads_wins_and_the_nodes_is_kept(join, tmp_path, resume):
    loop = Loop(0)
    with join("a", loop.model, loop.optimizer) as swarm:
        loop.train(60, swarm)
        named = copy.deepcopy(loop.model)
        loop.train(30, swarm)
    again = copy.deepcopy(named)
    join("a", again, resume=resume)
    same(again, loop.model if resume else named)
    kept = [choose_model(tmp_path / "a", m.id) for m in list_models(tmp_path / "a").models]
    held = [one for one in kept if resume or "kept_as" in one.about]
    assert any(np.allclose(one.saved.weights, vector(loop.model), atol=1e-6) for one in held)


@pytest.mark.parametrize("is_trained", [False, True])
@virtually
def test_loaded_weights_that_a_peer_replaces_are_kept_and_named(loops, caplog, is_trained):
    early, late = Loop(0), Loop(1)
    early.train(30, peer := loops.join("a", early.model, age=2))  # so only the ages count
    peer.sync()
    late.train(30 * is_trained)
    loaded = vector(late.model)
    with loops.join("b", late.model) as swarm:
        list(polling(lambda: swarm.status()["age"]))
    assert ("were replaced by those of a peer" in caplog.text) == is_trained
    if is_trained:
        name = caplog.text.partition("kept as model ")[2][:6]
        assert loops.host("b").disk.choose(name).saved.weights.tolist() == loaded.tolist()


@virtually
def test_a_swarm_starts_from_weights_that_are_given_an_age(loops):
    early, late = Loop(0), Loop(1)
    early.train(30, peer := loops.join("a", early.model, codec="float32"))
    peer.sync()
    loaded = copy.deepcopy(late.model)
    swarm = loops.join("b", late.model, age=1000, codec="float32")
    for _ in polling(lambda: peer.status()["age"] >= 1000):
        swarm.sync()
    same(swarm.sync(), loaded)
    same(peer.sync(), loaded)


# --- optimizers ---------------------------------------------------------------------------------


def two_optimizers():
    model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 1))
    return model, [torch.optim.Adam(model[0].parameters()), torch.optim.Adam(model[1].parameters())]


def step(model, optimizers, scale=1.0):
    model.zero_grad()
    (scale * model(torch.ones(2))).sum().backward()
    for optimizer in optimizers:
        optimizer.step()


def test_every_optimizer_is_saved_and_rolled_back(join):
    model, optimizers = two_optimizers()
    swarm = join("a", model, optimizers)
    for scale in (1.0, float("nan"), 1.0):
        step(model, optimizers, scale)
        swarm.step()
        swarm.sync()
    assert all(parameter.isfinite().all() for parameter in model.parameters())
    assert swarm.status()["own_steps"] == 2
    again, restored = two_optimizers()
    join("a", again, restored, resume=True)
    for ours, theirs in zip(optimizers, restored, strict=True):
        torch.testing.assert_close(theirs.state_dict()["state"], ours.state_dict()["state"])


def test_a_private_head_that_becomes_nan_is_rolled_back(join):
    model, optimizers = two_optimizers()
    swarm = join("a", model, optimizers, shared=lambda name: name.startswith("0."))
    before = copy.deepcopy(model)
    step(model, optimizers[1:], float("nan"))
    swarm.step()
    same(swarm.sync(), before)


# --- the result ---------------------------------------------------------------------------------


class Counter(nn.Module):
    """Each step adds 1 to one of its weights, so they show whose steps a model has."""

    def __init__(self, own=0):
        super().__init__()
        self.w = nn.Parameter(torch.zeros(2))
        self.own = own
        self.seen = []

    def forward(self, x=None, labels=None):
        self.seen.append(self.w[self.own].item())
        return {"loss": -self.w[self.own]}


class Peer:
    """A loop with arrays that takes a step whenever it is asked to."""

    def __init__(self, loops):
        self.weights = {"w": np.zeros(2)}
        self.swarm = loops.join("peer", self.weights, **PLAIN)

    def step(self, other):
        meet(other)
        self.weights = self.swarm.mix({"w": self.weights["w"] + [0, 1]})
        self.swarm.sync()
        other.sync()


PLAIN = {
    "train": {"momentum": 0, "cycle_min_s": 0},
    "gossip": {"catch_up_ratio": 0, "codec": "float32"},
}


@pytest.mark.parametrize("trains_later", [False, True])
@virtually
def test_the_shared_model_gives_way_only_to_training_a_day_after_the_peer_has_left(
    loops, caplog, monkeypatch, trains_later
):
    monkeypatch.setattr(shared_model, "DAY_S", 20.0)
    peer, model = Peer(loops), Counter()
    swarm = loops.join("a", model, **PLAIN)

    def train(steps):
        for _ in range(steps):
            model.w.data += 1
            swarm.step()

    for _ in range(6):
        train(1)
        peer.step(swarm)
    peer.swarm.close()
    train(20)
    sleep(30)
    train(10 if trains_later else 0)
    swarm.close()
    assert model.w[0].item() == pytest.approx(33 if trains_later else 3, abs=1)
    assert ("over a day ago" in caplog.text) == trains_later
    listing = loops.host("a").disk.listing()
    assert listing.default == ("latest" if trains_later else "shared")
    assert len(listing.shared.provenance.contributors) == 2


@virtually
def test_a_loop_that_goes_on_alone_ends_with_the_shared_model(loops, caplog):
    peer, model = Peer(loops), Counter()
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    swarm = loops.join("a", model, **PLAIN)

    def train():
        optimizer.zero_grad()
        model()["loss"].backward()
        optimizer.step()
        swarm.step()

    for _ in range(6):
        train()
        peer.step(swarm)
    peer.swarm.close()
    for _ in range(20):
        train()
    with swarm.mixed():
        shared = model.w.tolist()
        swarm.report(accuracy=0.75)
    assert shared == pytest.approx([3, 3], abs=1)
    assert model.w[0].item() == pytest.approx(23, abs=1)
    assert "It leaves out 20 of this program's 26 steps (77%). With swarm.epochs()" in caplog.text
    train()
    swarm.close()
    disk = loops.host("a").disk
    assert model.w.tolist() == shared == disk.choose().saved.weights.tolist()
    assert disk.listing().shared.provenance.score.accuracy == 0.75
    assert disk.choose("latest").saved.weights[0] == pytest.approx(24, abs=1)


def train_beside_a_peer(loops):
    peer, model = Peer(loops), Counter()
    swarm = loops.join("a", model, **PLAIN)
    for _ in range(6):
        model.w.data[0] += 1
        swarm.step()
        peer.step(swarm)
    return swarm, model


@virtually
def test_a_report_just_after_mixed_is_of_the_model_that_it_showed(loops):
    swarm, model = train_beside_a_peer(loops)
    with swarm.mixed():
        scored = model.w.tolist()
    assert model.w.tolist() != scored
    swarm.report(accuracy=0.75)
    assert swarm.status()["own_accuracy"] is None
    swarm.step()
    swarm.report(accuracy=0.5)
    assert swarm.status()["own_accuracy"] == 0.5
    swarm.close()
    assert loops.host("a").disk.choose("best").saved.weights.tolist() == scored


@virtually
def test_a_loop_that_joins_again_with_its_final_model_resumes(loops, caplog):
    swarm, model = train_beside_a_peer(loops)
    swarm.close()
    final = model.w.tolist()
    assert not np.allclose(final, loops.host("a").disk.choose("latest").saved.weights)
    loops.join("a", model, **PLAIN)
    assert model.w.tolist() == final
    assert "node's checkpoint" not in caplog.text


def test_the_final_model_has_what_was_mixed_in_while_the_node_stopped(join, tmp_path, monkeypatch):
    model = Counter()
    swarm = join("a", model)
    stop = swarm._session.thread.stop

    def mix_and_stop():
        swarm._session.state.x[:] += 5
        swarm._session.state.mixes += 1
        stop()

    monkeypatch.setattr(swarm._session.thread, "stop", mix_and_stop)
    swarm.close()
    assert model.w.tolist() == choose_model(tmp_path / "a").saved.weights.tolist() == [5, 5]


@pytest.mark.extended
def test_after_rounds_a_loop_that_gossips_ends_with_what_an_export_gives(loops):
    def both_in_turn():
        outcome = rounds.loop([1.0, 0.0])()
        sealed, model = outcome.weights, outcome.model
        with rounds.join(model, resume=True) as swarm:
            for _ in range(20):
                model.w.data += 1
                swarm.step()
                sleep(0.2)
        return sealed.tolist(), vector(model).tolist()

    (sealed, final), _ = loops.together(a=both_in_turn, b=both_in_turn)
    disk = loops.host("a").disk
    assert disk.choose().saved.weights.tolist() == final != sealed
    assert disk.choose("run-1").saved.weights.tolist() == sealed


def fit_transformers(folder, callback, checkpoint=None, before_step=None, **options):
    import transformers

    class Watch(transformers.TrainerCallback):
        def on_step_begin(self, args, state, control, **_):
            if before_step:
                before_step(state.global_step)

    plain = {"optim": "sgd", "learning_rate": 1.0, "lr_scheduler_type": "constant", "report_to": []}
    arguments = transformers.TrainingArguments(
        folder, max_steps=20, save_steps=5, max_grad_norm=0, use_cpu=True, **plain, **options
    )
    model, data = Counter(), [{"x": 0.0, "labels": 0}] * 8
    trainer = transformers.Trainer(
        model, arguments, train_dataset=data, eval_dataset=data, callbacks=[callback, Watch()]
    )
    trainer.train(checkpoint and str(folder / f"checkpoint-{checkpoint}"))
    return model


def fit_lightning(folder, callback, checkpoint=None, before_step=None, weights_only=False):
    warnings.filterwarnings("ignore", module="lightning")  # advice on workers, and its deprecations
    import lightning

    class Module(Counter, lightning.LightningModule):
        def training_step(self, batch):
            return self()

        def on_train_batch_start(self, *_):
            if before_step:
                before_step(self.global_step)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 1.0)

    saver = lightning.pytorch.callbacks.ModelCheckpoint(
        folder, "{step}", save_top_k=-1, save_weights_only=weights_only
    )
    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    trainer = lightning.Trainer(
        max_epochs=4, accelerator="cpu", callbacks=[callback, saver], **quiet
    )
    path = checkpoint and folder / f"step={checkpoint}.ckpt"
    trainer.fit(model := Module(), torch.utils.data.DataLoader([0] * 5), ckpt_path=path)
    return model


def callback_of(fit, folder, **options):
    library = fit.__name__.removeprefix("fit_")
    pytest.importorskip(library, reason=f"{library} is not installed")
    module = __import__(f"p2pfl.integrations.{library}", fromlist=["SwarmCallback"])
    return module.SwarmCallback("loop", state_dir=folder / "node", **LOCAL, **PLAIN, **options)


@pytest.mark.slow
@pytest.mark.parametrize("fit", [fit_transformers, fit_lightning])
def test_the_checkpoint_that_a_trainer_resumes_from_wins(tmp_path, fit):
    fit(tmp_path, callback_of(fit, tmp_path))
    model = fit(tmp_path, callback_of(fit, tmp_path), checkpoint=5)
    assert (model.seen[0], model.w[0].item()) == (5, 20)


@pytest.mark.ci_cases("fit_transformers-options1")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("fit", "options"),
    [
        (fit_transformers, {}),
        (
            fit_transformers,
            {"load_best_model_at_end": True, "eval_strategy": "steps", "eval_steps": 5},
        ),
        (fit_lightning, {"weights_only": True}),
    ],
)
@virtually
def test_a_trainers_last_save_has_not_forgotten_a_peer_that_ended_early(
    loops, tmp_path, fit, options
):
    from safetensors.torch import load_file

    peer = Peer(loops)
    loops.use("trainer")
    callback = callback_of(fit, tmp_path)

    def before_step(done):
        if done < 6:
            peer.step(callback.swarm)
        else:
            peer.swarm.close()

    model = fit(tmp_path, callback, before_step=before_step, **options)
    if fit is fit_lightning:
        saved = torch.load(tmp_path / "step=20.ckpt")["state_dict"]
    else:
        saved = load_file(tmp_path / "checkpoint-20" / "model.safetensors")
    assert model.w.tolist() == saved["w"].tolist() == pytest.approx([3, 3], abs=1)
