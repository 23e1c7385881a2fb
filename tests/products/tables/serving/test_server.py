"""Predictions over HTTP, from a model on the disk."""

import asyncio
import gzip
import shutil
from contextlib import asynccontextmanager

import aiohttp
import numpy as np
import pytest

import p2pfl
from p2pfl.config import TableConfig
from p2pfl.prediction.server import MODEL_HEADER
from p2pfl.products.tables.cells.embedders import Embedders
from p2pfl.products.tables.cells.options import ReadOptions
from p2pfl.products.tables.model.network import Network
from p2pfl.products.tables.model.predictor import Predictor
from p2pfl.products.tables.serving import formats
from p2pfl.products.tables.serving.served_model import ModelSource, _served
from p2pfl.products.tables.serving.server import NOTES_HEADER, PredictionServer
from p2pfl.storage import state_files
from tests.cli.commands import output
from tests.products.tables.made_up import patients, write
from tests.products.tables.test_nodes import STATE, train

ROW = {"age": 70, "ward": "west", "pulse": None}
JSON = {"Content-Type": "application/json"}


def charset(name, form="text/csv"):
    return {"Content-Type": f"{form}; charset={name}", "Accept": "application/json"}


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    """The state directories of a model of classes, and of one of a quantity."""
    folder = tmp_path_factory.mktemp("sites")
    train(write(folder / "classes.csv", patients(200)), **STATE)
    train(write(folder / "quantity.csv", patients(200)), label="cost", ignore="state")
    return folder / "classes", folder / "quantity"


@asynccontextmanager
async def client_of(source, **options):
    server = PredictionServer(source, 5000, **options)
    async with (
        server.listening("127.0.0.1", 0) as address,
        aiohttp.ClientSession(f"http://{address}") as client,
    ):
        yield client


@pytest.fixture
async def client(models):
    async with client_of(ModelSource(models[0]), hosts=["Models.example"]) as client:
        yield client


async def test_json_rows_get_the_predictions_of_the_library_in_their_order(client, models):
    rows = [ROW, {}, {"AGE": "22", "ward": "moon", "id": 7}]
    response = await client.post("/v1/predict", json=rows)
    found = await response.json()
    model = p2pfl.load(models[0])
    assert [one["prediction"] for one in found["predictions"]] == model.predict(rows).tolist()
    chances = [one["probabilities"]["ill"] for one in found["predictions"]]
    assert chances == pytest.approx(model.predict_proba(rows)[:, 0], abs=1e-6)
    assert len(set(chances)) == 3
    assert "'moon'" in found["notes"][0]
    described = await (await client.get("/v1/model")).json()
    assert found["model"] == response.headers[MODEL_HEADER] == described["model"]
    assert [column["name"] for column in described["columns"]] == ["age", "pulse", "ward"]


async def test_csv_gets_what_predict_writes(client, models, tmp_path):
    body = "name;age;ward;pulse\r\n=Zoë;70,5;moon;\r\n".encode("cp1252")
    (tmp_path / "new.csv").write_bytes(body)
    command = "predict", models[0], tmp_path / "new.csv", "--out", tmp_path / "out.csv"
    await asyncio.to_thread(output, *command)
    response = await client.post("/v1/predict", data=body)
    assert await response.read() == (tmp_path / "out.csv").read_bytes()
    assert "moon" in response.headers[NOTES_HEADER]
    other = await client.post("/v1/predict", data=body, headers={"Accept": "application/json"})
    assert len((await other.json())["predictions"]) == 1


async def test_json_is_recognised_without_its_content_type(client):
    response = await client.post("/v1/predict", data='{"age": 70, "ward": "west", "pulse": 60}')
    assert (await response.json())["predictions"][0]["prediction"] == "ill"


