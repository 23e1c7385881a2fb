"""What scripts for a GPU do: graphs, side streams, autocast, fused optimizers, channels last."""

import gc

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

from p2pfl.core.update.moments import Tile
from p2pfl.errors import TaskError
from p2pfl.learning.pytorch.corrected_norms import CorrectedNorms
from p2pfl.learning.pytorch.second_moments import AdamMoments
from p2pfl.learning.seeding import Generators
from p2pfl.learning.user_code import user_errors
from tests.accelerator.gpu import NAME
from tests.accelerator.test_loops import linear, train
from tests.accelerator.test_tasks import accelerated
from tests.learning.pytorch.test_learner import X, Y, learner
from tests.loop.programs import join

# --- graphs -------------------------------------------------------------------------------------


class Graphed:
    """A script that takes two eager steps, and then replays a graph of its step."""

    def __init__(self, device):
        device.has_float64 = True  # as a GPU with graphs has
        self.model = linear(NAME)[0]
        self.rate = torch.tensor(0.01, device=NAME)
        self.optimizer = torch.optim.AdamW(self.model.parameters(), self.rate, capturable=True)
        self.optimizer._warned_capturable_if_run_uncaptured = True
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.9)
        self._device, self._batch, self._steps = device, (X.float().to(NAME), Y.to(NAME)), 0

    def _eager(self):
        self.optimizer.zero_grad()
        loss = cross_entropy(self.model(self._batch[0]), self._batch[1])
        loss.backward()
        self.optimizer.step()
        return loss.detach()

    def step(self):
        self._steps += 1
        if self._steps <= 2:
            return self._eager()
        if self._steps == 3:
            self._loss, self._replay = self._device.captured(self._eager)
        self._replay()
        return self._loss


def test_a_step_that_is_captured_within_a_run_trains_as_in_the_plain_script(loops, device):
    plain, joined = Graphed(device), Graphed(device)
    for _ in range(12):
        plain.step()
        plain.scheduler.step()

    def program():
        with join(joined.model, joined.optimizer, samples=6) as swarm:
            for epoch in swarm.epochs(2, range(6), each_step=joined.scheduler, wait_for=1):
                for _ in epoch:
                    swarm.step(joined.step())

    loops.together(a=program)
    assert joined.rate.item() == plain.rate.item() == pytest.approx(0.01 * 0.9**12)
    torch.testing.assert_close(joined.model.state_dict(), plain.model.state_dict())


def test_a_graph_that_was_captured_before_join_goes_on_from_the_saved_moments(loops, device):
    def start():
        script = Graphed(device)
        for _ in range(3):
            script.step()
        with join(script.model, script.optimizer, resume=True) as swarm:
            for _ in range(3):
                swarm.step(script.step())
        assert script.optimizer.param_groups[0]["lr"] is script.rate
        return script.model

    ((_, resumed),) = loops.together(a=lambda: (start(), start()))
    plain = Graphed(device)
    for _ in range(9):
        plain.step()
    torch.testing.assert_close(resumed.state_dict(), plain.model.state_dict())


def test_a_graph_holds_no_correction_of_batchnorm_and_that_is_noticed(device):
    layer, batch = nn.BatchNorm1d(6).to(NAME), X.float().to(NAME)
    plain, norms = layer(batch).detach(), CorrectedNorms([layer])
    norms.correct_by(np.full((4, 6), 2, np.float32))
    norms.apply()
    output, replay = device.captured(lambda: layer(batch).detach())
    replay()
    norms.take_statistics()
    norms.remove()
    assert norms.is_bypassed
    torch.testing.assert_close(output, plain)


def test_a_loop_reports_its_loss_though_a_replay_has_overwritten_it(loops):
    def program():
        model, optimizer = linear(NAME)
        loss = torch.zeros((), device=NAME)
        with join(model, optimizer) as swarm:
            for _ in range(5):
                train(model, optimizer, 1)
                swarm.step(loss.fill_(0.25))
            loss.fill_(9)
        return swarm.status()

    (status,) = loops.together(a=program)
    assert status["loss"] == 0.25


def test_a_task_keeps_its_losses_though_the_next_step_overwrites_them():
    given = []

    def step(model, batch):
        if given:
            given.pop().detach().zero_()
        given.append(cross_entropy(model(batch[0]), batch[1]))
        return given[-1]

    made, plain = accelerated(step=step), learner()
    found, expected = (one.step(one.initial(), 4, None).loss for one in (made, plain))
    assert found == pytest.approx(expected)


# --- streams, autocast and memory ---------------------------------------------------------------


def test_join_waits_for_the_weights_that_a_side_stream_is_loading(loops, device):
    def program():
        model, optimizer = linear(NAME)
        with device.side_stream():
            nn.init.constant_(model[0].weight, 0.5)
            with join(model, optimizer):
                return model[0].weight.detach().cpu()

    (weight,) = loops.together(a=program)
    assert (weight == 0.5).all()


