"""The commands of docs/operate.md on real nodes, and its two examples of a changed model."""

import asyncio
import json
import shlex
import shutil
import subprocess
import sys
from contextlib import ExitStack, chdir, closing

import numpy as np
import pytest

from p2pfl.core.events import Evaluated, Started
from p2pfl.lan.credentials.certificates import Credentials
from p2pfl.lan.credentials.keys import SwarmKey
from p2pfl.learning.datasets import digits
from p2pfl.learning.numpy_learner import MLP
from p2pfl.learning.task import build_learner, find_task
from p2pfl.scenario.process_engine.guard import Guard
from tests.cli.commands import output, written
from tests.docs.reading import ROOT, steps
from tests.integration.nodes import PROGRAM, NodeProcess, accuracy, alive, p2pfl

pytestmark = pytest.mark.slow

PAGE = "docs/operate.md"
TASK = """
from p2pfl.learning.datasets import digits, load_folder
from p2pfl.learning.numpy_learner import MLP

reload_every_s = 0.5
def model(): return MLP(64, 32, 9)
def train_data(): return load_folder("samples")
def test_data():
    x, y = digits().test
    return x[y < 9], y[y < 9]
"""
CLASSES = {"anna": [0, 1, 2], "boris": [3, 4, 5], "clara": [6, 7, 8]}
QUICK = ["--interface", "lo", "--step-s", "0.02", "--set", "train.evaluate_every_s=0.2"]
QUICK += ["--set", "train.rest_s=0"]


class Devices:
    """A folder for each device, in which the page's commands are typed one after the other."""

    def __init__(self, folder, stack):
        self.commands = [step.text for step in steps(PAGE)]
        self._folder, self._stack, self._key = folder, stack, SwarmKey.new()
        self._guard = stack.enter_context(closing(Guard()))

    def path(self, device):
        if not (path := self._folder / device).exists():
            (path / "samples").mkdir(parents=True)
            written(path / "swarm.key", self._key.text)
            written(path / "task.py", TASK)
            shutil.copy(ROOT / "examples/grown_numpy.py", path / "grown.py")
        return path

    def give_samples(self, device, shift=0):
        (x, y), own = digits().train, CLASSES[device]
        labels = own[0] + (y[np.isin(y, own)] + shift) % 3
        np.savez(self.path(device) / "new.npz", x=x[np.isin(y, own)], y=labels)
        (self.path(device) / "new.npz").replace(self.path(device) / "samples/all.npz")

    def next(self, beginning):
        assert self.commands[0].startswith(beginning)
        return self.commands.pop(0)

    def start(self, command, name, device=None):
        words = shlex.split(command.replace("anna", name))[1:]
        path = self.path(device or name)
        node = NodeProcess(name, [*PROGRAM, *words, *QUICK], path, self._guard)
        node.state_dir = path / words[-1]
        node.tls = Credentials.observer(self._key).client_context()
        self._stack.callback(node.destroy)
        with chdir(path):
            node.start()
        return node

    async def type(self, command, device="anna"):
        program, *words = shlex.split(command)
        with chdir(self.path(device)):
            if program == "p2pfl":
                return await asyncio.to_thread(output, *words)
            return await asyncio.to_thread(subprocess.check_output, [program, *words])


def share_right(file, model, classes):
    x, y = digits().test
    with np.load(file) as weights:
        return np.mean((model.outputs(weights, x).argmax(1) == y)[np.isin(y, classes)])


