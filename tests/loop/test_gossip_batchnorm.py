"""In gossip, a loop's BatchNorm trains with the statistics of all members' data, or is frozen."""

import asyncio
import copy

import pytest

from p2pfl.sim.threads import sleep
from tests.loop.programs import Loops, join, meet
from tests.sim.sites import until

torch = pytest.importorskip("torch")
DataLoader = torch.utils.data.DataLoader

FREEZE = {"freeze_batchnorm": True}


class Site:
    """Its inputs are `level` ± 3, and it notes the mean of each normalised batch."""

    def __init__(self, level, steps=130, *, peers=1, dtype=torch.float32, **options):
        self.model = torch.nn.BatchNorm1d(1, momentum=0.5, dtype=dtype)
        self.x = torch.tensor([[level - 3.0], [level + 3]] * 200, dtype=dtype)
        self.optimizer = torch.optim.SGD(self.model.parameters(), 1e-6)
        self.steps, self.peers, self.options = steps, peers, options
        self.means, self.modes, self.gradients = [], [], []

    def step(self, swarm, factor=1):
        self.optimizer.zero_grad()
        mean = self.model.train()(self.x).mean()
        (factor * mean).backward()
        self.optimizer.step()
        self.means.append(mean.item())
        self.modes.append(self.model.training)
        self.gradients.append(
            torch.cat([one.grad.ravel() for one in self.model.parameters()]).norm().item()
        )
        swarm.step()

    def then(self, swarm):
        pass

    def __call__(self):
        with join(self.model, self.optimizer, **self.options) as swarm:
            meet(swarm, self.peers)
            for _ in range(self.steps):
                self.step(swarm)
            self.status = swarm.status()
            self.then(swarm)
        assert not self.model._forward_hooks
        assert self.model.train().training
        self.served = copy.deepcopy(self.model).eval()(self.x).mean().item()
        return self


def world(names="abc"):
    """A step is a cycle."""
    loops = Loops()
    for name in names:
        loops.host(name, 0.12)
    return loops


def warnings_of(site):
    return "\n".join(site.status["warnings"])


@pytest.mark.ci_cases
@pytest.mark.parametrize(
    "dtype", [torch.float32, pytest.param(torch.bfloat16, marks=pytest.mark.slow)]
)
def test_members_train_the_model_that_is_served(dtype):
    """The pooled inputs have a mean of 4 and a deviation of 5."""
    a, b = world().together(a=Site(0, 160, dtype=dtype), b=Site(8, 160, dtype=dtype))
    assert a.means[:45] == pytest.approx([0] * 45, abs=0.01), "a young model is left alone"
    assert [*a.means[100:150], a.served] == pytest.approx([-0.8] * 51, abs=0.06)
    assert [*b.means[100:150], b.served] == pytest.approx([0.8] * 51, abs=0.06)
    assert "batchnorm" in a.status["update_rule"]
    assert warnings_of(a).count("freeze_batchnorm = true may score higher") == 1


@pytest.mark.extended
@pytest.mark.parametrize(
    "options",
    [
        {"train": {"freeze_batchnorm": False}},
        {"train": {"momentum": 0}},
        {"fault_model": "byzantine"},
        {"fault_model": "byzantine", "train": FREEZE},
    ],
)
def test_some_settings_leave_the_layers_plain(options, caplog):
    a, _ = world().together(a=Site(0, **options), b=Site(1, **options))
    assert a.means == pytest.approx([0] * a.steps, abs=0.01)
    assert "batchnorm" not in a.status["update_rule"]
    assert ("freeze_batchnorm does nothing" in caplog.text) == (options.get("train") == FREEZE)


@pytest.mark.slow
@pytest.mark.parametrize("train", [{}, FREEZE])
def test_a_loop_that_is_alone_keeps_plain_layers(train):
    class Looking(Site):
        def then(self, swarm):
            assert not self.model._forward_hooks

    (a,) = world().together(a=Looking(5, peers=0, train=train))
    assert all(a.modes)
    assert a.means == pytest.approx([0] * a.steps, abs=0.01)


