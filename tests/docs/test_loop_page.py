"""The gossip loop and the recipe for Fabric of docs/training-loop.md, run as printed."""

from functools import partial
from types import SimpleNamespace

import pytest

import p2pfl
from p2pfl.learning.datasets import digits
from tests.docs.reading import steps
from tests.docs.test_service_page import in_readme
from tests.loop.programs import Loops

torch = pytest.importorskip("torch", reason="torch is missing")
pytestmark = pytest.mark.slow

PAGE = "docs/training-loop.md"


def network():
    nn = torch.nn
    return nn.Sequential(nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, 10))


def accuracy_of(weights):
    """Score a `state_dict` on all ten digits, in a module that nothing wraps."""
    (model := network()).load_state_dict(weights)
    x, y = map(torch.tensor, digits().test)
    return (model(x).argmax(1) == y).float().mean().item()


@pytest.fixture
def script(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (listing,) = steps(PAGE)
    (file := tmp_path / listing.name).write_text(listing.text)
    return file


def test_the_gossip_loop_learns_all_digits_once_a_second_device_has_come(swarm, script):
    nodes = swarm(f"{script}:train", nodes=2, compute={"step_s": 0.001})
    nodes.kill("n2")
    nodes.run(seconds=0.6)
    assert 0.4 < nodes.accuracy < 0.5
    nodes.heal()
    nodes.run(seconds=1.6)
    assert nodes.trace.accuracy[-1].min() > 0.9


@pytest.mark.parametrize("by_epochs", [False, True], ids=["gossip", "by epochs"])
def test_the_recipe_for_fabric_saves_a_model_of_both_devices_digits(
    by_epochs, tmp_path, monkeypatch
):
    fabric = pytest.importorskip("lightning.fabric", reason="lightning is missing")
    monkeypatch.chdir(tmp_path)
    recipe = in_readme("fabric.setup(", PAGE)
    if by_epochs:
        recipe = recipe.replace("range(20)", "swarm.epochs(20, loader, wait_for=2)")
        recipe = recipe.replace("targets in loader", "targets in epoch")

    def program(rank):
        x, y = map(torch.tensor, digits().train)
        rows = torch.utils.data.TensorDataset(x[y % 2 == rank], y[y % 2 == rank])
        torch.manual_seed(0)
        names = {
            "model": (model := network()),
            "optimizer": torch.optim.AdamW(model.parameters(), lr=0.01),
            "loader": torch.utils.data.DataLoader(rows, batch_size=64, shuffle=True),
            "torch": torch,
            "Fabric": partial(fabric.Fabric, accelerator="cpu"),
            "p2pfl": SimpleNamespace(join=partial(p2pfl.join, name=f"n{rank}", quiet=True)),
        }
        exec(recipe.replace("last.ckpt", f"{rank}.ckpt"), names)
        return torch.load(f"{rank}.ckpt")["model"]

    first, second = Loops().together(n0=partial(program, 0), n1=partial(program, 1))
    assert min(accuracy_of(first), accuracy_of(second)) > 0.85
    assert not by_epochs or all(first[name].equal(second[name]) for name in first)
