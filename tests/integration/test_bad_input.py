"""What a user gets wrong: one sentence with the fix, exit code 2, and nothing written."""

from __future__ import annotations

import json
import socket
import subprocess
import sys
from collections.abc import Callable, Mapping
from contextlib import closing
from pathlib import Path

import pytest

from p2pfl.access.files import made_users_ring
from p2pfl.cli import main
from p2pfl.storage.identity import IDENTITY
from tests.integration.nodes import PATIENCE_S, PROGRAM, TASK, Nodes, p2pfl

pytestmark = pytest.mark.smoke

LOOPBACK = ("--bind", "127.0.0.1", "--interface", "lo")

GOOD_TASK = """
import numpy as np
from p2pfl.learning.numpy_learner import MLP

def model():
    return MLP(2, 3, 2)

def train_data():
    return np.zeros((4, 2)), np.array([0, 1, 0, 1])

def test_data():
    return train_data()
"""
FILES = {
    "unknown.toml": 'swram = "kitchen"',
    "deep.toml": "[gossip]\nmax_inflight = 1",
    "type.toml": 'port = "many"',
    "deep-type.toml": '[train]\nsteps_max = "many"',
    "bounds.toml": "[gossip]\nmixing_weight = 0.9",
    "prose.toml": "this is not TOML",
    "no-model.py": GOOD_TASK.replace("def model", "def modle"),
    "syntax.py": "def model(:\n    pass\n",
    "raises.py": GOOD_TASK.replace("np.zeros((4, 2))", "np.load('gone.npy')"),
    "nan.py": GOOD_TASK.replace("np.zeros((4, 2))", "np.full((4, 2), np.nan)"),
    "rows.py": GOOD_TASK.replace("[0, 1, 0, 1]", "[0, 1, 0]"),
    "width.py": GOOD_TASK.replace("np.zeros((4, 2))", "np.zeros((4, 5))"),
    "text.py": GOOD_TASK.replace("np.zeros((4, 2))", "np.array(['a', 'b', 'c', 'd'])"),
    "no-pair.py": GOOD_TASK.replace("np.zeros((4, 2)), ", ""),
    "not-a-model.py": GOOD_TASK.replace("MLP(2, 3, 2)", "[2, 3, 2]"),
    "a-file": "",
}


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    for name, text in FILES.items():
        (tmp_path / name).write_text(text, encoding="utf-8")
    return tmp_path


def tree(folder: Path) -> Mapping[str, bytes | None]:
    """All files with their bytes, and all directories; Python's own cache is not ours.

    A start that fails late may leave the user's new key for its work, and no more.
    """
    return {
        str(path.relative_to(folder)): path.read_bytes() if path.is_file() else None
        for path in folder.rglob("*")
        if "__pycache__" not in path.parts and not path.match("home/p2pfl/default/.keyring-*.json")
    }


Refused = Callable[..., str]


@pytest.fixture
def refused(
    folder: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> Refused:
    """The error of `p2pfl node` with these options; checks its form, and that no file changes."""
    monkeypatch.chdir(folder)
    monkeypatch.setenv("XDG_STATE_HOME", str(folder / "home"))
    made_users_ring("default")  # its folder and its lock

    def refused(*options: str, state: str = "state") -> str:
        before = tree(folder)
        with pytest.raises(SystemExit) as ended:
            main(["node", *options, "--state-dir", state])
        message = capsys.readouterr()
        assert ended.value.code == 2
        assert message.out == ""
        (sentence,) = message.err.splitlines()
        assert sentence.startswith("p2pfl: ")
        assert tree(folder) == before
        return sentence

    return refused


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (
            "--config unknown.toml",
            "unknown.toml and options: unknown key 'swram', did you mean 'swarm'?",
        ),
        ("--config deep.toml", "unknown key 'gossip.max_inflight', did you mean 'max_in_flight'?"),
        ("--config type.toml", "type.toml and options: 'port' is 'many': "),
        ("--config deep-type.toml", "deep-type.toml and options: 'train.steps_max' is 'many': "),
        ("--config bounds.toml", "mixing_weight x max_in_flight is 1.8, must be <= 1"),
        ("--config gone.toml", "--config gone.toml: No such file or directory"),
        ("--config .", "--config .: Is a directory"),
        ("--config prose.toml", "--config prose.toml: not TOML: "),
        ("--set nothing", "--set nothing: expected KEY=VALUE, as in gossip.codec=int8"),
        ("--set =3", "--set =3: expected KEY=VALUE"),
        ("--set gosip.codec=int8", "unknown key 'gosip', did you mean 'gossip'?"),
        ("--set name.first=anna", "'name' is {'first': 'anna'}: Input should be a valid string"),
        ("--set gossip.codec=int9", "codec 'int9': no such codec"),
        ("--port 65536", "'port' is '65536': "),
        ("--minutes 0", "'stop.minutes' is '0': Input should be greater than 0"),
        ("--swarm ", "'swarm' is '': "),
        ("--topology rnig", "neighbour rule 'rnig': no such rule; did you mean 'ring'?"),
        ("--peer 192.168.1.5", "'192.168.1.5' is not an address, expected HOST:PORT as in"),
        ("--peer fd00::5:4000", "'fd00::5:4000' is not an address, expected HOST:PORT as in"),
        ("--shard 6/5", "shard is 6/5, must be 1/5 .. 5/5"),
        ("--shard one", "shard 'one' is not of the form 3/20"),
        (
            "--partition dirichlet:0.1",
            "partition dirichlet:0.1 does nothing without a shard; add --shard",
        ),
        ("--partition dirichelt", "unknown partition 'dirichelt'; did you mean 'dirichlet'?"),
        ("--shard 1/9999", "9999"),
        ("--bind 192.0.2.77", "cannot listen on 192.0.2.77:0: "),
        ("--name a\tb", "name is 'a\\tb', expected 1 to 64 printable characters"),
    ],
)
def test_a_wrong_option_is_one_sentence(refused: Refused, options: str, message: str) -> None:
    assert message in refused(TASK, *LOOPBACK, *options.split(" "))