@pytest.mark.extended
def test_like_data_get_no_warning():
    class Drawing(Site):
        def step(self, swarm):
            self.x = 8 + torch.randn(32, 1)
            super().step(swarm)

    torch.manual_seed(0)
    a, _ = world().together(a=Drawing(8, 220), b=Drawing(8, 220))
    assert "BatchNorm" not in warnings_of(a)


@pytest.mark.extended
@pytest.mark.parametrize("train", [{}, FREEZE])
def test_a_restarted_member_goes_on_as_it_was_even_without_peers(train):
    loops, a = world(), Site(0, train=train)
    again = Site(0, 20, peers=0, train=train, resume=True)

    async def script():
        await asyncio.gather(loops.run("a", a), loops.run("b", Site(8, 140, train=train)))
        await loops.run("a", again)

    loops.play(script)
    assert a.means[-1] < -0.7
    assert again.means == pytest.approx([a.means[-1]] * 20, abs=0.1)


@pytest.mark.extended
@pytest.mark.parametrize("train", [{}, FREEZE])
def test_a_shown_model_and_a_copy_have_ordinary_layers(train):
    class Showing(Site):
        def then(self, swarm):
            assert copy.deepcopy(self.model).train()(self.x).mean().abs() < 0.01
            with swarm.mixed():
                assert self.model.train()(self.x).mean().abs() < 0.01
            self.step(swarm)

    a, _ = world().together(a=Showing(0, train=train), b=Site(8, 140, train=train))
    assert a.means[-1] < -0.5


def test_the_key_freezes_the_layers_at_the_mean_statistics_and_clips_the_gradients():
    class Jumping(Site):
        def then(self, swarm):
            self.step(swarm, 100)

    a, b = world().together(a=Jumping(0, train=FREEZE), b=Site(8, train=FREEZE))
    assert all(a.modes[:45])
    assert not any(a.modes[105:] + b.modes[105:])
    # the mean of their deviations is 3
    assert [a.means[-1], a.served, b.served] == pytest.approx([-4 / 3, -4 / 3, 4 / 3], abs=0.25)
    assert a.means[-1] == pytest.approx(a.served, abs=0.01)
    assert a.gradients[-1] == pytest.approx(2, abs=0.01)
    assert "BatchNorm" not in warnings_of(a)


@pytest.mark.extended
def test_neither_a_newcomer_nor_a_recalibration_moves_frozen_statistics():
    class Recalibrating(Site):
        def step(self, swarm):
            if len(self.means) == 15:
                torch.optim.swa_utils.update_bn([self.x], self.model)
            super().step(swarm)

    loops, a, late = world(), Site(0, 170, train=FREEZE), Recalibrating(100, 30, train=FREEZE)

    async def script():
        first = asyncio.gather(loops.run("a", a), loops.run("b", Site(8, 170, train=FREEZE)))
        await until(lambda: len(a.means) > 115, 60)
        await asyncio.gather(first, loops.run("c", late))

    loops.play(script)
    assert not any(late.modes[3:15] + late.modes[16:])
    assert a.means[115:] == pytest.approx([a.means[115]] * 55, abs=0.01)
    assert late.means[-1] == pytest.approx(a.means[-1] + 100 / 3, rel=0.01)


@pytest.mark.extended
def test_a_newcomer_corrects_at_once_and_so_does_not_pull_the_statistics_to_its_own():
    loops, a, late = world(), Site(0, 120), Site(4, 30)

    async def script():
        first = asyncio.gather(loops.run("a", a), loops.run("b", Site(1, 120)))
        await until(lambda: len(a.means) > 80, 60)
        await asyncio.gather(first, loops.run("c", late))

    loops.play(script)
    assert late.means[-1] > 0.4


