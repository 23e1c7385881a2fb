"""A task's saved model in another process: `p2pfl.load(path, task=...)` and `p2pfl serve`."""

import asyncio
import json
from contextlib import asynccontextmanager
from dataclasses import make_dataclass
from types import SimpleNamespace

import aiohttp
import numpy as np
import pytest

import p2pfl
from p2pfl.errors import CodeError, ConfigError, TaskError
from p2pfl.learning.numpy_learner import MLP
from p2pfl.ports import Predictor
from p2pfl.prediction import task_model, task_server
from p2pfl.prediction.following import Served
from p2pfl.prediction.server import MODEL_HEADER
from p2pfl.prediction.task_server import TaskServer
from p2pfl.saved_models import read_model
from p2pfl.storage import checkpoint_file
from p2pfl.storage.export import export

X = np.random.default_rng(0).normal(size=(60, 3)).astype(np.float32)
TASK = """
import numpy as np
from p2pfl.learning.numpy_learner import MLP
classes, preprocessing = ["low", "high"], "words of May"
def model(): return MLP(3, 2)
def train_data():
    x = np.load(__file__ + ".npy")
    return x, (x[:, 0] > 0).astype(int)
test_data = train_data
"""


async def train(task, state, cycles=2, **options):
    """Run a node, and return the model that it gives its own program."""
    options |= {"state_dir": state, "bind": "127.0.0.1", "mdns": False, "seed": 0}
    options["train"] = {"cycle_min_s": 0, "cycle_target_s": 0.002}
    async with p2pfl.start_node(task=task, cycles=cycles, **options) as node:
        await node.stopped()
    return node.model()


@pytest.fixture
async def trained(tmp_path):
    (task := tmp_path / "task.py").write_text(TASK)
    np.save(f"{task}.npy", X)
    return task, tmp_path / "state", await train(task, tmp_path / "state")


async def test_a_directory_and_an_export_predict_as_the_node_without_its_data(trained, tmp_path):
    task, state, own = trained
    (tmp_path / "task.py.npy").unlink()
    export(state, tmp_path / "model.safetensors")
    for path in (state, tmp_path / "model.safetensors"):
        model = p2pfl.load(path, task=task)
        np.testing.assert_array_equal(model.predict(X), own.predict(X))
        assert (model.classes, model.age) == (["low", "high"], own.age)


async def test_it_follows_the_node_and_outlasts_a_damaged_file(trained, monkeypatch, caplog):
    task, state, _ = trained
    monkeypatch.setattr(task_model, "POLL_S", 0)
    model = p2pfl.load(state, "latest", task=task)
    first, age = model.id, model.age
    await train(task, state, 4)
    assert model.id != first
    assert model.age > age
    expected = model.predict(X)
    for file in state.rglob("*.safetensors"):
        file.write_bytes(b"torn")
    np.testing.assert_array_equal(model.predict(X), expected)
    assert "stays in service" in caplog.text


@pytest.mark.parametrize(
    ("old", "new", "said"),
    [
        ("May", "June", "'preprocessing' differs"),
        ('"low", "high"', '"high", "low"', "'classes' differs"),
        ("MLP(3, 2)", "MLP(4, 2)", "of shape"),
    ],
)
async def test_a_task_that_builds_another_model_is_refused(trained, old, new, said):
    task, state, _ = trained
    (other := task.with_name("other.py")).write_text(TASK.replace(old, new))
    with pytest.raises(TaskError, match=said):
        p2pfl.load(state, task=other)


async def test_a_task_file_runs_only_if_the_user_has_named_it(trained):
    task, state, _ = trained
    with pytest.raises(ConfigError, match="task=FILE"):
        p2pfl.load(state)
    with pytest.raises(ConfigError, match="has no trained weights"):
        p2pfl.load(task)
    with pytest.raises(CodeError):
        task_model.follow_task(state, None, None, read_model(state), allow_code=False)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["SGDClassifier", "MLPRegressor"])
async def test_an_estimator_takes_its_size_from_the_weights(tmp_path, kind):
    from sklearn.linear_model import SGDClassifier
    from sklearn.neural_network import MLPRegressor

    make, y = (SGDClassifier, X.argmax(1)) if kind == "SGDClassifier" else (MLPRegressor, X[:, :2])
    task = SimpleNamespace(model=make, train_data=(X, y), test_data=(X, y))
    own = await train(task, tmp_path)
    np.testing.assert_allclose(p2pfl.load(tmp_path, task=task).predict(X), own.predict(X), 1e-6)


@pytest.mark.slow
async def test_columns_are_found_by_name_and_scaled(tmp_path):
    import pandas as pd

    rows = pd.DataFrame(100 * X + 7, columns=["a", "b", "c"])
    data = rows, X.argmax(1)
    task = SimpleNamespace(model=MLP(3, 3), train_data=data, test_data=data, swarm_scaling=True)
    expected = (await train(task, tmp_path)).predict(rows.to_numpy())
    model = p2pfl.load(tmp_path, task=task)
    for given in (rows[["c", "a", "b"]], rows.to_dict("list")):
        np.testing.assert_array_equal(model.predict(given), expected)
    with pytest.raises(TaskError, match="lack the column 'b'"):
        model.predict(rows[["c", "a"]])


