"""Which tests the Makefile, `.ci/run` and the workflow select."""

import os
import re
import shlex
import shutil
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
PARTS = re.findall(r"^PARTS := (.*)", (ROOT / "Makefile").read_text(), re.M)[0].split()

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not shutil.which("make"), reason="needs make")]
needs_a_clone = pytest.mark.skipif(not (ROOT / ".ci").exists(), reason="needs the folder .ci")


def calls(*words, **variables):
    """Return the arguments of each call of pytest that make would run."""
    command = ["make", "-n", "-o", "install", *words]
    environment = {"PATH": os.environ["PATH"], **variables}
    text = subprocess.check_output(command, cwd=ROOT, env=environment, text=True)
    return [shlex.split(call) for call in re.findall(r"bin/pytest ([^;&\n]*)", text)]


def is_below(file, paths):
    return any(f"{file}/".startswith(f"{path}/") for path in paths)


@pytest.mark.parametrize("tier", ["not slow", "slow and not extended"])
def test_each_file_is_in_one_part_even_in_a_new_folder(tier):
    files = [path.relative_to(ROOT).as_posix() for path in ROOT.glob("tests/**/test_*.py")]
    files += ["tests/new/test_it.py", "tests/loop/new/test_it.py"]
    selected = []
    for part in PARTS:
        (words,) = calls("test-part", f"PART={part}")
        marks, *paths = words[words.index("-m") + 1 :]
        ignored = [path.removeprefix("--ignore=") for path in paths if path.startswith("--")]
        if marks in (tier, "not extended"):
            selected += [
                one for one in files if is_below(one, paths) and not is_below(one, ignored)
            ]
    assert sorted(selected) == sorted(files)


def test_the_tests_with_real_processes_come_last():
    found, marks = [words[-2:] for words in calls("test-slow")], "slow and not extended"
    assert found == [[marks, "--ignore=tests/integration"], [marks, "tests/integration"]]


@pytest.mark.each_choice(shift=1)
@pytest.mark.parametrize("letter", "ab")
@pytest.mark.parametrize("number", range(3))
def test_each_choice_keeps_every_value_in_ci(request, letter, number):
    is_in_ci = request.node.get_closest_marker("extended") is None
    assert is_in_ci == (f"{letter}{number}" in ("a1", "b2", "a0"))


@pytest.mark.ci_cases("b")
@pytest.mark.parametrize("letter", "ab")
def test_ci_runs_the_cases_that_a_test_lists(request, letter):
    assert (request.node.get_closest_marker("extended") is None) == (letter == "b")


@needs_a_clone
def test_the_workflow_runs_every_part():
    workflow = (ROOT / ".github/workflows/ci.yml").read_text()
    assert f"part: [check, {', '.join(PARTS)}]" in workflow


@needs_a_clone
@pytest.mark.parametrize(
    ("words", "code", "targets"),
    [
        ([], 1, ["check", "install", "test SLOWEST=25", "test-slow SLOWEST=25"]),
        (["check"], 0, ["check", "install"]),
        (["loop"], 1, ["install", "test-part PART=loop SLOWEST=25"]),
        (["loo"], 2, []),
        ([""], 2, []),
        (["loop", "epochs"], 2, []),
    ],
)
def test_the_script_runs_all_or_one_part_and_fails_with_its_tests(tmp_path, words, code, targets):
    """It installs nothing, since it is told that it is not root. It leaves make its own Python."""
    (log := tmp_path / "log").touch()
    make = 'echo "$*$PYTHON" >>"$LOG"; case $1 in test*) exit 1; esac'
    fakes = {"make": make, "id": "echo 1000", "micromamba": 'echo micromamba >>"$LOG"'}
    for name, text in fakes.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / name).chmod(0o700)
    environment = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "LOG": log}
    done = subprocess.run([ROOT / ".ci/run", *words], env=environment, capture_output=True)
    assert (done.returncode, sorted(log.read_text().splitlines())) == (code, targets)


@pytest.mark.parametrize(("cores", "workers"), [(2, "3"), (8, "9")])
def test_named_tests_run_on_all_cores_without_the_extended_ones(cores, workers):
    (words,) = calls("test", "ARGS=tests/sim", f"CORES={cores}")
    assert (words[:2], words[-3:]) == (["-n", workers], ["-m", "not extended", "tests/sim"])


def test_a_limit_on_threads_does_not_limit_the_workers():
    assert calls("test", OMP_NUM_THREADS="1") == calls("test")


def test_the_accelerator_shares_no_process_with_other_tests():
    both = calls("test", "ARGS=tests/accelerator tests/loop -k 'a or b'")
    assert [words[-4:] for words in both] == [
        ["not extended", folder, "-k", "a or b"] for folder in ("tests/loop", "tests/accelerator")
    ]
