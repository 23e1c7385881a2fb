"""By default, each member's BatchNorm trains with the statistics of all members' data."""

import asyncio
import copy

import pytest

from p2pfl.epochs.rules.plan.remedies import Remedies
from tests.loop.epochs import add_host
from tests.loop.programs import Loops, join
from tests.sim.sites import until
from tests.tiers import extended_case

torch = pytest.importorskip("torch")


class Site:
    """Its inputs are `level` ± 3, and it notes the mean of each normalised batch."""

    def __init__(self, name, level, *, epochs=3, wait_for=2, place="cpu", **options):
        self.model = torch.nn.BatchNorm1d(1, momentum=0.5).to(place)
        self.x = torch.tensor([[level - 3.0], [level + 3]] * 200).to(place)
        self.optimizer = torch.optim.SGD(self.model.parameters(), 1e-6)
        self.epochs, self.wait_for, self.options = epochs, wait_for, {"name": name, **options}
        self.means, self.gradients, self.met = [], [], []

    def step(self):
        self.optimizer.zero_grad()
        mean = self.model(self.x).mean()
        (mean * (100 if len(self.means) == 100 else 1)).backward()
        self.optimizer.step()
        self.means.append(mean.item())
        self.gradients.append(self.model.bias.grad.item())

    def __call__(self):
        with join(self.model, self.optimizer, **self.options) as swarm:
            for epoch in swarm.epochs(self.epochs, range(50), wait_for=self.wait_for):
                for _ in epoch:
                    self.step()
                    swarm.step()
                with swarm.together():
                    self.met.append(copy.deepcopy(self.model).eval()(self.x).mean().item())
        assert not self.model._forward_hooks
        self.warnings = swarm.status()["warnings"]
        return self


def check_correction(loops, place="cpu"):
    """The pooled inputs have a mean of 4 and a deviation of 5."""
    a, b = loops.together(a=Site("a", 0, place=place), b=Site("b", 8))
    assert [*a.means[-55:], a.met[-1]] == pytest.approx([-0.8] * 56, abs=0.04)
    assert [*b.means[-55:], b.met[-1]] == pytest.approx([0.8] * 56, abs=0.04)
    assert [one.item() for one in a.model.parameters()] == pytest.approx([1, 0], abs=0.001)
    assert max(a.gradients) == pytest.approx(100)
    assert sum("freeze_batchnorm = true may score higher" in one for one in a.warnings) == 1


def test_members_train_the_model_that_is_saved_and_no_gradient_is_clipped():
    check_correction(Loops(signs=True))


@pytest.mark.extended
def test_iid_data_leave_the_layers_untouched_and_get_no_warning():
    class Drawing(Site):
        def step(self):
            assert not self.model._forward_hooks
            assert "forward" not in vars(self.model)
            self.x = 8 + torch.randn(32, 1)
            super().step()

    torch.manual_seed(0)
    a, _ = Loops().together(a=Drawing("a", 8, epochs=2), b=Drawing("b", 8, epochs=2))
    assert max(map(abs, a.means)) < 0.002
    assert not any("BatchNorm" in one for one in a.warnings)


@pytest.mark.extended
def test_a_column_that_is_constant_at_each_site_is_saved_with_its_pooled_statistics():
    a, b = Site("a", 0, epochs=1), Site("b", 0, epochs=1)
    a.x[:], b.x[:] = 2019, 2021
    Loops(signs=True).together(a=a, b=b)
    assert [a.means[-1], *a.met, *b.met] == pytest.approx([-1, -1, 1], abs=0.02)
    assert a.model.running_var.item() == pytest.approx(1, abs=0.02)


@pytest.mark.extended
def test_a_small_shift_of_many_channels_is_corrected():
    def train(site):
        model = torch.nn.BatchNorm1d(16)
        optimizer = torch.optim.SGD(model.parameters(), 1e-6)
        with join(model, optimizer, **site.options) as swarm:
            for _ in swarm.steps(50, wait_for=2):
                (mean := model(site.x.repeat(1, 16)).mean()).backward()
                optimizer.step()
                swarm.step()
        return mean.item()

    found = Loops().together(a=lambda: train(Site("a", 0)), b=lambda: train(Site("b", 0.6)))
    assert found == pytest.approx([-0.1, 0.1], abs=0.01)


@pytest.mark.extended
def test_meetings_after_each_step_do_not_hide_a_difference():
    def train(site):
        site.model.momentum = 0.01
        with join(site.model, site.optimizer, **site.options) as swarm:
            for _ in swarm.steps(30, every=1, wait_for=2):
                site.step()
                swarm.step()
                with swarm.together():
                    pass
        return site.means[-1]

    found = Loops().together(a=lambda: train(Site("a", 0)), b=lambda: train(Site("b", 8)))
    assert found == pytest.approx([-0.8, 0.8], abs=0.04)


@pytest.mark.slow
def test_a_layer_with_a_kernel_of_its_own_trains_on_with_one_warning():
    a, b = Site("a", 0, epochs=1), Site("b", 8, epochs=1)
    tensors = *a.model.parameters(), a.model.running_mean, a.model.running_var
    a.model.forward = lambda x: torch.batch_norm(x, *tensors, a.model.training, 0.5, 1e-5, False)
    Loops().together(a=a, b=b)
    assert [a.means[-1], b.means[-1]] == pytest.approx([0, 0.8], abs=0.04)
    assert [sum("cannot be corrected" in w for w in one.warnings) for one in (a, b)] == [1, 0]


def test_a_member_alone_keeps_the_bits_of_its_plain_script():
    (a,), plain = Loops().together(a=Site("a", 0.3, epochs=1, wait_for=1)), Site("a", 0.3)
    for _ in range(50):
        plain.step()
    assert a.means == plain.means
    assert all(
        map(
            torch.equal,
            a.model.state_dict().values(),
            plain.model.state_dict().values(),
            strict=False,
        )
    )


@pytest.mark.slow
def test_one_members_key_forbids_it_for_all():
    forbidding = Site("a", 0, epochs=1, train={"freeze_batchnorm": False})
    a, b = Loops().together(a=forbidding, b=Site("b", 8, epochs=1))
    assert max(map(abs, a.means + b.means)) < 0.001
    assert any("another member has train.freeze_batchnorm = false" in one for one in b.warnings)


def test_a_checkpoint_keeps_no_request_that_was_refused():
    refused = Remedies.FREEZE_BATCHNORM | Remedies.NO_FREEZE_BATCHNORM
    assert refused.kept == 0


@pytest.mark.extended
@pytest.mark.parametrize("is_restart", [extended_case(False), True])
def test_a_late_or_restarted_member_is_corrected_through_a_relay(is_restart):
    loops, a, b = Loops(), Site("a", 0, epochs=4, wait_for=1), Site("b", 8, epochs=4)
    loops.host("a", 0.1), loops.host("b", 0.1)
    weights = pytest.importorskip("p2pfl.learning.pytorch.weights")
    start_relay = add_host(loops, layout=weights.ModuleWeights(a.model).layout)

    async def come_late():
        first = (
            loops.world.loop.create_task(loops.run("b", Site("b", 8, epochs=4)))
            if is_restart
            else None
        )
        await until(lambda: len(a.means) > 60, 60)
        if first:
            first.cancel()
            await asyncio.sleep(0.1)
        await loops.run("b", b)

    async def script():
        start_relay()
        await asyncio.gather(loops.run("a", a), come_late())

    loops.play(script)
    assert [-a.means[-1], b.means[-1], b.met[-1]] == pytest.approx([0.8] * 3, abs=0.04)