@pytest.mark.slow
@pytest.mark.parametrize(
    ("train", "word"), [(FREEZE, "frozen"), ({"freeze_batchnorm": False}, "plain")]
)
def test_members_whose_keys_differ_are_told_so(train, word):
    a, b = world().together(a=Site(0, 30, name="a"), b=Site(0, 30, name="b", train=train))
    assert f"BatchNorm is corrected here and {word} at b" in warnings_of(a)
    assert f"BatchNorm is {word} here and corrected at a" in warnings_of(b)


@pytest.mark.extended
def test_beside_a_member_that_does_not_correct_both_normalise_as_that_one_does():
    a, b = world().together(a=Site(0), b=Site(8, 140, train={"freeze_batchnorm": False}))
    assert a.means[-1] == pytest.approx(-8 / 3, abs=0.4)
    assert b.means[-1] == pytest.approx(0, abs=0.01)


@pytest.mark.extended
@pytest.mark.parametrize(("train", "mean"), [({}, -0.8), (FREEZE, -4 / 3)])
def test_a_large_model_that_the_node_reads_in_place_does_the_same(train, mean, monkeypatch):
    monkeypatch.setattr("p2pfl.loop.background.learner.PART_VALUES", 0)
    a, _ = world().together(a=Site(0, train=train), b=Site(8, 140, train=train))
    assert a.means[-1] == pytest.approx(mean, abs=0.25)
    assert a.served == pytest.approx(a.means[-1], abs=0.03)


@pytest.mark.extended
@pytest.mark.filterwarnings("ignore:::lightning.*")  # its advice and deprecations
def test_lightning_is_corrected_between_its_validations(tmp_path):
    lightning = pytest.importorskip("lightning")
    from p2pfl.integrations.lightning import SwarmCallback

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.norm, self.trained, self.validated = torch.nn.BatchNorm1d(1, momentum=0.5), [], []

        def training_step(self, x):
            self.trained.append((mean := self.norm(x).mean()).item())
            return mean

        def validation_step(self, x):
            self.validated.append(self.norm(x).mean().item())

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 1e-6)

    def program(level):
        module, x = Module(), Site(level).x
        trainer = lightning.Trainer(
            max_epochs=5,
            callbacks=[SwarmCallback("loop", quiet=True)],
            default_root_dir=tmp_path,
            logger=False,
            enable_checkpointing=False,
            enable_progress_bar=False,
            enable_model_summary=False,
        )
        trainer.fit(module, *(DataLoader([x] * count, batch_size=None) for count in (30, 1)))
        return module

    a, _ = world().together(a=lambda: program(0), b=lambda: program(8))
    assert [*a.trained[100:140], a.validated[-2]] == pytest.approx([-0.8] * 41, abs=0.3)
    assert not a.norm._forward_hooks


@pytest.mark.slow
def test_a_layer_that_cannot_be_corrected_is_warned_of():
    class Direct(Site):
        def step(self, swarm):
            self.model.forward(self.x)
            swarm.step()

    a, _ = world().together(a=Direct(0, 160), b=Direct(8, 160))
    assert "a layer runs where it cannot be corrected" in warnings_of(a)


@pytest.mark.extended
def test_a_run_by_epochs_takes_the_layers_over():
    class Planning(Site):
        def then(self, swarm):
            assert self.model._forward_hooks
            sleep(1)
            for _ in swarm.steps(60, wait_for=2):
                self.step(swarm)

    a, _ = world().together(a=Planning(0, 70), b=Planning(8, 70))
    assert [a.means[-1], a.served] == pytest.approx([-0.8, -0.8], abs=0.06)


def test_a_key_without_a_layer_to_freeze_says_so(caplog):
    site = Site(0, 1, peers=0, train=FREEZE)
    site.model = torch.nn.Linear(1, 1)
    site.optimizer = torch.optim.SGD(site.model.parameters(), 1e-6)
    world().together(a=site)
    assert "freeze_batchnorm does nothing without shared statistics" in caplog.text