@pytest.mark.slow
async def test_a_frame_and_a_row_are_converted_as_in_training(tmp_path):
    import pandas as pd

    torch = pytest.importorskip("torch", reason="torch is missing")
    rows = pd.DataFrame({"a": range(60), "b": X[:, 0] > 0, "c": pd.array(range(60, 0, -1))})
    data = rows, X.argmax(1)
    task = SimpleNamespace(model=lambda: torch.nn.Linear(3, 3), train_data=data, test_data=data)
    model, turned = await train(task, tmp_path), rows[["c", "b", "a"]].assign(note="text")
    expected = model.predict(rows.to_numpy(float))
    np.testing.assert_array_equal(model.predict(turned), expected)
    for one in (turned.iloc[7], turned.iloc[7].to_dict()):
        np.testing.assert_allclose(model.predict(one), expected[7:8], 1e-5)
    np.testing.assert_array_equal(model.predict(**rows.to_dict("list")), expected)
    assert model.predict(turned[:0]).shape == (0, 3)
    for bad, said in [
        (rows.rename(columns=str.upper), "lack the column 'a'"),
        (rows.iloc[0].rename(str.upper), "lack the column 'a'"),
        (rows[["a", "a", "b", "c"]], "several columns 'a'"),
        (rows.assign(b="yes"), "column 'b' of the rows is not numeric"),
        (rows.assign(c=np.nan), "column 'c' of the rows has NaN"),
    ]:
        with pytest.raises(TaskError, match=said):
            model.predict(bad)


@pytest.mark.parametrize("fault", [OSError("no handles"), KeyError("a bug"), "previous"])
async def test_a_read_that_has_failed_is_repeated(trained, monkeypatch, fault):
    task, state, _ = trained
    source = task_model.follow_task(state, "latest", str(task), read_model(state), allow_code=True)
    source.refresh()
    await train(task, state, 4)
    read = checkpoint_file.read

    def failing(path, **options):
        if fault != "previous":
            raise fault
        if path.name == checkpoint_file.NEWEST:
            raise OSError("no handles")
        return read(path, **options)

    with monkeypatch.context() as patch:
        patch.setattr(checkpoint_file, "read", failing)
        assert not source.refresh()
    assert source.refresh()
    assert source.model.id == p2pfl.load(state, "latest", task=task).id


@asynccontextmanager
async def client_of(state):
    source = task_model.follow_task(state, None, None, read_model(state), allow_code=True)
    async with (
        TaskServer(source, 10**6).listening("127.0.0.1", 0) as address,
        aiohttp.ClientSession(f"http://{address}") as client,
    ):
        yield client


async def test_the_server_answers_with_the_outputs(trained):
    _, state, own = trained
    async with client_of(state) as client:
        answer = await client.post("/v1/predict", json=X.tolist())
        found, about = await answer.json(), await (await client.get("/v1/model")).json()
    np.testing.assert_allclose(found["outputs"], own.predict(X))
    assert found["model"] == answer.headers[MODEL_HEADER] == about["model"]
    assert about["classes"] == ["low", "high"]


async def test_a_bad_request_gets_a_sentence(trained, monkeypatch):
    monkeypatch.setattr(task_server, "OUTPUTS_MAX", 10)
    bodies = {
        "a,b\n1,2": "not JSON",
        "[" * 100_000: "not JSON",
        "[]": "no samples",
        '{"x": []}': "no samples",
        '{"x": [1], "y": [1, 2]}': "the model refuses",
        "[[1, 2, 3], [1]]": "the model refuses",
        '[[1, "2", 3]]': "texts, or finite numbers",
        "[[1, null, 3]]": "finite numbers",
        "[[1, NaN, 3]]": "finite numbers",
        "[" * 80 + "1" + "]" * 80: "the model refuses",
        "[[1, 2]]": "the model refuses these samples: ",
        "[1, 2, 3]": "send a single one as [[...]]",
        '{"x": [[1, 2, 3]]}': "send the list alone",
        json.dumps(X[:6].tolist()): "12 numbers",
    }

    async def ask(body):
        answer = await client.post("/v1/predict", data=body)
        return answer.status, (await answer.json())["error"]

    async with client_of(trained[1]) as client:
        answers = await asyncio.gather(*map(ask, bodies))
    for said, (status, error) in zip(bodies.values(), answers, strict=True):
        assert status == 400
        assert said in error


def needs_four(batch):
    return np.reshape(batch, (4, 2))


@pytest.mark.parametrize(
    ("predict", "batch", "outputs"),
    [
        (needs_four, [[1, 2]] * 4, [[1, 2]] * 4),
        (lambda batch: list(map(sum, batch)), [[1, 2], [3]], [3, 3]),
        (lambda batch: np.ones(8, int), [[1]] * 50, [1] * 8),
        (lambda batch: np.add(batch["x"], batch["by"]), {"x": [1] * 5, "by": 2}, [3] * 5),
        (lambda batch: make_dataclass("Out", ["y"])(np.array(batch)), [1], {"y": [1]}),
    ],
)
def test_the_server_answers_whatever_the_model_does(predict, batch, outputs, monkeypatch):
    monkeypatch.setattr(task_server, "OUTPUTS_MAX", 10)
    model = Served(Predictor(None, predict), None, "id")
    answer = TaskServer(None, 10**6)._answer(model, None, json.dumps(batch).encode())
    assert json.loads(answer.body) == {"model": "id", "outputs": outputs}


@pytest.mark.slow
async def test_a_local_layer_that_the_file_lacks_is_refused(tmp_path):
    nn = pytest.importorskip("torch").nn

    def task(*more):
        data = X, (X[:, 0] > 0).astype(int)
        model = nn.Sequential(nn.Linear(3, 4), nn.Linear(4, 2), *more)
        return SimpleNamespace(
            model=model, shared=lambda name: name.startswith("0."), train_data=data, test_data=data
        )

    own = await train(task(), tmp_path / "state")
    np.testing.assert_array_equal(
        p2pfl.load(tmp_path / "state", task=task()).predict(X), own.predict(X)
    )
    with pytest.raises(ConfigError, match=r"lacks '2\.weight', which the task has gained"):
        p2pfl.load(tmp_path / "state", task=task(nn.Linear(2, 2)))
