"""Worker processes that simulate scenarios, locally or on a Ray cluster.

Both kinds take a scenario and return a future of its summary. Results do not go through files,
because a cluster may share no disk with this machine.
"""

from __future__ import annotations

import importlib
import os
import re
import secrets
import socket
import sys
import tempfile
import threading
import traceback
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future
from concurrent.futures.process import BrokenProcessPool
from contextlib import AbstractContextManager, chdir, contextmanager, suppress
from copy import deepcopy
from multiprocessing import resource_tracker
from pathlib import Path
from typing import Any, NamedTuple

import p2pfl
from p2pfl.errors import ConfigError, NetworkError
from p2pfl.scenario.load import dump
from p2pfl.scenario.output.tables import json_number, series, summary
from p2pfl.scenario.own_code import validated
from p2pfl.scenario.play import play
from p2pfl.scenario.process_engine.guard import Guard, join_group
from p2pfl.scenario.spec import Scenario
from p2pfl.scenario.sweep.inputs import watcher
from p2pfl.support.system import interrupts_held

type Summary = Mapping[str, Any]
"""A run's result, as `output.tables.summary` returns it: figures, ok, wall_s, event_hash, ..."""

_CONNECTING_S = 5.0
_ENVIRONMENT = {
    **dict.fromkeys(("OMP_NUM_THREADS", "MKL_NUM_THREADS", "OPENBLAS_NUM_THREADS"), "1"),
    "VECLIB_MAXIMUM_THREADS": "1",
    "PYTHONIOENCODING": "utf-8",
    "PYTHONUNBUFFERED": "1",  # keeps the output of a process that crashes
}
_FEEDER_WAIT_S = 5.0
"""A queue's thread may be stuck in a write to a worker that was killed."""


class Workers(NamedTuple):
    """A pool that runs scenarios.

    Attributes:
        submit: starts a run, given the scenario, the command that reproduces it, and a log file.
        jobs: how many run at a time.
    """

    submit: Callable[[Scenario, str, Path], Future[Summary]]
    jobs: int


def workers(address: str | None = None, jobs: int | None = None) -> AbstractContextManager[Workers]:
    """Open a pool of local processes or of Ray tasks.

    Args:
        address: HOST:PORT, ray://HOST:PORT, auto, or local for a temporary cluster; None: no Ray.
        jobs: how many run at a time; None: one for every core.

    Raises:
        ConfigError: the address is invalid, or Ray is not installed.
        NetworkError: there is no cluster.
    """
    return _local_pool(jobs) if address is None else _ray_pool(address, jobs)


def failure_reason(error: BaseException) -> str:
    """Why a run failed, in a line."""
    text = "".join(traceback.format_exception(error))
    # a process that was killed leaves no traceback; loky reports its exit code
    killed = re.search(r"exit codes of the workers are \{(\w+)", text)
    return f"killed by {killed[1]}" if killed else _last_line(text)


def _last_line(text: str) -> str:
    """The last non-empty line, ignoring the frame around exception groups."""
    lines = (line.strip(" |+-\t") for line in reversed(text.splitlines()))
    return next((line for line in lines if line), "")


def run_scenario(values: Mapping[str, Any], command: str, log: Path | None = None) -> Summary:
    """Run a scenario in a worker process; return its summary, with `inputs` and `curves`.

    Args:
        values: the scenario, as `dump` gives it.
        command: the command that reproduces the run.
        log: a file to which stdout and stderr are redirected.
    """
    if log is not None:
        _redirect_output(log)
        try:
            return run_scenario(values, command)
        finally:
            _redirect_output(Path(os.devnull))  # Windows can neither move nor delete an open log
    watching = watcher()
    scenario = validated(values, "the run", allow_code=True)  # `plan_sweep` has checked that
    inputs = watching.inputs(scenario)
    trace = play(scenario)
    inputs["env"] = watching.variables(without=_ENVIRONMENT)
    curves = {name: list(map(json_number, curve)) for name, curve in series(trace).items()}
    return {**summary(trace, command), "inputs": deepcopy(inputs), "curves": curves}


def _redirect_output(path: Path) -> None:
    with path.open("wb") as file:
        os.dup2(file.fileno(), 1)
        os.dup2(file.fileno(), 2)


# --- on this machine ----------------------------------------------------------------------------


@contextmanager
def _local_pool(jobs: int | None) -> Iterator[Workers]:
    """A pool of single-threaded local processes, none of which outlives this one.

    Each has its own executor: a dying process breaks its executor, and must not fail other runs.
    """
    import loky

    # workers must not import from the working directory, which may be untrusted
    safe_path = os.environ.get("PYTHONSAFEPATH")
    os.environ["PYTHONSAFEPATH"] = safe_path or "1"
    if sys.platform != "win32":  # its start unblocks Ctrl-C, which `submit` has to hold back
        resource_tracker.ensure_running()
    pools: dict[loky.ProcessPoolExecutor, Future[Summary]] = {}
    guard = Guard()
    earlier_threads = set(threading.enumerate())

    def submit(scenario: Scenario, command: str, log: Path) -> Future[Summary]:
        pool = next((pool for pool, last in pools.items() if _is_free(last)), None)
        if pool is None:
            pool = loky.ProcessPoolExecutor(
                1, env=_ENVIRONMENT, initializer=_init_worker, initargs=(guard.group,)
            )
        # until `_init_worker` a process is in our group, and Ctrl-C in a terminal reaches it
        with interrupts_held():
            pools[pool] = pool.submit(run_scenario, dump(scenario), command, log)
        return pools[pool]

    try:
        yield Workers(submit, jobs or loky.cpu_count())
    finally:
        if not safe_path:
            os.environ.pop("PYTHONSAFEPATH", None)
        guard.close()
        for pool in pools:
            pool.shutdown(kill_workers=True)
        # loky does not wait for these threads. If the process ends while one frees its semaphores,
        # the resource tracker prints a warning below our last line.
        for thread in set(threading.enumerate()) - earlier_threads:
            if thread.name == "QueueFeederThread":
                thread.join(_FEEDER_WAIT_S)


