"""The Python listings of the last release's manual still run as they were printed.

A listing belongs to the first kind in `KINDS` whose pattern it has, and each kind has one test.
"""

import ast
import asyncio
import inspect
import re
import runpy
import shutil
import subprocess
import sys
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from aiohttp.test_utils import TestClient, TestServer

import p2pfl
from p2pfl.learning.datasets import digits
from p2pfl.learning.numpy_learner import MLP
from tests.build.test_arriving_data import until
from tests.compat.manual import pinned
from tests.loop.programs import Loops

torch = pytest.importorskip("torch")
pytestmark = pytest.mark.slow

HERE = Path(__file__).parent
MANUAL = pinned(HERE / "0.19/manual.txt")
FILES = "0.18"
"""The release whose table and sealed model the reader has. By `conftest.py`, it makes all cases
extended."""
KINDS = {
    # The first two have no call of p2pfl. The third needs the files of a whole roster of sites.
    "not run": r"import onnxruntime|^WORDS = |await node\.sum\(",
    "test": r"def test_\w+\((live_)?swarm",
    "script": r"def train\(rank",
    "application with samples": r"def add_sample\(",
    "prediction": r"predict\(tokens, lengths\)",
    "node": r"async with p2pfl\.start_node",
    "whole loop": r"^model = torch\.nn\.Linear\(64, 10\)",
    "loop": r"p2pfl\.join\(|in swarm\.|SwarmCallback",
    "program": "",
}
KEYBOARD = """
import torch

tokens, lengths = torch.arange(40).reshape(20, 2) % 5, torch.arange(20) % 2 + 1


class model(torch.nn.Embedding):
    def __init__(self):
        super().__init__(5, 5)

    def forward(self, tokens, lengths):
        return super().forward(tokens[torch.arange(len(tokens)), lengths - 1])


words = (tokens[torch.arange(20), lengths - 1] + 1) % 5
train_data = test_data = lambda: torch.utils.data.TensorDataset(tokens, lengths, words)
learning_rate = 1.0
"""


def kind_of(listing):
    return next(kind for kind, pattern in KINDS.items() if re.search(pattern, listing, re.M))


def each(kind):
    cases = [
        pytest.param(FILES, listing, id=name)
        for name, listing in MANUAL.items()
        if kind_of(listing) == kind
    ]
    return pytest.mark.parametrize(("release", "listing"), cases, indirect=["release"])


@pytest.fixture(autouse=True)
def _files_that_the_reader_has_made(release, listing, monkeypatch):
    for text in reversed(MANUAL.values()):
        if named := re.match(r"# (\w+\.py)\n", text):
            Path(named[1]).write_text(text, "utf-8")
    Path("listing.py").write_text(listing, "utf-8")
    Path("keyboard.py").write_text(KEYBOARD, "utf-8")
    Path("clinics").mkdir()
    shutil.copy("new.csv", "clinics/new-patients.csv")
    shutil.copy("sealed.safetensors", "model.safetensors")
    monkeypatch.syspath_prepend(Path.cwd())
    on_loopback = partial(p2pfl.start_node, bind="127.0.0.1", mdns=False)
    monkeypatch.setattr(p2pfl, "start_node", on_loopback)
    yield
    sys.modules.pop("train", None)


def side_by_side(program, members):
    """Run a program for each of so many readers, at unequal speeds in virtual time."""
    from tests.compat.readers import Reader

    loops, readers = Loops(), [Reader(rank, members) for rank in range(members)]
    for one in readers:
        loops.host(f"n{one.rank}", 0.0005 * (1 + one.rank))
    loops.together(**{f"n{one.rank}": partial(program, one) for one in readers})
    return readers


@each("loop")
@pytest.mark.filterwarnings("ignore:Secure RNG", "ignore:Full backward", "ignore:Optimal order")
def test_a_loop_learns_and_saves_a_good_model(release, listing):
    def program(reader):
        if "Trainer(" in listing:
            reader.run(listing)["trainer"].train()
        elif "p2pfl.join(" in listing:
            reader.run(listing)
        else:
            with reader.join("kitchen", reader.model, reader.optimizer):
                reader.run(listing)

    stated = re.search(r"(?:wait_for|members)=(\d)", listing)
    readers = side_by_side(program, int(stated[1]) if stated else 3)
    for one in readers:
        assert one.accuracy() > 0.8
        assert not stated or one.model.weight.equal(readers[0].model.weight)
        assert ".save" not in listing or one.saved[-1] > 0.8