@pytest.mark.skipif(sys.platform != "linux", reason="its processes need Linux")
async def test_an_operator_follows_the_page(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "home"))
    with ExitStack() as stack:
        at = Devices(tmp_path, stack)
        here, command = at.path("anna"), at.next("p2pfl node task.py")
        for name in CLASSES:
            at.give_samples(name)
        anna, boris, clara = [at.start(command, name) for name in CLASSES]
        await anna.until(lambda now: accuracy(now) > 0.9)
        # a fall is measured from the usual score, which a few good evaluations do not raise
        await anna.until(lambda _: np.median([e.accuracy for e in anna.events(Evaluated)]) > 0.8)

        code = json.loads(await at.type("p2pfl pair --at anna --json"))["code"]
        joining = at.next("p2pfl watch --join").replace("CODE", code)
        assert "3 nodes" in await at.type(f"{joining} --once --interface lo", "office")
        assert "wrote" in await at.type(f"{at.next('p2pfl export')} --interface lo", "office")
        assert "confirmed by" in await at.type(at.next("p2pfl rate 0.01"))
        await clara.until(lambda now: now["learning_rate"] < 0.02)
        await at.type(at.next("p2pfl rate reset"))

        at.give_samples("clara", shift=1)
        await anna.until(lambda now: now["score_fell"])
        assert "confirmed by boris" in await at.type(at.next("p2pfl deny"))
        assert "best" in await at.type(at.next("p2pfl models"))
        said = await at.type(at.next("p2pfl restore anna best"))
        assert "taken over by boris" in said
        await at.type("p2pfl export anna restored.npz")
        # the nodes train on without clara, so its classes fade; but its wrong labels must be gone
        x, y = digits().test
        with np.load(here / "restored.npz") as weights:
            answers = MLP(64, 32, 9).outputs(weights, x).argmax(1)
        assert np.mean((answers == 6 + (y + 1) % 3)[np.isin(y, CLASSES["clara"])]) < 0.2
        assert np.mean((answers == y)[y < 6]) > 0.7
        await clara.stop()

        said = await at.type(at.next("p2pfl restore anna initial"))
        await boris.until(lambda now: now["generation"] == 2)
        await at.type(said.partition("to undo this: ")[2].splitlines()[0])
        # each command that brings a model back works in another folder, and members read no path
        shown = await at.type("p2pfl status boris", "boris")
        assert str(tmp_path) not in json.dumps((await boris.status())["replaced"])
        for text, words in ((boris.errors, "for the whole swarm: "), (shown, "bring it back: ")):
            _, _, state_dir, model = shlex.split(text.rpartition(words)[2].splitlines()[0])
            await at.type(shlex.join(["p2pfl", "export", state_dir, "back.npz", "--model", model]))
            (here / "back.npz").unlink()
        await at.type("p2pfl allow clara --at anna")

        await anna.until(lambda now: len(alive(now)) == 1)
        assert "6, 7, 8" in await at.type(at.next("p2pfl retire"))
        await boris.until(lambda now: list(now["retired"].values()) == ["clara"])

        await at.type(at.next("p2pfl export"))
        await anna.stop()
        with chdir(here):
            refused = await p2pfl(*shlex.split(command.replace("task.py", "grown.py"))[1:], *QUICK)
        assert f'"Change the model" in {PAGE}' in refused.errors
        for device in "boris", "spare":
            shutil.copy(here / "old.npz", at.path(device))
        command = at.next("p2pfl node grown.py")
        anna = at.start(command, "anna")
        await anna.until(lambda _: "does not mix" in anna.errors)
        await boris.stop()
        boris = at.start(command, "boris")
        await anna.until(lambda now: alive(now) and accuracy(now) > 0.9)
        assert "anna-2" in await at.type("p2pfl export anna new.npz --model latest")
        assert share_right(here / "new.npz", MLP(64, 32, 32, 10), range(10)) > 0.8

        await anna.stop()
        await at.type(at.next("tar -c"))
        shutil.copy(here / "anna.tar.gz", at.path("spare"))
        await at.type(unpack := at.next("tar -x"), "spare")
        moved = at.start(command := at.next("p2pfl node grown.py"), "anna", "spare")
        await moved.until(alive)
        await moved.stop()
        assert (moved.id, moved.events(Started)[-1].resumed) == (anna.id, True)

        shutil.rmtree(moved.state_dir)
        await at.type(unpack, "spare")
        await at.type(at.next("rm "), "spare")
        restored = at.start(command, "anna", "spare")
        await restored.ready()
        await boris.until(lambda now: alive(now) == {restored.id} != {anna.id})
        assert "continuing at age" in restored.output.rpartition("\nnode ")[2]
        await at.type(f"p2pfl retire {anna.id[:8]} --at boris-2", "boris")

    unit = (ROOT / "examples/p2pfl-node.service").read_text()
    assert at.commands
    assert all(f"#     {command}\n" in unit for command in at.commands)  # they need a systemd


@pytest.mark.parametrize("kind", ["numpy", "torch"])
def test_a_grown_model_begins_with_the_outputs_of_the_old_one(kind, tmp_path):
    if kind == "torch":
        pytest.importorskip("torch", reason="torch is missing")
    shutil.copy(ROOT / f"examples/grown_{kind}.py", tmp_path / "grown.py")
    old, new, x = MLP(64, 32, 9), MLP(64, 32, 32, 10), digits().test[0]
    vector = np.random.default_rng(0).normal(0, 0.2, old.layout.size).astype(np.float32)
    stored = weights = old.layout.views(vector)
    if kind == "torch":
        names = "0.weight", "0.bias", "2.weight", "2.bias"
        stored = {name: array.T for name, array in zip(names, weights.values(), strict=True)}
    np.savez(tmp_path / "old.npz", **stored)
    task = find_task(str(tmp_path / "grown.py"), allow_code=True)
    learner = build_learner(task, swarm="kitchen", seed=0)
    arrays = learner.layout.views(learner.initial()).values()
    first = dict(zip(new.layout.views(learner.initial()), arrays, strict=True))
    if kind == "torch":
        first = {name: array.T for name, array in first.items()}
    np.testing.assert_allclose(new.outputs(first, x)[:, :9], old.outputs(weights, x), atol=1e-5)
    assert len(learner.class_rows) == 10  # so absent members' classes are still kept
