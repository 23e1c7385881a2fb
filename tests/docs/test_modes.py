"""Whatever the tables of docs/modes.md rule out is refused with a sentence that says why."""

import asyncio
import re
from functools import partial

import numpy as np
import pytest

import p2pfl
from p2pfl.core.results import seal
from p2pfl.errors import P2pflError
from p2pfl.lan.credentials.invitation import STUDY_BYTES_MAX
from p2pfl.products.join_page.choices import _why_not_here
from p2pfl.products.study import parse_study
from p2pfl.products.sums.rules import question
from tests.cli.commands import refusal, written
from tests.docs.reading import ROOT
from tests.products.study.studies import (
    LOOPBACK,
    RANGES,
    checked,
    invitation_to,
    task_keys,
    text_of,
)
from tests.products.tables.made_up import patients, write
from tests.products.tables.test_nodes import train

PAGE = (ROOT / "docs/modes.md").read_text(encoding="utf-8")
TABLES, TASK, SUMS, GOSSIP, EPOCHS = range(5)
CASES = {
    "a run by epochs": [EPOCHS],
    "gossip": [GOSSIP],
    "secure sums": [SUMS],
    "a loop or a trainer": [GOSSIP, EPOCHS],
    "a task file": [TASK],
    "tables, images or texts": [TABLES, SUMS],
}
"""For each heading of a column: the runs that its cells are tried with."""
THREE = ["north", "south", "west"]
STUDIES = {
    TABLES: {},
    TASK: task_keys("x = 1"),
    SUMS: {"method": "sums", "sites": THREE, "columns": RANGES},
}
ON_LOOPBACK = "--bind", "127.0.0.1", "--no-mdns"


def ruled_out():
    """The row and the cases of each cell that says "no" or has an exception."""
    section = PAGE.split("## What combines")[1].split("\n## ")[0]
    for table in re.findall(r"(?:^\|.*\n)+", section, re.M):
        lines = ([cell.strip() for cell in row.split("|")[1:-1]] for row in table.splitlines())
        (_, *headings), _rule, *rows = lines
        for name, *cells in rows:
            name = re.sub(r"\]\(.*?\)|[\[`]", "", name)
            for heading, cell in zip(headings, cells, strict=True):
                is_of_study = heading == "gossip" and cell.endswith("in a study")
                cases = [TABLES, TASK] if is_of_study else CASES[heading]
                if re.match("no|.*except", cell):
                    yield from ((name, case) for case in cases)


def error_of(attempt, *arguments, **options):
    with pytest.raises(P2pflError) as raised:
        attempt(*arguments, **options)
    return str(raised.value)


def torch_model():
    torch = pytest.importorskip("torch", reason="torch is not installed")
    model = torch.nn.Linear(2, 2)
    return model, torch.optim.SGD(model.parameters(), lr=0.1)


def train_an_epoch(name, model, optimizer, **options):
    with p2pfl.join(name, model, optimizer, **options) as swarm:
        for epoch in swarm.epochs(1, range(1)):
            for _ in epoch:
                optimizer.step()
                swarm.step()


def join_a_loop(column, folder, **options):
    options |= LOOPBACK | {"state_dir": folder / "loop"}
    attempt = train_an_epoch if column == EPOCHS else p2pfl.join
    return error_of(attempt, options.pop("swarm", "modes"), *torch_model(), **options)


def join_arrays(folder, **options):
    options |= LOOPBACK | {"state_dir": folder / "loop"}
    return error_of(p2pfl.join, "modes", {"w": np.zeros(3)}, **options)


def in_a_study(column, folder):
    invitation = invitation_to()
    return join_a_loop(column, folder, swarm=invitation.swarm, join=invitation.text)


def in_a_browser(column, folder):
    if column in (GOSSIP, EPOCHS):  # the page joins nothing but studies
        return in_a_study(column, folder)
    images = {} if column == TASK else {"columns": [{"name": "scan", "kind": "image"}]}
    return _why_not_here(parse_study(text_of(**STUDIES[column] | images)))


def with_an_option_of_its_own(option, column, folder):
    return error_of(checked, folder, invitation_to(**STUDIES[column]), **option)


