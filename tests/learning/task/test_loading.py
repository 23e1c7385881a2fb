"""What a task file draws and imports while it loads."""

import importlib
import os
import subprocess
import sys

import numpy as np
import pytest

from p2pfl.errors import StateError, TaskError
from p2pfl.learning.partition import parse_shard
from p2pfl.learning.private.generators import secret_generators
from p2pfl.learning.seeding import Generators
from p2pfl.learning.simulated import poison
from p2pfl.learning.task import build_learner, find_task, prepare

HEAD = """
import random
import numpy as np
from p2pfl.learning.numpy_learner import MLP
def model(): return MLP(1, 2)
def rows(x): return np.float32(x)[:, None], np.arange(len(x)) % 2
"""
SPLIT = """
def train_data(): return rows({0}[:30])
def test_data(): return rows({0}[30:])
"""
SHUFFLED = SPLIT.format("np.random.permutation(60)")


def written(folder, body, seed=0):
    folder.mkdir(exist_ok=True)
    (folder / "drawing.py").write_text(HEAD + body)
    return find_task(str(folder / "drawing.py"), allow_code=True, seed=seed)


def inputs(task):
    parts = prepare(task, "swarm")
    return [set(part[0].ravel().tolist()) for part in (parts.train, parts.test)]


@pytest.mark.parametrize(
    "body",
    [
        SHUFFLED,
        SPLIT.format("random.sample(range(60), 60)"),
        SPLIT.format("np.random.default_rng().permutation(60)"),
        "from numpy.random import default_rng\nrng = default_rng()"
        + SPLIT.format("rng.permutation(60)"),
        "order = np.random.default_rng().permutation(60)" + SPLIT.format("order"),
        "order = np.random.permutation(60)" + SPLIT.format("order"),
        "def train_data(): return rows(np.random.rand(30))\ntest_data = train_data",
    ],
)
def test_nodes_hold_out_the_same_rows_and_train_on_none_of_them(tmp_path, body):
    before = np.random.get_bit_generator()
    train, test = inputs(written(tmp_path, body))
    assert not train & test
    assert inputs(written(tmp_path, body)) == [train, test] != inputs(written(tmp_path, body, 1))
    assert np.random.get_bit_generator() is before


def test_a_generator_without_a_seed_stays_secret_in_private_steps_and_outside_a_task():
    def draws():
        with Generators(0).loading():
            rng = np.random.default_rng()
            with secret_generators(os.urandom):
                secret = rng.random()
            return rng.random(), secret

    first, second = ((*draws(), np.random.default_rng().random()) for _ in range(2))
    assert np.equal(first, second).tolist() == [True, False, False]


def test_a_split_is_recognised_though_its_training_rows_get_noise(tmp_path):
    noisy = SHUFFLED.replace("[:30]", "[:30] + np.random.normal(0, 0.01, 30)")
    train, test = inputs(written(tmp_path, noisy))
    assert not set(map(round, train)) & test


@pytest.mark.parametrize(
    "body",
    [SHUFFLED, "np.random.seed(7)\ntrain_data = test_data = lambda: rows(np.random.rand(30))"],
)
def test_an_attack_on_the_data_leaves_the_test_rows_as_they_are(tmp_path, monkeypatch, body):
    task = written(tmp_path, body)
    assert inputs(poison.poisoned(task, "label-flip")) == inputs(task)
    monkeypatch.setattr(poison, "triggered", lambda x: x)
    assert inputs(poison.triggered_test(task))[1] < inputs(task)[1]


def test_a_task_that_seeds_itself_draws_as_a_script_does(tmp_path):
    body = "np.random.seed(7)\ntrain_data = test_data = lambda: rows(np.random.randn(11))"
    script = np.random.RandomState(7)
    expected = [set(np.float32(script.randn(11)).tolist()) for _ in range(2)]
    assert inputs(written(tmp_path, body)) == expected
    assert "data_seed" not in build_learner(written(tmp_path, body), swarm="s", seed=0).state()


@pytest.mark.slow
def test_torch_is_seeded_though_the_task_is_the_first_to_import_it(tmp_path):
    (tmp_path / "halves.py").write_text(
        "import torch\nfrom torch.utils.data import random_split\n"
        "rows = [(x, at % 2) for at, x in enumerate(torch.rand(40, 1))]\n"
        "def train_data(): return random_split(rows, [20, 20])[0]\n"
        "def test_data(): return random_split(rows, [20, 20])[1]\n"
        "def model(): return torch.nn.Linear(1, 2)\n"
    )
    code = (
        "from p2pfl.learning.task import find_task, prepare\n"
        "a, b = (prepare(find_task('halves.py', allow_code=True), 's') for _ in 'ab')\n"
        "assert (a.test.inputs() == b.test.inputs()).all()\n"
        "assert not {*a.test.inputs().flat} & {*b.train.inputs().flat}\n"
    )
    subprocess.run([sys.executable, "-c", code], cwd=tmp_path, check=True)


def test_steps_draw_by_node_and_anew_each_time(tmp_path):
    noisy = (
        "class Noisy(MLP):\n"
        "    def gradient(self, weights, x, y, out):\n"
        "        out['weight'][:] = out['bias'][:] = np.random.rand()\n"
        "        return 0.0\n"
        "def model(): return Noisy(1, 2)\n"
    )

    def moves(seed):
        learner = build_learner(written(tmp_path, SHUFFLED + noisy), swarm="s", seed=seed)
        return [learner.step(learner.initial(), 1, None).delta[0] for _ in range(2)]

    assert moves(1) == moves(1)
    assert len({*moves(1), *moves(2)}) == 4


