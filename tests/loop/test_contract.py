"""What the node writes into a program's module: all else ends as it does in a plain loop."""

import warnings
from contextlib import nullcontext
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn

from p2pfl.gossip.rules.update.rule import UpdateRule
from tests.loop.programs import Loops, join, meet, virtually
from tests.loop.test_results import PLAIN

X = torch.randn(16, 4, generator=torch.Generator().manual_seed(0))


class Adapter(nn.Module):
    """In eval mode its trained matrix is merged into the frozen one."""

    def __init__(self):
        super().__init__()
        self.base = nn.Parameter(torch.eye(4), requires_grad=False)
        self.change = nn.Parameter(torch.zeros(4, 4))
        self.dropout = nn.Dropout(0.0)
        self.is_merged = False

    def train(self, mode=True):
        if mode == self.is_merged:
            self.base.data += -self.change.data if mode else self.change.data
            self.is_merged = not mode
        return super().train(mode)

    def forward(self, x):
        return x @ (self.base if self.is_merged else self.base + self.change)


class Net(nn.Module):
    """Only hooks change `own`, `teacher`, `count` and the shared `edited`."""

    def __init__(self, target=1.0):
        super().__init__()
        self.adapter = Adapter()
        self.edited = nn.Parameter(torch.zeros(1))
        self.own = nn.Parameter(torch.zeros(1))
        self.teacher = nn.Parameter(torch.zeros(1), requires_grad=False)
        self.register_buffer("count", torch.zeros(1))
        self.target = target

    def forward(self, x=None, labels=None):
        return {"loss": (self.adapter(X) - 3 * self.target * X).square().mean()}

    def unshared(self):
        adapter = self.adapter
        base = adapter.base - adapter.is_merged * adapter.change
        modes = torch.tensor([layer.training for layer in self.modules()])
        return torch.cat([base.flatten(), self.own, self.teacher, self.count, modes]).detach()


def is_shared(name):
    return name != "own"


CHANGES = [
    lambda net: net.count.add_(1),
    lambda net: setattr(net, "count", net.count + 1),
    lambda net: net.own.data.add_(1),
    lambda net: net.teacher.data.add_(1),
]
MODES = [nn.Module.train, nn.Module.eval, lambda net: net.adapter.dropout.train()]


@torch.enable_grad()
def step(net, swarm):
    net.train().zero_grad()
    net()["loss"].backward()
    net.adapter.change.data -= 0.1 * net.adapter.change.grad
    if swarm:
        swarm.step()


def program(seed, target, **options):
    """Take steps and evaluate, with random hooks all around; return what each hook found."""
    rng, net, found = np.random.default_rng(seed), Net(target), []
    optimizer = torch.optim.SGD(net.parameters(), 0.1)
    swarm = join(net, optimizer, shared=is_shared, **options) if options else None

    def hook():
        found.append(net.unshared())
        for change in rng.choice(CHANGES + MODES, 2):
            change(net)

    if swarm:
        meet(swarm)
    for _ in range(24):
        step(net, swarm)
        hook()
        for _ in range(rng.choice([0, 0, 1, 2])):
            with swarm.mixed() if swarm else nullcontext():
                hook()
            hook()
    if swarm:
        assert len(swarm.provenance.contributors) == 2
        swarm.close()
    return torch.stack([*found, net.unshared()])


@pytest.mark.ci_cases("0-options0")
@pytest.mark.slow
@pytest.mark.each_choice
@pytest.mark.parametrize("options", [{"result": "mean"}, {"members": 2, "steps": 24}])
@pytest.mark.parametrize("seed", range(4))
def test_all_that_is_not_shared_is_always_as_in_a_plain_loop(loops, seed, options):
    a, b = partial(program, seed, 1), partial(program, seed + 100, -1)
    joined = loops.together(a=partial(a, **options), b=partial(b, **options))
    torch.testing.assert_close(joined, [a(), b()])


def pair(loops):
    nets = {"a": Net(1), "b": Net(-1)}
    swarms = [loops.join(name, net, shared=is_shared, **PLAIN) for name, net in nets.items()]
    meet(swarms[0])
    for _ in range(10):
        for net, swarm in zip(nets.values(), swarms, strict=True):
            step(net, swarm)
            swarm.sync()
    return nets["a"], *swarms