@pytest.mark.parametrize(
    ("task", "message"),
    [
        ("digit", "no task 'digit': did you mean 'digits'?"),
        ("gone.py", "gone.py: no such file; 'p2pfl init gone.py' writes a template"),
        ("no-model.py", "no-model.py: has no function 'model', did you mean 'modle'?"),
        ("syntax.py", "syntax.py, line 1: SyntaxError: "),
        ("raises.py", "raises.py, line 9: train_data(): FileNotFoundError: "),
        ("nan.py", "nan.py: train_data(): x has NaN in 4 of 4 rows, first row 0"),
        ("rows.py", "rows.py: train_data(): x has 4 rows but y has 3, expected equally many"),
        ("width.py", "x of shape (4, 5) does not fit MLP(widths=(2, 3, 2))"),
        ("text.py", "text.py: train_data(): x has dtype <U1, expected numbers"),
        ("no-pair.py", "no-pair.py: train_data() gives ndarray of shape (4,), expected (x, y)"),
        ("not-a-model.py", "model() gives list of 3, expected a torch.nn.Module, a scikit-learn"),
    ],
)
def test_a_task_that_cannot_be_used_is_one_sentence(
    refused: Refused, task: str, message: str
) -> None:
    assert message in refused(task, *LOOPBACK)


def test_without_a_task_the_sentence_names_one(refused: Refused) -> None:
    assert "no TASK given; try `p2pfl node digits-numpy`" in refused()


def test_a_port_in_use_is_one_sentence(refused: Refused) -> None:
    with closing(socket.create_server(("127.0.0.1", 0))) as taken:
        port = taken.getsockname()[1]
        message = refused(TASK, *LOOPBACK, "--port", str(port))
    assert f"port {port} is in use; give another --port, or 0 for any free one" in message


@pytest.mark.parametrize("state", ["a-file", "a-file/below"])
def test_a_state_directory_that_is_a_file_is_one_sentence(refused: Refused, state: str) -> None:
    message = refused(TASK, *LOOPBACK, state=state)
    assert (
        f"state directory {state} cannot be used: it, or a directory above it, is a file" in message
    )


@pytest.mark.slow
def test_a_state_directory_of_another_model_or_swarm_is_left_alone(
    folder: Path, refused: Refused
) -> None:
    mine = [*PROGRAM, "node", TASK, "--no-mdns", *LOOPBACK, "--state-dir", "state"]
    subprocess.run([*mine, "--cycles", "1", "--quiet"], cwd=folder, check=True, timeout=PATIENCE_S)
    message = refused("breast-cancer", *LOOPBACK)
    assert "the checkpoints in state do not fit this node (other model: only you share" in message
    assert "start anew with another --state-dir" in message
    assert "but this node has swarm 'other'" in refused(TASK, *LOOPBACK, "--swarm", "other")


async def test_a_state_directory_of_a_running_node_is_left_alone(nodes: Nodes) -> None:
    anna = nodes.start("anna", "--no-mdns")
    before = (await anna.ready())["incarnation"]
    done = await p2pfl(
        "node", TASK, *LOOPBACK, "--swarm", nodes.swarm, "--state-dir", str(anna.state_dir)
    )
    assert (done.code, done.out) == (2, "")
    assert done.errors == (
        f"p2pfl: state directory {anna.state_dir} is in use by process {anna.pid}; "
        "stop it, or give this node another --name or --state-dir\n"
    )
    identity = json.loads((anna.state_dir / IDENTITY).read_text(encoding="utf-8"))
    assert identity["incarnation"] == before
    cycles = (await anna.status())["cycles"]
    await anna.until(lambda now: now["cycles"] > cycles)


@pytest.mark.slow
def test_torch_is_named_where_it_is_missing(tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-c", f"{WITHOUT_TORCH}; main(['node', 'digits', '--no-mdns'])"],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=PATIENCE_S,
    )
    assert done.returncode == 2, done
    assert done.stderr.startswith("p2pfl: ")
    assert "pip install 'p2pfl-node[torch]'" in done.stderr
    assert len(done.stderr.splitlines()) == 1


WITHOUT_TORCH = "import sys; sys.modules['torch'] = None; from p2pfl.cli import main"
