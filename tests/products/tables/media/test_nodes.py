"""From folders and texts to predictions, with real nodes on loopback and the commands."""

import asyncio
import base64
import csv
import json
import re
import socket
import sys
import zlib
from contextlib import AsyncExitStack, suppress

import aiohttp
import pytest

import p2pfl
from p2pfl.config.configuring import from_mapping
from p2pfl.errors import TaskError
from p2pfl.products.tables.cells.options import ReadOptions
from p2pfl.products.tables.scenarios.learners import TableLearners
from p2pfl.products.tables.serving import formats
from p2pfl.products.tables.serving.served_model import ModelSource
from p2pfl.products.tables.serving.server import PredictionServer
from p2pfl.products.tables.task import follower
from p2pfl.scenario.spec import Scenario
from tests.cli.commands import json_output, output, refusal
from tests.products.tables.made_up import write
from tests.products.tables.media.made_up import HASHED, MARK, png, put, scans, tickets

LOCAL = {"bind": "127.0.0.1", "mdns": False}
ROUTES = ("/", "/data", "/v1/status", "/v1/view", "/v1/data", "/metrics")


@pytest.fixture(autouse=True)
def quick_decisions(monkeypatch):
    monkeypatch.setattr(follower, "_QUIET_S", 0.2)


def train(task, state, **options):
    async def run():
        steps = {"cycles": 3, "train": {"steps_max": 100}}
        async with p2pfl.start_node(
            task=str(task), state_dir=state, **LOCAL, **steps, **options
        ) as node:
            await node.stopped()
            return node.node

    return asyncio.run(run())


@pytest.fixture
def model(tmp_path):
    """A state directory; one green image lies among the red ones."""
    put(scans(tmp_path / "scans") / "red/wrong.png", png("green", 99))
    train(tmp_path / "scans", tmp_path / "state")
    return tmp_path / "state"


def test_a_second_start_embeds_nothing_and_the_mistakes_show_a_wrong_label(model, backbones):
    train(model.with_name("scans"), model)
    out = model.with_name("mistakes.html")
    assert json_output("stats", model, "--mistakes", out)["rows"] == 41
    assert backbones.embedded == 41
    assert re.findall(r"(\w+)[/\\]([\w-]+)\.png", out.read_text())[:1] == [("red", "wrong")]
    assert sys.platform == "win32" or out.stat().st_mode & 0o777 == 0o600
    assert "exists" in refusal("stats", model, "--mistakes", out)
    assert "image (image, by stand-in)" in output("stats", model)


def test_score_takes_the_classes_from_folders_and_knows_the_images_of_training(model, tmp_path):
    fresh = json_output("score", model, scans(tmp_path / "new", seeds=range(100, 112)))
    (entry,) = fresh["models"]
    assert (fresh["rows"], entry["trained_rows"], fresh["warnings"]) == (24, 0, [])
    assert entry["scores"]["auc"]["value"] > 0.9
    assert "state has trained on" in json_output("score", model, tmp_path / "scans")["warnings"][0]


def test_predict_gives_a_row_for_each_file_of_a_folder(model, tmp_path):
    new, out = tmp_path / "new", tmp_path / "out.csv"
    put(new / "=a.png", png("red", 50))
    put(new / "b.png", b"")
    put(new / "more/c.png", png("green", 50))
    assert "no prediction for 1 row: b.png is empty" in output("predict", model, new, "--out", out)
    with out.open(newline="") as file:
        found = [(row["file"], row["prediction"]) for row in csv.DictReader(file)]
    assert found == [("'=a.png", "red"), ("b.png", ""), ("more/c.png", "green")]
    loaded = p2pfl.load(model)
    assert loaded.predict(new / "more/c.png").tolist() == ["green"]
    assert loaded.predict(put(tmp_path / "IM0001", png("green", 50))).tolist() == ["green"]
    with pytest.raises(TaskError, match="row 1 has no image"):
        loaded.predict({"image": None})
    assert loaded.predict({"image": new / "=a.png"}).tolist() == ["red"]
    with pytest.raises(TaskError, match=r"b\.png is empty"):
        loaded.predict(new)


def test_serve_takes_images_in_a_request_and_never_reads_a_file_that_it_names(model, monkeypatch):
    image = png("green", 50)
    monkeypatch.chdir(model.parent)
    files = [put(model.parent / name, image) for name in ("abcd", "a.png")]
    names = [*map(str, files), *(file.name for file in files)]

    async def ask(*bodies):
        server = PredictionServer(ModelSource(model), 5000)
        async with server.listening("127.0.0.1", 0) as at, aiohttp.ClientSession() as client:
            url, accept = f"http://{at}/v1/predict", {"Accept": "application/json"}
            return [
                await (await client.post(url, data=one, headers=accept)).json() for one in bodies
            ]

    text = base64.b64encode(image).decode()
    cells = (json.dumps({"image": cell}) for cell in (text, f"data:image/png;base64,{text}"))
    for answer in asyncio.run(ask(image, f"image\n{text}\n", *cells)):
        assert answer["predictions"][0]["prediction"] == "green"
    bodies = [body for name in names for body in (json.dumps({"image": name}), f"image\n{name}\n")]
    assert all(list(answer) == ["error"] for answer in asyncio.run(ask(*bodies)))


def test_serve_refuses_too_many_rows_before_it_embeds_one(model, backbones, monkeypatch):
    monkeypatch.setattr(formats, "ROWS_MAX", 2)
    body = b"\n".join([b"image", *(base64.b64encode(png("red", seed)) for seed in (50, 51, 52))])
    before = backbones.embedded
    with pytest.raises(TaskError, match="the request has 3 rows, at most 2 fit"):
        formats.read_rows(p2pfl.load(model), body, formats.CSV, ReadOptions())
    assert backbones.embedded == before