@virtually
def test_an_edit_of_shared_weights_outlasts_an_evaluation_unless_it_is_made_inside(loops):
    net, swarm, _ = pair(loops)
    net.edited.data += 1
    swarm.sync()
    with swarm.mixed():
        assert net.edited.item() == 0
        net.edited.data += 10
    assert net.edited.item() == 1


@virtually
def test_an_edit_inside_an_evaluation_of_the_own_model_is_undone_too(loops):
    net, swarm, _ = pair(loops)
    net.edited.data += 1
    with swarm.mixed("latest"):
        assert net.edited.item() == 1
        net.edited.data += 10
    assert net.edited.item() == 1


@virtually
def test_an_earlier_model_comes_with_its_local_values_and_leaves_with_them(loops):
    net, swarm, peer = pair(loops)
    peer.close()
    for _ in range(20):
        step(net, swarm)
    swarm.sync()
    net.own.data += 1
    expected = net.eval().unshared()
    with swarm.mixed("shared"):
        assert net.own.item() == 0
    torch.testing.assert_close(net.unshared(), expected)


@virtually
def test_an_adapter_that_was_merged_at_the_end_resumes_with_its_base(loops):
    net, swarm, _ = pair(loops)
    net.eval()
    swarm.close()
    loops.join("a", again := Net(), shared=is_shared, resume=True, **PLAIN)
    assert again.adapter.change.any()
    torch.testing.assert_close(again.adapter.base, torch.eye(4))


# --- trainers -----------------------------------------------------------------------------------


def with_hooks(base, names, hook):
    """A callback that calls `hook` in each of these methods."""
    return type("Hooks", (base,), {f"on_{name}": lambda *_, **__: hook() for name in names})()


def lightning_trainer(folder, callbacks):
    import lightning

    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    quiet["num_sanity_val_steps"] = 0  # its hooks would change the frozen base before the join
    return lightning.Trainer(
        max_epochs=4, accelerator="cpu", callbacks=callbacks, default_root_dir=folder, **quiet
    )


def lightning_net():
    warnings.filterwarnings("ignore", module="lightning")  # advice on workers, and its deprecations
    import lightning

    class Module(Net, lightning.LightningModule):
        def on_train_epoch_start(self):
            self.train()  # after validating, Lightning sets the modes without this call

        def on_train_epoch_end(self):
            if self.current_epoch == 3:
                self.train()

        def training_step(self, batch):
            return self()

        def validation_step(self, batch):
            self.log("val_loss", self()["loss"])

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    return Module()


def fit_lightning(folder, arrange, hook):
    net = lightning_net()
    from lightning import Callback

    stages = "train_epoch", "train_batch", "validation", "validation_epoch"
    names = [f"{stage}_{end}" for stage in stages for end in ("start", "end")]
    hooks = with_hooks(Callback, [*names, "save_checkpoint"], partial(hook, net))
    data = torch.utils.data.DataLoader([0] * 5)
    lightning_trainer(folder, arrange(hooks)).fit(net, data, data)
    return net


def fit_transformers(folder, arrange, hook):
    from transformers import Trainer, TrainerCallback, TrainingArguments

    net, data = Net(), [{"x": 0.0, "labels": 0}] * 40
    names = "epoch_begin", "step_begin", "step_end", "epoch_end", "evaluate", "save"
    callbacks = arrange(with_hooks(TrainerCallback, names, partial(hook, net)))
    often = {"eval_strategy": "steps", "eval_steps": 3, "save_strategy": "epoch"}
    arguments = TrainingArguments(
        folder, optim="sgd", learning_rate=0.1, use_cpu=True, report_to=[], **often
    )
    Trainer(net, arguments, train_dataset=data, eval_dataset=data, callbacks=callbacks).train()
    return net


def callback_of(library, **options):
    pytest.importorskip(library, reason=f"{library} is not installed")
    module = __import__(f"p2pfl.integrations.{library}", fromlist=["SwarmCallback"])
    return module.SwarmCallback("loop", name="any", quiet=True, shared=is_shared, **options)


@pytest.mark.extended
@pytest.mark.each_choice
@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize("fit", [fit_lightning, fit_transformers])
def test_what_any_hook_of_a_trainer_writes_is_kept(tmp_path, fit, order):
    # the result is a mean over time, so how far it lags behind the last edit depends on the timing
    fit_with_writing_hooks(Loops(overhead=0), tmp_path=tmp_path, fit=fit, order=order)