@pytest.mark.parametrize(
    ("sent", "status", "said"),
    [
        ({"data": b""}, 400, "no body"),
        ({"data": b'[{"age": 1'}, 400, "not JSON"),
        ({"data": b"[" * 4000, "headers": JSON}, 400, "not JSON"),
        ({"json": []}, 400, "no data rows"),
        ({"json": [[70, "west"]]}, 400, "row 1 is no object"),
        ({"json": {"rows": [ROW]}}, 400, "'rows' of row 1 is no single value"),
        ({"json": {"age": 70}}, 400, "no columns 'pulse', 'ward' for the model"),
        ({"data": b"age\n\xff", "headers": charset("utf-8")}, 400, "name the right charset"),
        ({"data": b"age\n1", "headers": charset("klingon")}, 415, "'klingon' is not known"),
        ({"data": b"age\n1", "headers": charset("punycode")}, 415, "is not known"),
        ({"data": b"age\n1", "headers": charset("zlib")}, 415, "is not known"),
        ({"json": ROW | {"age": "old"}}, 400, "'old'"),
        ({"json": [ROW] * 6}, 400, "at most 5 fit"),
        ({"data": gzip.compress(b"age,ward,pulse\n1,a,2\n", mtime=0)}, 400, "text"),
        ({"data": b"a" * 5001}, 413, "more than 5 kB"),
        ({"data": b"a" * 9000, "chunked": True}, 413, "more than 5 kB"),
        ({"json": ROW, "compress": "gzip"}, 415, "unpacked"),
        ({"data": b"a", "headers": {"Content-Type": "multipart/form-data"}}, 415, "--data-binary"),
        ({"json": ROW, "headers": {"Host": "rebound.example"}}, 403, "--allow-host"),
        ({"json": ROW, "headers": {"Origin": "http://other.example"}}, 403, "cross-origin"),
    ],
)
async def test_a_bad_request_gets_a_sentence(client, monkeypatch, sent, status, said):
    monkeypatch.setattr(formats, "ROWS_MAX", 5)
    response = await client.post("/v1/predict", **sent)
    assert response.status == status
    assert said in (await response.json())["error"]


async def test_a_wrong_route_names_the_right_ones_and_an_allowed_host_passes(client):
    for path, status in (("/v1/predict", 405), ("/predict", 404)):
        response = await client.get(path, headers={"Host": "models.example:443"})
        assert response.status == status
        assert "POST rows to /v1/predict" in (await response.json())["error"]


@pytest.mark.parametrize("name", ["utf-8", "windows-1250", "utf-16", "utf-16-le"])
@pytest.mark.parametrize(
    ("form", "text"),
    [
        ("text/csv", "age,ward,pulse\n70,Łódź,60\n"),
        ("application/json", '{"age": 70, "ward": "Łódź", "pulse": 60}'),
    ],
)
async def test_a_body_is_read_in_the_charset_that_it_names(client, name, form, text):
    response = await client.post("/v1/predict", data=text.encode(name), headers=charset(name, form))
    assert "such as 'Łódź'" in (await response.json())["notes"][0]


async def test_health_names_the_model(client):
    response = await client.get("/health")
    assert await response.json() == {"status": "ok", "model": response.headers[MODEL_HEADER]}


async def test_a_single_row_is_read_in_the_spelling_of_the_sites_own_table(tmp_path):
    rows = [
        {"seen": f"{1 + at % 28:02}/{1 + at % 12:02}/2024", "dose": f"1,{at}", "cost": at % 12 + 20}
        for at in range(100)
    ]
    table = write(tmp_path / "a.csv", rows)
    await asyncio.to_thread(train, table, label="cost", kind="cost=number")
    async with client_of(ModelSource(tmp_path / "a")) as client:
        own, plain = [
            await (await client.post("/v1/predict", json=row)).json()
            for row in (
                {"seen": "02/11/2024", "dose": "1,250"},
                {"seen": "2024-11-02", "dose": 1.25},
            )
        ]
        answer = await (await client.post("/v1/predict", data="seen,dose\n2024-11-02,1\n")).text()
    assert own["predictions"] == plain["predictions"]
    assert "dates in 'seen' have the day first" in own["notes"]
    assert float(answer.split(",")[-1]) > 15  # a proven decimal comma does not change the output