@each("whole loop")
def test_a_loop_with_its_own_model_and_data_learns(release, listing):
    def program(reader):
        imports = {"torch": torch, "p2pfl": SimpleNamespace(join=reader.join)}
        models.append(reader.run(listing.replace("import p2pfl, torch", ""), **imports)["model"])

    models, (x, y) = [], map(torch.tensor, digits().test)
    side_by_side(program, 2)
    assert (models[0](x).argmax(1) == y).float().mean() > 0.8
    assert models[0].weight.equal(models[1].weight)
    assert torch.load("model.pt")["weight"].equal(models[0].weight)


@each("script")
def test_a_whole_script_ends_with_one_good_model_and_saves_its_best(release, listing, swarm):
    train, saves = runpy.run_path("listing.py")["train"], "torch.save" in listing
    arguments = {"epochs": 4, "path": str(Path("best.pt").absolute())} if saves else {}
    nodes = swarm(train, nodes=2, compute={"step_s": 0.02}, arguments=arguments)
    nodes.run()
    assert nodes.accuracy > 0.8
    assert nodes.consensus_distance == 0
    if saves:
        (x, y), (w1, b1, w2, b2) = map(torch.tensor, digits().test), torch.load("best.pt").values()
        assert (((x @ w1.T + b1).relu() @ w2.T + b2).argmax(1) == y).float().mean() > 0.8


@each("test")
def test_a_users_test_passes(release, listing, swarm, live_swarm):
    given = {"np": np, "digits": digits, "MLP": MLP, "SimpleNamespace": SimpleNamespace}
    names = runpy.run_path("listing.py", given | {"train": runpy.run_path("train.py")["train"]})
    for test in (value for name, value in names.items() if name.startswith("test_")):
        if inspect.iscoroutinefunction(test):
            asyncio.run(test(live_swarm))
        else:
            test(swarm)


@each("node")
async def test_a_node_runs_until_it_stops(release, listing, monkeypatch, capsys):
    start = p2pfl.start_node
    monkeypatch.setattr(
        p2pfl, "start_node", lambda *name, **own: start(*name, **own | {"cycles": 2})
    )
    listing = listing.replace("asyncio.run(main())", "await main()")
    await eval(compile(listing, "listing.py", "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT), {})
    assert "2 cycles are done" in capsys.readouterr().out


@each("prediction")
async def test_a_model_with_two_inputs_predicts_what_it_has_learnt(release, listing):
    task = runpy.run_path("keyboard.py")
    async with p2pfl.start_node(task="keyboard.py", state_dir="state/anna") as node:
        await until(lambda: node.model().age > 200)
        names = {"p2pfl": p2pfl, "node": node} | {one: task[one] for one in ("tokens", "lengths")}
        if "node." in listing:
            exec(listing, names)
    if "node." not in listing:
        exec(listing, names)
    words = names["words"] if "words" in names else names["outputs"].argmax(-1)
    assert words.tolist() == task["words"].tolist()


@each("application with samples")
async def test_an_application_serves_a_model_once_samples_have_arrived(release, listing):
    names, (x, y) = runpy.run_path("listing.py"), digits().train
    app = names["make_app"]("anna")
    async with TestClient(TestServer(app)) as client:
        assert (await client.post("/predict", json=x[:3].tolist())).status == 503
        for pixels, label in zip(x[:50].tolist(), y[:50].tolist(), strict=True):
            await client.post("/samples", json={"pixels": pixels, "label": label})
        node = app[names["NODE"]]
        await until(lambda: node.status()["rows"] == 40 and node.model().age > 0)
        answer = await (await client.post("/predict", json=x[:3].tolist())).json()
        assert [label in range(10) for label in answer["labels"]] == [True] * 3
        assert (await client.get("/health")).ok


@each("program")
def test_any_other_listing_runs_without_a_deprecation(release, listing):
    """Each has a process of its own, since a rule that it registers would stay."""
    assert not re.search(r"start_node|join\(", listing), "that process would not stay on loopback"
    done = subprocess.run([sys.executable, "listing.py"], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert "deprecated" not in done.stderr
