"""The stand-in is as strict as the other tests take it to be."""

import pytest
import torch

from tests.accelerator.standin import NAME

pytestmark = pytest.mark.usefixtures("standin")


def test_torch_takes_it_for_its_accelerator():
    assert torch.accelerator.is_available()
    assert torch.accelerator.current_accelerator().type == NAME


def test_it_refuses_numpy_tensors_of_the_cpu_and_float64(device):
    ones = torch.ones(3, device=NAME)
    with pytest.raises(TypeError, match="numpy"):
        ones.numpy()
    with pytest.raises(RuntimeError, match="same device"):
        ones + torch.ones(3)
    with pytest.raises(TypeError, match="float64"):
        ones.double()
    device.has_float64 = True
    assert ones.double().sum().item() == 3


def test_it_counts_copies_waits_and_threads(device):
    with device.counting() as usage:
        values = torch.ones(5).to(NAME) * 2
        values[:2].cpu(), values.sum().item(), values[values > 0]
    assert (usage.bytes_up, usage.bytes_down, usage.waits) == (20, 8, 3)
    assert usage.threads == {"MainThread"}


def test_it_does_not_draw_from_the_generator_of_the_cpu():
    def drawn(seed):
        seed(0)
        return torch.rand(4, device=NAME).tolist()

    first = drawn(torch.manual_seed)
    assert first == drawn(torch.manual_seed) != drawn(torch.default_generator.manual_seed)