def without_a_key(column, folder):
    if column != SUMS:
        return with_an_option_of_its_own({"swarm": "open"}, column, folder)
    sites = "".join(f'{site} = "{str(at) * 32}"\n' for at, site in enumerate(THREE, 1))
    roster = written(folder / "roster.toml", f"[sites]\n{sites}")
    table = write(folder / "a.csv", patients(50))
    options = "--open", "--roster", roster, "--state-dir", folder / "a"
    return refusal("node", table, *options, *ON_LOOPBACK)


def with_privacy(column, folder):
    privacy = {"epsilon": 3, "data": "modes"}
    if column == SUMS:
        studies = (
            text_of(**STUDIES[SUMS], epsilon=1, questions=[asked])
            for asked in ("regress age", "stats")
        )
        return [error_of(parse_study, study) for study in studies]
    if column == EPOCHS:
        data = np.zeros((500, 2), np.float32), np.arange(500) % 2
        return join_a_loop(column, folder, privacy=privacy, data=data)
    refused = join_a_loop(column, folder, privacy=privacy)  # as a trainer's callback joins
    return [refused, join_arrays(folder, privacy=privacy)]


def in_robust_mode(column, folder):
    if column == SUMS:
        return error_of(parse_study, text_of(**STUDIES[SUMS], fault_model="byzantine"))
    return join_a_loop(column, folder, fault_model="byzantine")


async def run_a_task(state):
    options = LOOPBACK | {"task": "digits-numpy", "cycles": 1, "state_dir": state}
    async with p2pfl.start_node("modes", **options) as node:
        await node.stopped()


def state_of(column, folder):
    """Return the state directory that a task file or a loop has left."""
    state = folder / "state"
    if column == TASK:
        asyncio.run(run_a_task(state))
    elif column == EPOCHS:
        train_an_epoch("modes", *torch_model(), state_dir=state, **LOOPBACK)
    else:
        with p2pfl.join("modes", {"w": np.zeros(3)}, state_dir=state, **LOOPBACK) as swarm:
            swarm.mix({"w": np.ones(3)}, steps=1)
    return state


def predictions(column, folder):
    state, rows = state_of(column, folder), write(folder / "a.csv", patients(20))
    return [refusal("predict", state, rows), refusal("score", state, rows)]


def serving(column, folder):
    return refusal("serve", state_of(column, folder), "--port", 0)


def as_onnx(column, folder):
    pytest.importorskip("onnx", reason="the extra onnx is not installed")
    if column not in (TABLES, SUMS):
        return refusal("export", state_of(column, folder), folder / "m.onnx")
    # secure sums give the same kind of model file as gossip
    rows = [{"note": f"pump {at} leaks {at % 2} litres", "state": at % 2} for at in range(60)]
    train(write(folder / "a.csv", rows), label="state", kind="note=text", text_model="hashed")
    return refusal("export", folder / "a", folder / "m.onnx")


ATTEMPTS = {
    "a study": (in_a_study, "p2pfl join"),
    "joining a study in a browser": (in_a_browser, "p2pfl join"),
    "a swarm without a key": (without_a_key, "needs a swarm with a key|but the study has"),
    "a certificate for each device": (
        partial(with_an_option_of_its_own, {"cert": "north.crt"}),
        "cert .* leave it out",
    ),
    "differential privacy": (with_privacy, "privacy|epsilon"),
    "robust mode": (
        in_robust_mode,
        "used: in robust mode|'fault_model' does nothing",
    ),
    "one model at all sites, and a report": (
        lambda column, folder: refusal("report", state_of(column, folder)),
        "seal",
    ),
    "predict and score": (predictions, "table"),
    "serve": (serving, "give --task FILE"),
    "export as ONNX": (as_onnx, "torch.onnx.export|holds texts"),
}
"""For each row of the table: how to try it, and what the refusal has to say."""


@pytest.mark.slow
@pytest.mark.parametrize(("row", "column"), list(ruled_out()))
def test_what_does_not_combine_is_refused(row, column, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    attempt, expected = ATTEMPTS[row]
    said = attempt(column, tmp_path)
    for sentence in [said] if isinstance(said, str) else said:
        assert re.search(expected, sentence), sentence


def test_every_attempt_has_its_row():
    assert {row for row, _ in ruled_out()} == set(ATTEMPTS)


def test_the_limits_on_sites_are_those_of_the_code():
    assert f"| at most {seal.SITES_MAX};" in PAGE
    assert f"| {question.SITES_MIN} to {question.SITES_MAX} |" in PAGE
    assert f"| {STUDY_BYTES_MAX:,} bytes |" in PAGE
