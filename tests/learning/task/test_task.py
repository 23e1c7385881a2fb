"""Tasks: built in or from a file, and one clear sentence where they cannot be used."""

import hashlib
import sys
import textwrap
from dataclasses import replace
from importlib.resources import files
from itertools import pairwise

import numpy as np
import pytest

from p2pfl.errors import CodeError, TaskError
from p2pfl.learning.partition import Partition, Shard, shards
from p2pfl.learning.task import Task, build_learner, find_task, prepare, with_hyperparameters

GOOD = """
import numpy as np
from p2pfl.learning.numpy_learner import SoftmaxRegression

def model():
    return SoftmaxRegression(2, 2)

def train_data():
    return np.arange(200.0).reshape(100, 2) / 200, np.arange(100) % 2

def test_data():
    return np.zeros((4, 2)), np.array([0, 1, 0, 1])
"""


@pytest.fixture
def write(tmp_path):
    """Writes a task file."""

    def write(*parts):
        path = tmp_path / "mine.py"
        path.write_text("\n".join(textwrap.dedent(part) for part in parts))
        return str(path)

    return write


def built(path):
    return build_learner(find_task(path, allow_code=True), swarm="test", seed=0)


def failing(path):
    with pytest.raises(TaskError) as caught:
        built(path)
    return str(caught.value)


# --- built in -----------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "widths"),
    [
        ("digits", (64, 32, 10)),
        ("digits-numpy", (64, 32, 10)),
        ("mnist5k", (784, 128, 10)),
        ("breast-cancer", (30, 2)),
    ],
)
def test_a_built_in_task_has_the_model_that_is_promised_and_learns(name, widths):
    learner = built(name)
    assert learner.layout.size == sum((a + 1) * b for a, b in pairwise(widths))
    weights = learner.initial()
    before = learner.evaluate(weights)
    after = learner.evaluate(weights + learner.step(weights, 200, None).delta)
    assert after.accuracy > max(0.8, before.accuracy)
    assert after.loss < before.loss


# --- a file -------------------------------------------------------------------------------------


def test_a_file_with_three_functions_is_a_task(write):
    path = write(GOOD)
    task = find_task(path, allow_code=True)
    assert (task.name, str(task.path)) == ("mine.py", path)
    assert (task.batch_size, task.rate) == (16, 0.1)
    assert built(path).layout.size == 6


def test_optional_functions_and_constants_are_taken(write):
    path = write(
        GOOD,
        """
        batch_size, learning_rate, weight_decay = 4, 0.25, 0.5
        def metrics(outputs, targets):
            return {"rows": len(targets)}
        """,
    )
    learner = built(path)
    assert learner.evaluate(learner.initial()).metrics == {"rows": 4}
    assert learner.step(learner.initial(), 1, None).learning_rate == 0.25
    task = find_task(path, allow_code=True)
    assert (task.batch_size, task.weight_decay) == (4, 0.5)


def test_a_torch_file_uses_its_own_loss_and_optimizer(write):
    path = write(
        GOOD,
        """
        import torch
        def model():
            return torch.nn.Linear(2, 2)
        def loss(outputs, targets):
            return outputs.square().mean()
        def optimizer(parameters):
            return torch.optim.Adam(parameters, lr=0.03)
        """,
    )
    learner = built(path)
    assert learner.step(learner.initial(), 1, None).learning_rate == 0.03


def test_a_file_may_import_its_neighbours_and_define_dataclasses(write, tmp_path):
    (tmp_path / "beside_the_task.py").write_text("WIDTH = 2\n")
    path = write(
        "from __future__ import annotations",
        GOOD,
        """
        from dataclasses import dataclass
        from beside_the_task import WIDTH
        @dataclass
        class Options:
            width: int = WIDTH
        """,
    )
    assert built(path).layout.size == 6


