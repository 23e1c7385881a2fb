"""Quantisation-aware training, whose observers resize their buffers at the first batch."""

import pytest

from p2pfl.errors import TaskError
from tests.loop.programs import Loops, join, meet

torch = pytest.importorskip("torch")
quantization = pytest.importorskip("torch.ao.quantization")
ModuleWeights = pytest.importorskip("p2pfl.learning.pytorch.weights").ModuleWeights
nn = torch.nn

pytestmark = pytest.mark.filterwarnings(
    "ignore:torch.ao.quantization is deprecated", "ignore:Please use quant_min and quant_max"
)
X = torch.randn(2, 32, 4, generator=torch.Generator().manual_seed(0))


def prepared():
    model = nn.Sequential(quantization.QuantStub(), nn.Linear(4, 2))
    default = quantization.get_default_qat_qconfig("x86")  # its ranges lag too much for 40 steps
    model.qconfig = quantization.QConfig(*(one.with_args(averaging_constant=1) for one in default))
    return quantization.prepare_qat(model)


def train(x, mode):
    model = prepared()
    optimizer = torch.optim.SGD(model.parameters(), 0.2)
    options = {"members": 2, "steps": 40} if mode == "rounds" else {}
    with join(model, optimizer, **options) as swarm:
        if mode == "gossip":
            meet(swarm)
            with swarm.mixed():
                pass
        for _ in swarm.steps(40, wait_for=2) if mode == "epochs" else range(40):
            optimizer.zero_grad()
            nn.functional.mse_loss(model(x), x[:, :2]).backward()
            optimizer.step()
            swarm.step()
    return model


def calibrated_buffers(model):
    for layer in model.eval().modules():
        if hasattr(layer, "reset_min_max_vals"):
            layer.reset_min_max_vals()
    model(X[0])
    return [one.tolist() for one in model.buffers()]


@pytest.mark.ci_cases("rounds")
@pytest.mark.slow
@pytest.mark.parametrize("mode", ["epochs", "gossip", "rounds"])
def test_it_trains_and_equal_batches_make_the_observers_equal(mode, caplog):
    torch.manual_seed(0)
    a, b = Loops().together(a=lambda: train(X[0], mode), b=lambda: train(X[1], mode))
    assert nn.functional.mse_loss(a(X[0]), X[0, :, :2]) < 0.05
    if mode != "gossip":  # which leaves the weights different too
        assert "calibrate them on the same batches" in caplog.text
        assert calibrated_buffers(a) == calibrated_buffers(b)


def test_a_buffer_that_grows_cannot_be_averaged():
    weights = ModuleWeights(model := prepared(), buffers="average")
    model(X[0])
    with pytest.raises(TaskError, match=r"has grown to \(2,\).*run a batch in model"):
        weights.read()


def test_whatever_reads_a_local_buffer_leaves_it_resizable():
    model = prepared()
    model.register_buffer("drawn", X.double().flatten())
    weights = ModuleWeights(model)
    weights.compare_outputs()
    weights.restore(weights.state())
    weights.on_shown()
    weights.local_buffers()
    assert all(one.untyped_storage().resizable() for one in model.buffers())
