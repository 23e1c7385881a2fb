"""Simulated programs take turns in one process, yet each has what a process has of its own."""

import atexit
import logging
import multiprocessing
import os
import signal
import sys
import threading
import time
from functools import cache, partial, wraps
from pathlib import Path
from time import sleep  # noqa: TID251 (programs import it so)
from types import SimpleNamespace

import numpy as np
import pytest

import p2pfl
from p2pfl.errors import ConfigError, P2pflError, ProgramError
from p2pfl.learning.datasets import digits
from p2pfl.scenario import Scenario
from p2pfl.scenario.play import play
from tests.scenario.test_programs import EXACT, ended, pull

SETTINGS = SimpleNamespace(rate=1)
SCRIPT = """
import logging, os, pickle, sys
import numpy as np
import p2pfl
import own_helper

def train(rank, world_size):
    own_helper.RATE *= world_size
    os.chdir(os.path.join(os.path.dirname(__file__), f"site{rank}"))
    os.environ["OWN_SITE"] = str(rank)
    sys.path.append(os.getcwd())
    logging.basicConfig(level=logging.INFO, format="root %(message)s")
    logging.getLogger("own").addHandler(logging.StreamHandler())
    with p2pfl.join("own", np.zeros(2), quiet=True) as swarm:
        for _ in range(10):
            swarm.mix(np.ones(2))
    import own_site
    logging.getLogger("own").info("rank %d", rank)
    pickle.dumps(own_helper.Net())
    return own_helper.RATE, os.path.basename(os.getcwd()), os.environ["OWN_SITE"], own_site.RANK
"""


def test_each_program_has_its_own_modules_directory_environment_and_log(tmp_path):
    (tmp_path / "own_script.py").write_text(SCRIPT)
    (tmp_path / "own_helper.py").write_text("RATE = 10\nclass Net: pass\n")
    for rank in range(2):
        (tmp_path / f"site{rank}").mkdir()
        (tmp_path / f"site{rank}/own_site.py").write_text(f"RANK = {rank}")

    def process():
        loggers = [(one.level, *one.handlers) for one in (logging.root, logging.getLogger("own"))]
        modules = [name for name in sys.modules if name.startswith("own_")]
        return (
            Path.cwd(),
            os.getenv("OWN_SITE"),
            list(sys.path),
            loggers,
            modules,
            open,
            signal.signal,
        )

    before = process()
    scenario = Scenario(nodes=2, program=f"{tmp_path}/own_script.py:train", compute=EXACT)
    for _ in range(2):
        trace = play(scenario, folder=tmp_path)
        assert trace.results == {"n1": (20, "site0", "0", 0), "n2": (20, "site1", "1", 1)}
        assert (tmp_path / "n2.log").read_text() == "rank 1\nroot rank 1\n"
        assert process() == before
    assert not trace.warnings


@pytest.mark.slow
def test_each_start_gets_copies_of_the_arguments_that_can_be_copied():
    def train(rank, world_size, weights, alias, lock):
        weights += 1
        pull(rank, world_size)
        return alias.item()

    weights = np.zeros(1)
    nodes = ended(train, arguments={"weights": weights, "alias": weights, "lock": threading.Lock()})
    assert (nodes.results, weights.item()) == ({"n1": 1, "n2": 1}, 0)


@pytest.mark.slow
def test_an_empty_argument_collects_from_all_nodes_and_starts():
    def train(rank, world_size, seen):
        seen.append(rank)
        pull(rank, world_size)
        sleep(2)

    seen = []
    churn = {"events": [{"at": 1, "kill": "n2"}, {"at": 1.5, "start": "n2"}]}
    warnings = ended(train, arguments={"seen": seen}, churn=churn).trace.warnings
    assert sorted(seen) == [0, 1, 1]
    assert any("all nodes share `the argument seen`" in one for one in warnings)


@pytest.mark.slow
def test_a_shared_variable_is_named_if_the_program_changes_it(monkeypatch):
    def scale(world_size):
        SETTINGS.rate *= world_size

    def train(rank, world_size):
        own[rank].append(rows.sum())
        scale(world_size)
        pull(rank, world_size)

    monkeypatch.setattr(SETTINGS, "rate", 1)
    rows, own = np.ones(3), [[], []]
    (warning,) = ended(train).trace.warnings
    assert warning.startswith("all nodes share `SETTINGS`, which the program changes")


@pytest.mark.extended
def test_a_default_is_watched_also_in_a_function_that_wraps_a_builtin():
    @wraps(max)
    def noted_max(a, b, log=[]):  # noqa: B006 (the fault to be found)
        log.append(a)
        return max(a, b)

    (warning,) = ended(lambda rank, size: pull(noted_max(rank, 0), size)).trace.warnings
    assert warning.startswith("all nodes share `the default of log`")


def test_the_programs_own_caches_are_named_but_not_that_of_a_library():
    own, wrapped = cache(lambda: [0]), cache(np.ones)

    def train(rank, world_size):
        own().append(digits())
        wrapped(2)[rank] = 0
        pull(rank, world_size)

    digits.cache_clear()
    (warning,) = ended(train).trace.warnings
    assert warning.startswith("all nodes share `own`, `wrapped`, which")


def test_one_model_for_all_nodes_is_refused():
    torch = pytest.importorskip("torch")

    def train(rank, world_size):
        with torch.no_grad():
            model.bias += 1
        pull(rank, world_size, steps=1)

    model = torch.nn.Linear(1, 1)
    with pytest.raises(ConfigError, match="all nodes share the model `model`"):
        ended(train)


