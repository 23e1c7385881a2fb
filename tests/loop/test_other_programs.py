"""Where no rows are known, only the same program goes on with its own model or a peer's."""

import asyncio
import sys
from functools import partial
from types import SimpleNamespace

import pytest

from p2pfl.core.results.provenance import REPLACED
from p2pfl.errors import StateError
from p2pfl.loop.background.program import this_program
from tests.loop.epochs import add_host
from tests.loop.programs import started_with
from tests.loop.test_experiments import SIZE, fold, in_turn, trained


@pytest.fixture
def described(monkeypatch, tmp_path):
    """Describe a start of `train.py` with this command line and environment."""
    script = tmp_path / "train.py"
    script.write_text('os.environ["FOLD"], os.getenv("HF_TOKEN"), os.getenv("HOSTNAME")', "utf-8")
    monkeypatch.setitem(sys.modules, "__main__", SimpleNamespace(__file__=str(script)))
    monkeypatch.chdir(tmp_path)

    def describe(line="", **variables):
        with monkeypatch.context() as patch:
            patch.setattr(sys, "argv", ["train.py", *line.split()])
            for name, value in variables.items():
                patch.setenv(name, value)
            return set(this_program(["CODE"]))

    return describe


def differences(one, other):
    return {name for name, _ in one ^ other}


def test_whatever_may_choose_a_fold_is_named(described, tmp_path):
    assert differences(described("--fold 0"), described("--fold 1")) == {"command line"}
    assert differences(described("--resume 0"), described("--resume 1")) == {"command line"}
    assert differences(described(), described(FOLD="1")) == {"value of FOLD"}
    for file, name in ("run.yaml", "version of run.yaml"), ("train.py", "script"):
        before = described("--config=run.yaml")
        (tmp_path / file).write_text("fold = 1", "utf-8")
        assert differences(before, described("--config=run.yaml")) == {name}


def test_credentials_and_other_variables_make_no_other_program(described):
    again = described(
        "CODE --join OTHER 3 --no-resume --key=k", HF_TOKEN="t", HOSTNAME="h", PID="1"
    )
    assert again == described("3")


def test_no_two_notebooks_are_the_same_program(described, monkeypatch):
    monkeypatch.setitem(sys.modules, "__main__", SimpleNamespace())
    assert differences(described(), described()) == {"interactive session"}


@pytest.mark.parametrize("wait_for", [None, 1])
def test_only_the_same_command_resumes_unasked(loops, wait_for):
    def refused():
        with pytest.raises(StateError, match=r"another command line.*resume=False.*resume=True"):
            fold("a", 1, wait_for=wait_for)

    def start(arguments, number, **options):
        return started_with(arguments, fold, "a", number, wait_for=wait_for, **options)

    broken = start("0", 0, fails=True)
    *_, result = in_turn(loops, broken, started_with("1", refused), start("0", 2))
    assert trained(result) == {(0, "a"), (2, "a")}


def test_a_model_that_a_new_one_has_displaced_outlasts_the_history(loops):
    small = {"kept_models_bytes": 1}
    in_turn(loops, partial(fold, "a", 0, **small), partial(fold, "a", 1, resume=False, **small))
    (kept,) = (one for one in loops.host("a").disk.listing().models if one.reason == REPLACED)
    assert trained(loops.host("a").disk.models[kept.id].saved.weights) == {(0, "a")}


@pytest.mark.slow
def test_a_device_without_its_state_takes_a_peers_model_only_as_the_same_program(loops):
    async def anew(arguments, number, **options):
        loops.world.wipe(loops.host("a"))
        program = started_with(arguments, fold, "a", number, 150, **options)
        return trained(await loops.run("a", program))

    async def starts():
        await anew("0", 0)
        assert await anew("0", 1) >= {(0, "a"), (0, "b")}
        assert await anew("2", 2, fails=True) == {(2, "a")}
        asked = started_with("2", fold, "a", 2, 150, resume=True)
        assert (0, "b") in trained(await loops.run("a", asked))

    async def both():
        await asyncio.gather(starts(), loops.run("b", started_with("0", fold, "b", 0, 1000)))

    loops.play(both)


@pytest.mark.slow
def test_a_relay_gives_no_earlier_fold_to_devices_without_their_state_and_keeps_it(loops, caplog):
    def member(name, number):
        weights = fold(name, number, 400)
        return trained(weights)

    async def script():
        add_host(loops, SIZE)()
        for number in range(2):
            for name in "ab":
                loops.world.wipe(loops.host(name))
            runs = (loops.run(n, started_with(str(number), member, n, number)) for n in "ab")
            assert await asyncio.gather(*runs) == [{(number, "a"), (number, "b")}] * 2
            await asyncio.sleep(120)

    loops.host("a"), loops.host("b")
    loops.play(script)
    assert "another experiment's model of age 0 has replaced this node's" in caplog.text