@pytest.mark.parametrize("place", ["cpu", NAME])  # the stand-in's autocast has no cache
def test_an_autocast_around_a_meeting_computes_with_the_common_weights(loops, place):
    def program(place, sign):
        model, optimizer = linear(place)
        x, differences = sign * X.float().to(place), []
        with join(model, optimizer, samples=8) as swarm:
            for epoch in swarm.epochs(2, range(8), wait_for=2):
                for _ in epoch:
                    optimizer.zero_grad()
                    cross_entropy(model(x), Y.to(place)).backward()
                    optimizer.step()
                    swarm.step()
                with torch.autocast(place, torch.bfloat16):
                    own = model(x)
                    with swarm.together():
                        shown = model(x)
                        torch.clear_autocast_cache()
                        assert torch.equal(shown, model(x))
                differences.append(not torch.equal(own, shown))
        return any(differences)

    loops.host("b", step_s=0.05)
    assert loops.together(a=lambda: program(place, 1), b=lambda: program("cpu", -1))[0]


def test_a_closed_swarm_holds_no_copy_of_the_model_on_the_device(loops):
    def copies():
        gc.collect()
        tensors = (one for one in gc.get_objects() if type(one) is torch.Tensor)
        return sum(one.device.type == NAME and one.numel() in (6 * 77, 7 * 77) for one in tensors)

    def program(place):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(6, 77)).to(place, torch.bfloat16)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        with join(model, optimizer, samples=8) as swarm:
            for epoch in swarm.epochs(2, range(4), wait_for=2):
                for _ in epoch:
                    train(model, optimizer, 1, swarm)
                optimizer.zero_grad()
                with swarm.together():
                    during = place == NAME and copies()
        return swarm, during

    (_, during), _ = kept = loops.together(a=lambda: program(NAME), b=lambda: program("cpu"))
    assert (during > 0, copies()) == (True, 0), kept


# --- channels last ------------------------------------------------------------------------------


def convolution(memory_format):
    torch.manual_seed(0)
    model = nn.Conv2d(3, 4, 2).to(NAME, memory_format=memory_format)
    return model, torch.optim.AdamW(model.parameters(), 0.01, fused=True)


def convolve(model, optimizer):
    optimizer.zero_grad()
    model(torch.arange(54.0).sin().view(2, 3, 3, 3).to(NAME)).square().mean().backward()
    optimizer.step()


@pytest.mark.parametrize("at_join", [torch.channels_last, torch.contiguous_format])
def test_fused_adam_resumes_in_channels_last(loops, at_join):
    def start():
        model, optimizer = convolution(at_join)
        with join(model, optimizer, resume=True) as swarm:
            model.to(memory_format=torch.channels_last)
            for _ in range(3):
                convolve(model, optimizer)
                swarm.step()
        return model

    ((_, resumed),) = loops.together(a=lambda: (start(), start()))
    model, optimizer = convolution(torch.channels_last)
    for _ in range(6):
        convolve(model, optimizer)
    torch.testing.assert_close(resumed.state_dict(), model.state_dict())


def test_second_moments_are_shared_alike_in_both_memory_formats():
    tiles = [Tile(0, slice(1, 4), slice(0, 5)), Tile(0, slice(1, 4), slice(5, 12))]

    def shared(memory_format):
        model, optimizer = convolution(memory_format)
        convolve(model, optimizer)
        moments = AdamMoments(lambda: [optimizer], [model.weight])
        means = moments.means(tiles)
        moments.mix(tiles, np.arange(18, dtype=np.float32), [0.5, 0.25])
        return torch.from_numpy(means), optimizer.state[model.weight]["exp_avg_sq"]

    torch.testing.assert_close(shared(torch.channels_last), shared(torch.contiguous_format))


# --- task files ---------------------------------------------------------------------------------


def test_a_split_that_is_drawn_on_the_device_is_that_of_all_nodes():
    def split(own_seed, data_seed):
        torch.manual_seed(own_seed)
        torch.rand(1, device=NAME)
        before, generators = getattr(torch, NAME).get_rng_state(), Generators(data_seed)
        orders = []
        for _ in range(2):
            with generators.loading():
                orders.append(torch.randperm(20, device=NAME).tolist())
        assert generators.has_drawn
        assert torch.equal(getattr(torch, NAME).get_rng_state(), before)
        return orders

    first, second = split(1, 0)
    assert [first, second] == split(2, 0) != split(1, 1)
    assert first != second
    assert not Generators(0).has_drawn


def test_an_assertion_on_the_device_points_at_the_labels():
    with pytest.raises(TaskError, match=r"a label .* give --device cpu"), user_errors("training"):
        raise torch.AcceleratorError("CUDA error: device-side assert triggered")