def test_a_shard_takes_its_part_of_the_training_data_only(write):
    task = find_task(write(GOOD), allow_code=True)
    shard = Shard(1, 4, Partition("dirichlet", 1.0), seed=3)
    parts = prepare(task, "test")
    mine = shards(parts.train[1], 4, shard.partition, seed=3)[1]
    expected = parts.learner((parts.train[0][mine], parts.train[1][mine]), 0)
    learner = build_learner(task, swarm="test", seed=0, shard=shard)
    steps = (one.step(learner.initial(), 3, None).delta for one in (learner, expected))
    np.testing.assert_array_equal(*steps)
    assert learner.evaluate(learner.initial()).samples == 4


# --- errors --------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("text", "expected_text"),
    [
        ("digts", "no task 'digts': did you mean 'digits'?; or give the path of a Python file"),
        ("cats", "built in are digits, digits-numpy, mnist5k, digits-linear"),
        ("~no-user/such.py", "~no-user/such.py: no such file; 'p2pfl init ~no-user/such.py'"),
        ("no/such.py", "no/such.py: no such file; 'p2pfl init no/such.py' writes a template"),
    ],
)
def test_an_unknown_task_gets_a_hint(text, expected_text):
    with pytest.raises(TaskError) as caught:
        find_task(text)
    assert expected_text in str(caught.value)


def test_a_file_runs_only_where_that_is_allowed(tmp_path):
    path = tmp_path / ".py"
    path.write_text("raise SystemExit('it ran')")
    with pytest.raises(CodeError, match=f"^{path} is a program"):
        find_task(str(path))


def test_a_file_that_is_not_python_is_refused(tmp_path):
    (tmp_path / "task.toml").touch()
    with pytest.raises(TaskError, match=r"task.toml: is not a Python file"):
        find_task(str(tmp_path / "task.toml"), allow_code=True)


@pytest.mark.parametrize(
    ("source", "expected_text"),
    [
        ("import numpy\ndef model(:\n", "line 2: SyntaxError: invalid syntax"),
        ("x = 1\n\nx / 0\n", "line 3: running the file: ZeroDivisionError: division by zero"),
        (
            "import no_such_thing\n",
            "line 1: running the file: ModuleNotFoundError: No module named",
        ),
        ("import sys\nsys.exit(3)\n", "line 2: running the file: SystemExit: 3"),
    ],
)
def test_a_file_that_cannot_be_run_names_its_line(write, source, expected_text):
    message = failing(path := write(source))
    assert message.startswith("mine.py")
    assert expected_text in message
    for name in ("mine", "p2pfl_task_mine"):
        assert getattr(sys.modules.get(name), "__file__", None) != path


@pytest.mark.parametrize(
    ("change", "expected_text"),
    [
        ("del model", "mine.py: has no function 'model'; define model()"),
        ("traindata = train_data; del train_data", "'train_data', did you mean 'traindata'?"),
        ("del test_data", "has no function 'test_data'; define test_data()"),
        ("train_data = 3", "mine.py: train_data is 3, expected a function"),
        ("loss = 0.5", "mine.py: loss is 0.5, expected a function"),
        (
            "model = lambda: 3",
            "model() gives int, expected a torch.nn.Module, a scikit-learn estimator or",
        ),
        ("model = lambda: None", "model() gives NoneType, expected"),
        ("import p2pfl.learning.numpy_learner as n; model = lambda: n.MLP", "the class MLP itself"),
        ("model = lambda: SoftmaxRegression(3, 2)", "x of shape (100, 2) does not fit MLP"),
        ("train_data = lambda: {}", "train_data() gives dict, expected (x, y)"),
        ("test_data = lambda: (1, 2, 3)", "test_data() gives tuple of 3, expected (x, y)"),
        ("train_data = lambda: ([[0, np.nan]], [1])", "train_data(): x has NaN in 1 of 1 rows"),
        ("train_data = lambda: (np.zeros((3, 2)), [0])", "x has 3 rows but y has 1"),
        ("train_data = lambda: 1 / 0", "train_data(): ZeroDivisionError"),
        ("def loss(o, t): ...", "loss is for torch, not for MLP"),
        ("def optimizer(p): ...", "optimizer is for torch"),
        ("def learner(*given): ...", "learner() gives NoneType without 'layout'"),
        ("batch_size = 0", "mine.py: batch_size is 0, must be >= 1"),
        ("batch_size = 1.5", "batch_size is 1.5, must be >= 1"),
        ("learning_rate = -1", "learning_rate is -1, must be > 0"),
        ("learning_rate = float('nan')", "learning_rate is nan, must be > 0"),
        ("weight_decay = '0'", "weight_decay is '0', must be >= 0"),
        ("buffers = 'mixed'", "buffers is 'mixed', must be statistics, local or average"),
    ],
)
def test_an_invalid_definition_is_a_clear_error(write, change, expected_text):
    assert expected_text in failing(write(GOOD, change))