def _is_free(last: Future[Summary]) -> bool:
    return last.done() and not isinstance(last.exception(), BrokenProcessPool)


def _init_worker(group: int) -> None:
    """Join the guard's process group and detach stdin."""
    try:
        join_group(group)
    except OSError:  # the group is gone: the sweep ended while this process started
        os._exit(1)
    with open(os.devnull, "rb") as nothing:  # noqa: PTH123
        os.dup2(nothing.fileno(), 0)


# --- on a Ray cluster ---------------------------------------------------------------------------


@contextmanager
def _ray_pool(address: str, jobs: int | None) -> Iterator[Workers]:
    """A pool of Ray tasks with one CPU each.

    Ray's joblib backend is not used: it returns no result until the last run has ended, and assigns
    runs round-robin instead of to idle workers.
    """
    os.environ.setdefault("RAY_USAGE_STATS_ENABLED", "0")  # no telemetry
    os.environ.setdefault("RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO", "0")
    if address == "local":
        # Whoever reaches Ray's ports can run anything. Without the first line it binds to the LAN's
        # address whatever it is told (get_node_ip_address in ray/_private/services.py); without
        # the others it keeps a token in the user's home and leaves it there.
        os.environ["RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER"] = "0"
        os.environ["RAY_AUTH_MODE"] = "token"
        os.environ["RAY_AUTH_TOKEN"] = secrets.token_hex(32)
    try:
        ray: Any = importlib.import_module("ray")
    except ModuleNotFoundError:
        raise ConfigError(
            "--ray needs ray, which is not installed; pip install 'p2pfl-node[ray]'"
        ) from None
    options: dict[str, Any] = {"log_to_driver": False, "logging_level": "ERROR"}
    here = Path.cwd()
    # Ray leaves its files behind; remove those of a temporary cluster
    # the path of Ray's socket may have 103 bytes on macOS, whose $TMPDIR takes half of them
    short = "/tmp" if sys.platform == "darwin" else None  # noqa: S108  # nosec
    with tempfile.TemporaryDirectory("", "p2pfl-ray-", short, ignore_cleanup_errors=True) as folder:
        if address == "local":
            options |= {"num_cpus": jobs, "include_dashboard": False}
            options |= {"_node_ip_address": "127.0.0.1", "_temp_dir": folder}
        else:
            _check_reachable(address)
        try:
            with chdir(folder):  # workers import from the working directory: use an empty one
                ray.init(address=address, **options)
        except (ConnectionError, ValueError, RuntimeError) as error:
            raise NetworkError(
                f"--ray {address}: {_last_line(str(error)) or error}; a cluster that wants a token "
                "gets it from RAY_AUTH_MODE=token and RAY_AUTH_TOKEN"
            ) from None
        # retry once: a machine may be lost, but a run that crashes would crash for ever
        task = ray.remote(num_cpus=1, max_retries=1)(_run_remote)

        def submit(scenario: Scenario, command: str, _: Path) -> Future[Summary]:
            reference = task.remote(dump(scenario), command, p2pfl.__version__, here)
            found: Future[Summary] = reference.future()
            return found

        try:
            yield Workers(submit, jobs or round(ray.cluster_resources().get("CPU", 1)))
        finally:
            ray.shutdown()


def _check_reachable(address: str) -> None:
    """Fail early if the cluster is unreachable; Ray would retry for long and explain little."""
    host, colon, port = address.removeprefix("ray://").rpartition(":")
    if not colon:
        return
    if not port.isdigit():
        raise ConfigError(f"--ray {address}: expected HOST:PORT, ray://HOST:PORT, auto or local")
    try:
        socket.create_connection((host.strip("[]"), int(port)), _CONNECTING_S).close()
    except (OSError, OverflowError) as error:
        reason = getattr(error, "strerror", None) or error
        raise NetworkError(f"--ray {address}: cannot connect: {reason}") from None


def _run_remote(values: Mapping[str, Any], command: str, version: str, folder: Path) -> Summary:
    """Run a scenario on a machine of the cluster.

    Raises:
        ConfigError: it has another version of the program.
    """
    if version != p2pfl.__version__:
        raise ConfigError(f"there is p2pfl {p2pfl.__version__} on the cluster, here is {version}")
    with suppress(OSError):  # files that a scenario names are found where a disk is shared
        os.chdir(folder)
    return run_scenario(values, command)