def test_resuming_warns_unless_the_rows_were_drawn_from_the_same_seed(tmp_path, caplog):
    learner = build_learner(written(tmp_path, SHUFFLED), swarm="s", seed=0)
    state = dict(learner.state())
    learner.restore(state)
    assert not caplog.text
    del state["data_seed"]  # as release 0.5 saved it
    learner.restore(state)
    assert "some of its test rows" in caplog.text


def test_a_checkpoint_of_another_data_seed_is_refused(tmp_path):
    state = build_learner(written(tmp_path, SHUFFLED), swarm="s", seed=0).state()
    other = build_learner(written(tmp_path, SHUFFLED, seed=1), swarm="s", seed=0)
    with pytest.raises(StateError, match="trained with data_seed = 0, now 1"):
        other.restore(state)


def test_a_reload_keeps_a_random_split(tmp_path):
    task = written(tmp_path, SHUFFLED + "reload_every_s = 1")
    assert build_learner(task, swarm="s", seed=0).reload() == ""


@pytest.mark.parametrize("file", ["neighbour.py", "parts/neighbour.py"])
@pytest.mark.parametrize("is_on_path", [False, True])
def test_each_task_imports_its_own_neighbours(tmp_path, monkeypatch, file, is_on_path):
    for number in (1, 2):
        path = tmp_path / str(number) / file
        path.parent.mkdir(parents=True)
        path.write_text(f"values = [{number}] * 60")
        if is_on_path:  # as pytest leaves the folders of its tests
            monkeypatch.syspath_prepend(tmp_path / str(number))
    body = f"from {file[:-3].replace('/', '.')} import values" + SPLIT.format("values")
    assert [inputs(written(tmp_path / name, body))[0] for name in "121"] == [{1}, {2}, {1}]


@pytest.mark.parametrize("add", ["append(", "insert(0, "])
def test_each_task_imports_from_the_folder_that_it_puts_on_the_path(tmp_path, monkeypatch, add):
    monkeypatch.setattr(sys, "path", list(sys.path))
    for name in "12":
        (tmp_path / name / "src").mkdir(parents=True)
        (tmp_path / name / "src" / "distant.py").write_text(f"values = [{name}] * 60")
    body = (
        f"import os, sys\nsys.path.{add}os.path.join(os.path.dirname(__file__), 'src'))\n"
        "from distant import values" + SPLIT.format("values")
    )
    assert [inputs(written(tmp_path / name, body))[0] for name in "121"] == [{1}, {2}, {1}]
    relying = "from distant import values" + SPLIT.format("values")
    assert inputs(written(tmp_path / "3", relying))[0] == {1}


@pytest.mark.parametrize("is_imported_first", [False, True])
def test_what_a_program_sets_on_a_tasks_module_holds(tmp_path, monkeypatch, is_imported_first):
    def value(folder):
        body = "import knobs" + SPLIT.format("([knobs.VALUE] * 60)")
        return inputs(written(tmp_path / folder, body))[0].pop()

    for name in "12":
        (tmp_path / name).mkdir()
        (tmp_path / name / "knobs.py").write_text(f"VALUE = {name}")
    sys.modules.pop("knobs", None)
    if is_imported_first:
        monkeypatch.syspath_prepend(tmp_path / "1")
    else:
        value("1")
    knobs = importlib.import_module("knobs")
    with monkeypatch.context() as patch:
        patch.setattr(knobs, "VALUE", 7)
        assert [value(name) for name in "121"] == [7, 2, 7]
    assert value("1") == 1


def test_what_a_task_sets_on_its_module_does_not_reach_the_next_load(tmp_path):
    (tmp_path / "knobs.py").write_text("VALUE = 1")
    body = "import knobs\nknobs.VALUE += 1" + SPLIT.format("([knobs.VALUE] * 60)")
    assert [inputs(written(tmp_path, body))[0] for _ in range(2)] == [{2}, {2}]


@pytest.mark.parametrize("is_imported_by_program", [False, True])
def test_a_value_holds_in_a_module_that_only_a_function_imports(tmp_path, is_imported_by_program):
    (tmp_path / "knobs.py").write_text("VALUE = 1")
    body = SPLIT.format("([__import__('knobs').VALUE] * 60)")
    task = written(tmp_path, body)
    if not is_imported_by_program:
        assert inputs(task)[0] == {1}
    importlib.import_module("knobs").VALUE = 7
    assert inputs(written(tmp_path, body))[0] == {7}


@pytest.mark.parametrize("call", ["random.Random()", "np.random.RandomState()", "random.Random(1)"])
def test_a_generator_that_no_seed_reaches_is_named_once(tmp_path, caplog, call):
    for _ in range(2):
        written(tmp_path, f"rng = {call}{SHUFFLED}")
    assert caplog.text.count(f"{call} has no seed") == call.endswith("()")


def test_a_shard_holds_whole_owners(tmp_path):
    def samples(shard, owners="['cy'] * 20 + ['al'] * 3 + ['bo'] * 7"):
        task = written(tmp_path, f"{SHUFFLED}def owners(): return {owners}")
        return build_learner(task, swarm="s", seed=0, shard=parse_shard(shard, "owners")).samples

    assert [samples(shard) for shard in ("1/3", "2/3", "3/3", "1/2")] == [3, 7, 20, 23]
    with pytest.raises(TaskError, match="3 owners cannot give 4 nodes"):
        samples("1/4")
    with pytest.raises(TaskError, match="one for each of 30"):
        samples("1/2", "[1, 2]")