async def begin_request(address, body, sent):
    """Send only the first bytes of a request's body."""
    reader, writer = await asyncio.open_connection(*address.split(":"))
    head = f"POST /v1/predict HTTP/1.1\r\nHost: {address}\r\nContent-Length: {len(body)}\r\n\r\n"
    writer.write(head.encode() + body[:sent])
    return reader, writer


async def until(condition):
    async with asyncio.timeout(60):
        while not condition():  # noqa: ASYNC110 (polling)
            await asyncio.sleep(0.01)


async def test_a_request_whose_body_is_arriving_at_the_stop_is_answered(models):
    server = PredictionServer(ModelSource(models[0]), 5000)
    body = b"age,ward,pulse\n70,west,60\n"

    async def finish():
        await until(lambda: server._is_stopping)
        writer.write(body[6:])
        return await reader.read()

    async with asyncio.TaskGroup() as tasks, server.listening("127.0.0.1", 0) as address:
        reader, writer = await begin_request(address, body, 6)
        await until(lambda: server._open_requests)
        answer = tasks.create_task(finish())
    writer.close()
    assert answer.result().startswith(b"HTTP/1.1 200")
    assert b"70,west,60,ill" in answer.result()


async def test_nothing_is_computed_for_a_client_that_has_gone_while_it_waited(models, monkeypatch):
    server = PredictionServer(ModelSource(models[0]), 5000)
    computed = []
    monkeypatch.setattr(server, "_answer", lambda *request: computed.append(request))
    async with server.listening("127.0.0.1", 0) as address, server._computing:
        reader, writer = await begin_request(address, b"age\n70\n", None)
        await until(lambda: server._open_requests)
        writer.write_eof()
        assert await reader.read() == b""
        writer.close()
    assert (server._open_requests, computed) == (0, [])


async def test_it_follows_its_source_without_asking_the_node(models, tmp_path, monkeypatch, caplog):
    folder = shutil.copytree(models[0], tmp_path / "state")
    source = ModelSource(folder)
    monkeypatch.delattr(state_files, "request_export")
    first = source.model.id
    async with client_of(source) as client:
        assert not source.refresh()
        shutil.rmtree(folder)
        assert not source.refresh()
        assert f"model {first} stays in service" in caplog.text
        assert (await client.post("/v1/predict", json=ROW)).headers[MODEL_HEADER] == first
        shutil.copytree(models[1], folder)
        assert source.refresh()
        found = await (await client.post("/v1/predict", json=ROW)).json()
    assert found["model"] == source.model.id != first
    assert found["predictions"] == [{"prediction": pytest.approx(5800, abs=500)}]


def test_an_export_has_the_id_of_its_source_and_a_sealed_model_its_own(models, tmp_path):
    output("export", models[0], tmp_path / "model.npz")
    model = ModelSource(tmp_path / "model.npz").model
    assert model.id == ModelSource(models[0]).model.id
    for given, expected in (("3fa91c0b22de", "3fa91c0b22de"), ("a\r\nb: c", model.id)):
        model.saved.about["model_id"] = given
        assert _served(model.saved, tmp_path, Embedders(TableConfig())).id == expected


def test_csv_may_lack_an_optional_column(models):
    spec = p2pfl.load(models[0]).spec
    age, pulse, ward = spec.columns
    spec = spec.model_copy(
        update={"columns": (age, pulse.model_copy(update={"optional": True}), ward)}
    )
    predictor = Predictor(spec, np.zeros(Network(spec).layout.size, np.float32))
    assert (
        formats.read_rows(predictor, b"age,ward\n70,west\n", formats.CSV, ReadOptions())[0].rows
        == 1
    )
