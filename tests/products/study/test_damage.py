"""Whichever file of a state directory is emptied or cut, the outcome stays or the file is named."""

import asyncio
import json
import os
import shutil
from contextlib import AsyncExitStack
from itertools import product
from pathlib import Path

import pytest

from p2pfl.build import run_node
from p2pfl.errors import P2pflError
from p2pfl.products.study.approval import read_approval
from p2pfl.products.tables.model.memory import load_memory
from p2pfl.products.tables.task.resuming import earlier_memory
from p2pfl.storage import kept_models
from p2pfl.storage.kept_models import list_models
from tests.cli.commands import output, p2pfl, refusal
from tests.products.roster.clinics import until
from tests.products.study.studies import checked, invitation_to

pytestmark = pytest.mark.slow

INVITATION = invitation_to()


async def run_study(folder):
    async with AsyncExitStack() as stack:
        nodes = []
        for name in ("south", "north"):
            own = {"peers": [node.address for node in nodes], "table": {"missing": ["-9"]}}
            site = checked(folder, INVITATION, name, **own)
            site.approve()
            nodes.append(await stack.enter_async_context(run_node(site.prepare())))
        await until(lambda: all(one.node.keeper.sealed for one in nodes))
        await nodes[-1].node.prepare_export()
        await nodes[0].node.sealer.finish()
        await asyncio.gather(*(node.stopped() for node in nodes))


@pytest.fixture(scope="module")
def finished(tmp_path_factory):
    folder = tmp_path_factory.mktemp("study")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_STATE_HOME", str(folder / "user"))
        asyncio.run(run_study(folder))
        shutil.copytree(folder / "north", folder / "intact")
        yield folder


def renewed(folder):
    """Return the state directory as the run has left it, for what stands for a new process."""
    shutil.rmtree(folder / "north")
    kept_models._warn_once.cache_clear()
    return Path(shutil.copytree(folder / "intact", folder / "north"))


def printed(*arguments):
    result = p2pfl(*arguments)
    if result.exception is not None:
        raise result.exception
    return result.stdout


def predictions(state):
    return printed("predict", state, state.with_suffix(".csv"))


def scores(state):
    return printed("score", state, state.with_suffix(".csv"), "--json")


def report(state):
    return json.loads(printed("report", state, "--json")) | {"made_at": None}


def models(state):
    return [one["names"] for one in json.loads(printed("models", state, "--json"))["models"]]


def restart(state):
    async def start():
        site = checked(state.parent, INVITATION)
        assert site.is_approved
        async with run_node(site.prepare()) as running:
            node = running.node
            history = load_memory(state).history
            rows = history.is_partial, history.is_held_out.tolist()
            return node.id, node.result().provenance.sealed, site.config.table, site.finished, rows

    return asyncio.run(start())


@pytest.mark.extended
@pytest.mark.parametrize("use", [predictions, scores, report, models, restart])
def test_damage_to_any_file_changes_nothing_or_is_named(finished, caplog, use):
    state = renewed(finished)
    files = sorted(one for one in state.rglob("*") if one.is_file())
    assert {"task.json", "rows.npz", "study.toml"} < {one.name for one in files}
    expected, unsaid = use(state), []
    for file, share in product(files, (0, 0.5, 0.99)):
        renewed(finished)
        os.truncate(file, int(share * file.stat().st_size))
        caplog.clear()
        try:
            is_fine = use(state) == expected or str(file) in caplog.text
        except P2pflError as error:
            is_fine = str(file) in str(error)
        if not is_fine:
            unsaid.append((file.name, share))
    assert unsaid == []


def test_no_other_model_takes_the_place_of_a_damaged_result_unless_it_is_asked_for(finished):
    state = renewed(finished)
    Path(list_models(state).sealed.path).write_bytes(b"")
    predict = "predict", state, state.with_suffix(".csv")
    assert "it may hold the result" in refusal(*predict)
    assert "prediction" in output(*predict, "--model", "mean")


@pytest.mark.parametrize(
    ("key", "name", "shares"),
    [
        ("choices", "unknown", True),
        ("share_stats", "share_staus", True),
        ("share_stats", "x", False),
    ],
)
def test_a_site_with_a_garbled_approval_starts_and_sends_no_more(
    finished, caplog, key, name, shares
):
    state = renewed(finished)
    (file,) = state.rglob("approval.json")
    file.write_text(file.read_text().replace(f'"{key}"', f'"{name}"'))
    assert restart(state)[2].share_stats == shares
    assert key == "choices" or "approval.json is damaged" in caplog.text


def test_an_approved_epsilon_holds_under_a_garbled_key_or_the_file_counts_as_damaged(finished):
    state = renewed(finished)
    (file,) = state.rglob("approval.json")
    fields = json.loads(file.read_text())
    file.write_text(json.dumps(fields | {"choices": {"epsilom": 1.0, "delta": 1e-5}}))
    assert read_approval(state).choices.epsilon == 1.0
    file.write_text(json.dumps(fields | {"choices": {"unknown": 1.0, "delta": 1e-5}}))
    with pytest.raises(P2pflError, match=r"approval\.json is damaged"):
        read_approval(state)


def test_deleting_damaged_options_as_advised_keeps_the_history_of_the_rows(finished):
    state = renewed(finished)
    (state / "task.json").unlink()
    assert earlier_memory(state).history.has_rows