@virtually
def fit_with_writing_hooks(loops, tmp_path, fit, order):
    callback = callback_of(fit.__name__.removeprefix("fit_"), result="mean", **PLAIN)
    peer = loops.join("peer", other := Net(-1), shared=is_shared, **PLAIN)
    loops.use("trainer")
    shown = []

    def hook(net):
        for change in CHANGES:
            change(net)
        if callback.swarm and callback.swarm.is_running:
            meet(callback.swarm)
            step(other, peer)
            peer.sync()
            if len(shown) < 35:  # well before the last step
                net.edited.data += 1
                shown.append(callback.swarm._session.loop._shown is not None)
            else:  # the mean takes in the last edits only over further exchanges
                for _ in range(3):
                    step(other, peer)
                    peer.sync()

    plain = fit(tmp_path / "plain", lambda hooks: [hooks], hook)
    joined = fit(tmp_path / "joined", lambda hooks: [callback, hooks][::order], hook)
    assert any(shown)
    torch.testing.assert_close(joined.unshared(), plain.unshared())
    assert joined.edited.item() == pytest.approx(35 / 2, abs=0.1)
    assert other.edited.item() == pytest.approx(35 / 2, abs=0.001)


@pytest.mark.ci_cases("2-BatchNorm1d--1")
@pytest.mark.slow
@pytest.mark.each_choice
@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize("norm", [nn.Identity, nn.BatchNorm1d])
@pytest.mark.parametrize("members", [None, 2])
def test_lightning_ends_with_its_average(loops, tmp_path, caplog, members, norm, order):
    def fit(target):
        callback, net = callback_of("lightning", members=members), lightning_net()
        from lightning.pytorch.callbacks import StochasticWeightAveraging

        net.adapter, net.target = nn.Sequential(nn.Linear(4, 4), norm(4)), target
        net.on_train_start = lambda: meet(callback.swarm)
        averaging = StochasticWeightAveraging(0.1, 2)
        data = torch.utils.data.DataLoader([0] * 5)
        trainer = lightning_trainer(tmp_path / str(target), [callback, averaging][::order])
        trainer.fit(net, data, data)
        return list(net.parameters()), list(averaging._average_model.parameters())

    for final, average in loops.together(a=partial(fit, 1), b=partial(fit, -1)):
        torch.testing.assert_close(final, average, rtol=0, atol=0)
    assert "steps early" not in caplog.text


@virtually
def test_flows_and_momentum_leave_the_frozen_part_of_a_merged_adapter_alone(loops):
    adapters = Adapter(), Adapter()
    swarms = [loops.join(name, adapter) for name, adapter in zip("ab", adapters, strict=True)]
    meet(swarms[0])
    for _ in range(40):
        for target, (adapter, swarm) in enumerate(zip(adapters, swarms, strict=True)):
            adapter.change.data += 0.05 * (2 * target - 1 - adapter.change.data)
            adapter.eval()
            swarm.step()
            adapter.train()
    for adapter in adapters:
        assert adapter.change.abs().max() < 0.5
        assert torch.allclose(adapter.base, torch.eye(4), atol=1e-4)


def test_an_update_states_only_the_push_of_its_own_cycle(loops, monkeypatch):
    updates, on_update = [], UpdateRule.on_update

    def record(rule, steps, rate, pushed, *more):
        updates.append((pushed, steps * rate))
        on_update(rule, steps, rate, pushed, *more)

    def program():
        model = nn.Linear(4, 1)
        optimizer = torch.optim.SGD(model.parameters(), 0.01)
        with join(model, optimizer) as swarm:
            meet(swarm)
            for _ in range(40):
                optimizer.zero_grad()
                model(X).mean().backward()
                optimizer.step()
                swarm.step()

    monkeypatch.setattr(UpdateRule, "on_update", record)
    loops.together(a=program, b=program)
    assert sum(pushed > 0 for pushed, _ in updates) > 10
    assert all(pushed <= 2 * rates for pushed, rates in updates)


@pytest.mark.parametrize("key", [{"steps_max": 1}, {"cycle_target_s": 0.01}])
@pytest.mark.parametrize("least_s", [0.0, 0.2])
@virtually
def test_a_loop_says_once_that_its_least_cycle_overrules_a_key(loops, caplog, key, least_s):
    swarm = loops.join("a", Adapter(), train={"cycle_min_s": least_s, **key})
    for _ in range(30):
        swarm.step()
    assert caplog.text.count("lower that too") == (least_s > 0)
