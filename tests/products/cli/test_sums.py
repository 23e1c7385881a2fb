"""`p2pfl stats`, `regress`, `train` and the example of `node.sum`, on the nodes of three sites."""

import asyncio
import csv
import json
import runpy
from pathlib import Path

import numpy as np
import pytest

from p2pfl.learning.datasets import digits
from tests.cli.commands import output, p2pfl, refusal
from tests.products.roster.clinics import NAMES, Clinics
from tests.products.tables.made_up import patients, write

EXAMPLE = Path(__file__).parents[3] / "examples" / "ridge_sum.py"


@pytest.fixture
def clinics(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return Clinics(tmp_path, monkeypatch)


def text_of(name):
    return Path(name).read_text(encoding="utf-8")


def printed(*arguments):
    """Standard output, without the progress."""
    result = p2pfl(*arguments)
    assert result.exit_code == 0, (result.output, result.exception)
    return result.stdout


@pytest.mark.slow
async def test_sites_get_tables_and_a_model_and_keep_them_when_their_nodes_stop(clinics):
    for at, name in enumerate(NAMES):  # so many lack a pulse that no question gets a warning
        write(clinics.folder / f"{name}.csv", patients(200, at))
    async with clinics.running(approve_all=True):
        asked = ("regress", "north", "pulse", "ward", "--out", "odds.html")
        table = await asyncio.to_thread(output, *asked)
        assert "`p2pfl regress north --question 1` gives the result again" in table
        assert "ward = east" in table and "reference" in table
        smaller = await asyncio.to_thread(
            output, "regress", "north", "ward", "--rows-of", 1, "--json", "--quiet"
        )
        assert "no model yet" in await asyncio.to_thread(refusal, "predict", "north", "north.csv")
        asked = ("train", "north", "--steps", 6, "--out", "model.safetensors", "--json")
        trained = json.loads(await asyncio.to_thread(printed, *asked))
        asked = ("stats", "north", "--column", "age", "--column", "state", "--out", "table.csv")
        assert "600 rows" in await asyncio.to_thread(printed, *asked)

    assert "<td" in text_of("odds.html")
    assert [row[:2] for row in csv.reader(text_of("table.csv").splitlines())][4] == ["age", "600"]
    fit = json.loads(printed("regress", "south", "--question", 1, "--json"))
    assert fit["rows"]["used"] == json.loads(smaller)["rows"]["used"] < 600
    asked = ("regress", "east", "--question", 1, "--reference", "ward=west", "--per", "pulse=10")
    _, pulse, east, *_ = (line.split("\t") for line in printed(*asked, "--tsv").splitlines())
    assert pulse[0] == "pulse, per 10"
    assert float(east[3]) == pytest.approx(1 / fit["terms"][2]["odds_ratio"], abs=0.006)

    assert trained["scores"]["accuracy"] > 0.8
    printed("train", "east", "--question", 3, "--out", "again.safetensors")
    for source in ("model.safetensors", "again.safetensors", "south"):
        assert json.loads(printed("report", source, "--json"))["model_id"] == trained["model_id"]
    predicted = [printed("predict", source, "east.csv") for source in ("model.safetensors", "east")]
    assert predicted[0] == predicted[1]
    assert "train NODE --question N --out FILE`" in refusal("export", "north", "x.safetensors")
    assert "is a `regress`, not a `train`" in refusal("train", "north", "--question", 1)
    assert "that question is no regression" in refusal("regress", "north", "age", "--rows-of", 3)
    assert "does not run; start it with `p2pfl node" in refusal("regress", "north", "age")


@pytest.mark.extended
async def test_the_example_fits_the_pooled_ridge_head(clinics):
    example = runpy.run_path(str(EXAMPLE))
    x, y = digits().train
    async with clinics.running() as started:
        heads = await asyncio.gather(
            *(
                example["ridge_head"](started[name][1], x[at::3], y[at::3])
                for at, name in enumerate(NAMES)
            )
        )
    x = example["with_bias"](x)
    pooled = np.linalg.solve(x.T @ x + np.eye(65), x.T @ np.eye(10)[y])
    np.testing.assert_allclose(heads, [pooled] * 3, atol=1e-6)


async def test_a_mistake_is_named_before_anybody_is_asked(clinics):
    await clinics.start_once(epsilon=2)
    mistakes = {
        "regress north": "name the columns to fit",
        "regress north agee": "did you mean 'age'?",
        "regress north age --out east.csv": "east.csv exists",
        "regress north age --out odds.docx": "written as .html, .csv or .tsv",
        "regress north age --tsv --json": "either --tsv or --json",
        "regress north age --per age": "as in --per age=10",
        "regress north age --per age=nan": "no increase",
        "regress north age --reference ward=west": "not among the columns",
        "regress north age --question 1": "--question asks nothing",
        "regress north age --rows-of 7": "there is no question 7",
        "stats north --column agee": "did you mean 'age'?",
        "stats south --tsv": "a --roster node",
        "train north": "give --epsilon, of 2 at most",
        "train north --epsilon 1 --out model.onnx": "written as .safetensors",
        "train south": "has no roster",
    }
    for command, sentence in mistakes.items():
        assert sentence in refusal(*command.split()), command