@pytest.mark.slow
def test_a_restart_keeps_the_text_and_its_model_and_every_line_gets_a_prediction(tmp_path):
    table, state = write(tmp_path / "a.csv", tickets(60)), tmp_path / "state"
    train(table, state, **HASHED)
    loaded = p2pfl.load(state)
    write(table, [row | {"age": at % 7} for at, row in enumerate(tickets(60))])
    assert train(table, state).layout.facts["backbones"] == "hashed"
    new = tmp_path / "new.csv"
    new.write_text("body\n(invoice)\nrefund please\npassword reset\nNote: account locked\n")
    assert loaded.predict(new).tolist() == ["billing"] * 2 + ["login"] * 2
    with pytest.raises(TaskError, match="txt files; give a folder"):
        loaded.predict(scans(tmp_path / "new", seeds=[0]))


@pytest.mark.parametrize("is_folder", [True, False])
def test_a_scenario_splits_images_and_embeds_each_once(tmp_path, backbones, is_folder):
    task = {"name": str(scans(tmp_path)), "partition": "iid"}
    if not is_folder:
        files = [one.relative_to(tmp_path) for one in tmp_path.glob("*/*.png")]
        rows = [{"file": one.as_posix(), "y": one.parent.name} for one in files]
        task |= {"name": str(write(tmp_path / "a.csv", rows)), "table": {"label": "y"}}
    values = {"nodes": 2, "task": task, "duration": {"cycles": 1}}
    learners = TableLearners(from_mapping(values, Scenario))
    assert [learners.create(at, 0).examples.table.rows for at in (0, 1)] == [20, 20]
    pooled = learners.pooled([0, 1], 0)
    weights = pooled.step(pooled.initial(), 50, None).delta
    assert (learners.evaluate(weights).accuracy, backbones.embedded) == (1, 40)


@pytest.fixture
def sent(plain_documents, monkeypatch):
    """All that is written to any socket."""
    data = bytearray()
    send = socket.socket.send

    def recording(self, chunk, *more):
        count = send(self, chunk, *more)
        data.extend(bytes(chunk)[:count])
        return count

    monkeypatch.setattr(socket.socket, "send", recording)
    return data


def unpacked(data):
    """With the content of every zlib stream in it."""
    found = [bytes(data)]
    for match in re.finditer(b"x[\x01\x5e\x9c\xda]", found[0]):
        with suppress(zlib.error):
            found.append(zlib.decompressobj().decompress(found[0][match.start() :][:100_000]))
    return b"".join(found)


@pytest.mark.slow
@pytest.mark.parametrize("is_private", [False, True])
def test_no_file_text_or_name_leaves_a_node(tmp_path, sent, caplog, is_private):
    def cases(folder, seeds):
        files = scans(folder, seeds=seeds, place="{mark}-p{patient}/{mark}-{colour}{seed}.png")
        put(folder / f"{MARK}-broken.png", b"")
        rows = [
            {
                "scan": one.relative_to(folder).as_posix(),
                "note": f"{MARK} says that {one.name} is new",
            }
            | {"patient": one.parent.name, "colour": "red" if "red" in one.name else "green"}
            for one in sorted(files.rglob("*.png"))
        ]
        return write(folder / f"{MARK}.csv", rows)

    tables = [cases(tmp_path / f"{MARK}{at}", range(50 * at, 50 * at + 45)) for at in (0, 1)]
    options = {"label": "colour", "kind": ["scan=image", "note=text"], "group": "patient"}
    if is_private:
        words = ("--label", "colour", "--kind", "scan=image", "--kind", "note=text")
        output("spec", tables[0], *words, "--private", "--out", tmp_path / "spec.toml")
        budgets = {"epsilon": 3, "members": 1, "hours": 0.001, "directory": str(tmp_path / "b")}
        options |= {"spec": tmp_path / "spec.toml", "privacy": budgets}

    async def until(holds):
        while not holds():  # noqa: ASYNC110
            await asyncio.sleep(0.05)

    async def run():
        async with AsyncExitStack() as stack, asyncio.timeout(180):
            started = []
            for at, table in enumerate(tables):
                own = {
                    "state_dir": tmp_path / f"state{at}",
                    "peer": [one.address for one in started],
                    "open": True,
                }
                if is_private:
                    own["privacy"] = budgets | {"data": f"site{at}"}
                node = p2pfl.start_node(task=str(table), **LOCAL, **options | own)
                started.append(await stack.enter_async_context(node))
            await until(lambda: all(one.node.state.mixes for one in started))
            if not is_private:
                cases(tables[0].parent, range(200, 206))
                await until(lambda: started[0].node.progress.data_change)
                write(
                    tables[1], [{"scan": f"../{MARK}.png", "note": MARK, "patient": 1, "colour": 1}]
                )
                await until(lambda: started[1].node.recorder.counters.faults)
            await until(lambda: len(started[0].node.documents.store.named("findings")) == 2)
            async with aiohttp.ClientSession() as client:
                urls = [f"http://{one.address}{route}" for one in started for route in ROUTES]
                return [await (await client.get(url, raise_for_status=True)).read() for url in urls]

    pages = b"".join(asyncio.run(run()))
    output("export", tmp_path / "state0", tmp_path / "model.safetensors")
    left = unpacked(sent + pages + (tmp_path / "model.safetensors").read_bytes())
    assert b'"site":' in unpacked(sent)
    assert MARK in caplog.text
    assert MARK.encode() not in left
    assert b"IHDR" not in left
    assert (b'"broken"' in left) != is_private
    assert not is_private or not re.search(rb'"mean":\[-?\d', left)