def test_a_list_as_long_as_the_swarm_is_named_if_two_nodes_change_one_item():
    def train(rank, world_size):
        for one in params:
            one += 1
        own[rank] += 1
        pull(rank, world_size, steps=1)

    params, own = [np.zeros(2), np.zeros(1)], [np.zeros(2), np.zeros(2)]
    (warning,) = ended(train).trace.warnings
    assert warning.startswith("all nodes share `params[0]`, `params[1]`, which")


def test_one_model_in_a_pair_is_refused_and_one_for_each_node_is_not():
    torch = pytest.importorskip("torch")

    def train(rank, world_size, stride):
        with torch.no_grad():
            pair[rank * stride].bias += 1
        pull(rank, world_size, steps=1)

    pair = torch.nn.Linear(1, 1), torch.nn.Linear(1, 1)
    assert not ended(partial(train, stride=1)).trace.warnings
    with pytest.raises(ConfigError, match=r"all nodes share the model `pair\[0\]`"):
        ended(partial(train, stride=0))


@pytest.mark.extended
def test_a_file_is_named_if_one_node_reads_what_another_has_written(tmp_path):
    def train(rank, world_size, name):
        file = tmp_path / name.format(rank)
        file.write_text("weights")
        pull(rank, world_size)
        file.read_text()

    assert not ended(partial(train, name="own-{}")).trace.warnings
    (warning,) = ended(partial(train, name="common")).trace.warnings
    assert "common, which n2 has written" in warning


def test_a_sleep_that_was_imported_by_name_is_virtual_and_no_clock_stands_still():
    def train(rank, world_size):
        sleep(1000)
        pull(rank, world_size, steps=1)
        return time.time() < time.time() and time.perf_counter() < time.perf_counter()

    nodes = ended(train, nodes=1)
    assert nodes.results["n1"]
    assert nodes.ended_s["n1"] == pytest.approx(1000, abs=1)


def test_a_stop_calls_the_programs_own_handler_and_its_exit_ends_it_alone():
    def train(rank, world_size):
        signal.signal(signal.SIGTERM, lambda *_: seen.append(("stopped", rank)))
        atexit.register(seen.append, ("exited", rank))
        p2pfl.join("own", np.ones(1), quiet=True)
        sleep(2 + rank)
        seen.append(round(time.monotonic()))
        os._exit(0)

    seen = []
    ended(train, churn={"events": [{"at": 1, "stop": "n2"}]})
    assert seen == [("stopped", 1), 2, ("exited", 0), 3, ("exited", 1)]


def test_a_signal_to_the_simulators_process_is_refused():
    with pytest.raises(ProgramError, match="use --engine processes"):
        ended(lambda rank, size: signal.raise_signal(signal.SIGINT))


@pytest.mark.extended
@pytest.mark.parametrize("of_process", [None, "spawn"])
def test_each_start_chooses_its_own_start_method(of_process, request):
    def train(rank, world_size):
        if rank < 2:
            multiprocessing.set_start_method(chosen[rank])
        pull(rank, world_size)
        return multiprocessing.get_start_method()

    choose = partial(multiprocessing.set_start_method, force=True)
    request.addfinalizer(partial(choose, multiprocessing.get_start_method(allow_none=True)))
    choose(of_process)
    default, *_ = multiprocessing.get_all_start_methods()
    chosen = default, "spawn"
    churn = {"events": [{"at": 0.3, "kill": "n2"}, {"at": 0.5, "start": "n2"}]}
    assert list(ended(train, 3, churn=churn).results.values()) == [*chosen, of_process or default]
    assert multiprocessing.get_start_method(allow_none=True) == of_process


def script_with(folder, *, on_import="", in_function="pass"):
    (folder / "once.py").write_text(
        f"from tests.scenario.test_programs import pull\n{on_import}\n"
        f"def train(rank, size):\n    {in_function}\n    pull(rank, size)\n    return rank\n"
    )
    return f"{folder}/once.py:train"


@pytest.mark.extended
@pytest.mark.parametrize("where", ["on_import", "in_function"])
def test_each_program_may_set_torch_up_as_its_process_would(tmp_path, where):
    pytest.importorskip("torch")
    calls = "torch.set_num_interop_threads(1); torch.multiprocessing.set_start_method('spawn')"
    program = script_with(tmp_path, **{where: f"import torch; {calls}"})
    assert ended(program).results == {"n1": 0, "n2": 1}


@pytest.mark.ci_cases("import signal; signal.set_wakeup_fd(-1)-True-in_function")
@pytest.mark.slow
@pytest.mark.parametrize("where", ["on_import", "in_function"])
@pytest.mark.parametrize(
    ("call", "is_of_simulator"),
    [
        ("import signal; signal.set_wakeup_fd(-1)", True),
        ("raise ValueError('trying to initialize the default process group twice!')", True),
        ("raise FileExistsError('the folder already exists')", False),
        ("1 / 0", False),
    ],
)
def test_a_call_that_needs_its_own_process_names_that_engine(
    tmp_path, where, call, is_of_simulator
):
    with pytest.raises(P2pflError) as raised:
        ended(script_with(tmp_path, **{where: call}))
    assert ("--engine processes" in str(raised.value)) == is_of_simulator