@pytest.mark.parametrize(
    ("change", "expected_text"),
    [
        ("model = lambda: nn.Linear(3, 2)", "(16, 2) float32, (16,) int64: RuntimeError: mat1"),
        ("model = lambda: nn.Linear(2, 1)", "y has class 1, the model gives 1 outputs"),
        ("model = lambda: nn.ReLU()", "ReLU with no parameter to train"),
        ("optimizer = lambda p: 3", "optimizer() gives int"),
        ("optimizer = lambda p: 1 / 0", "optimizer() or scheduler(): ZeroDivisionError"),
        ("loss = lambda o, t: o", "loss() gives Tensor of shape (16, 2)"),
        ("loss = lambda o, t: o.no", "AttributeError: 'Tensor' object has no attribute 'no'"),
    ],
)
def test_an_invalid_torch_definition_is_a_clear_error(write, change, expected_text):
    torch = "from torch import nn\nmodel = lambda: nn.Linear(2, 2)"
    message = failing(write(GOOD, torch, change)).replace("shape (8, 2)", "shape (16, 2)")
    assert expected_text in message.replace("addmm: ", "")  # newer torch names the operation


def test_the_line_inside_the_users_function_is_named(write):
    path = write(GOOD, "def train_data():\n    rows = 0\n    return 1 / rows\n")
    line = GOOD.count("\n") + 4
    assert failing(path).startswith(f"mine.py, line {line}: train_data(): ZeroDivisionError")


def test_a_task_is_checked_wherever_it_comes_from():
    with pytest.raises(TaskError, match="x: model is 3, expected a function"):
        Task(name="x", model=3, train_data=dict, test_data=dict)


def test_a_task_can_be_given_another_learning_rate_and_batch_size():
    task = with_hyperparameters(find_task("digits-numpy"), learning_rate=0.01, batch_size=4)
    assert (task.learning_rate, task.batch_size) == (0.01, 4)
    assert with_hyperparameters(task) is task
    learner = build_learner(task, swarm="r", seed=3)
    assert learner.step(learner.initial(), 1, None).learning_rate == 0.01


def test_a_learning_rate_for_a_task_with_its_own_optimizer_is_refused():
    own = replace(find_task("digits"), name="mine.py", optimizer=lambda parameters: None)
    assert with_hyperparameters(own, batch_size=4).batch_size == 4
    with pytest.raises(TaskError, match=r"mine\.py: optimizer\(\) brings .* in that function"):
        with_hyperparameters(own, learning_rate=0.01)


def test_a_learner_names_its_task_by_a_digest_that_line_ends_do_not_change(tmp_path):
    source = files("p2pfl.learning").joinpath("templates/numpy_task.py").read_bytes()
    source += b"reload_every_s = 60\n"

    def digest(task):
        return build_learner(find_task(task, allow_code=True), swarm="s", seed=0).task_digest

    def of_file(name, text):
        (tmp_path / name).write_bytes(text)
        return digest(str(tmp_path / name))

    assert of_file("here.py", source) == hashlib.sha256(source).hexdigest()[:12]
    assert of_file("windows.py", source.replace(b"\n", b"\r\n")) == of_file("unix.py", source)
    assert digest("digits-numpy") == hashlib.sha256(b"digits-numpy").hexdigest()[:12]
