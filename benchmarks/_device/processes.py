"""Runs the members of one runner as processes, so that none can fail or hang for the others.

Each member writes its output, its figures and its profile into the folder of the logs. One that
runs out of time still writes what it has, with the stacks of all its threads.
"""

from __future__ import annotations

import faulthandler
import json
import logging
import multiprocessing
import os
import resource
import sys
import time
import traceback
from multiprocessing.connection import wait
from pathlib import Path
from tempfile import TemporaryDirectory
from threading import BrokenBarrierError, Timer
from typing import Any, NamedTuple

import torch
from _device import work
from _device.runners import RUNNERS, Member, Run
from _device.sampling import Sampler
from _real.data import Rows, Split
from _shared import line

_SETUP_S, _GRACE_S = 90, 10
"""Before the clock starts, and from the time limit until a process is killed."""


class Outcome(NamedTuple):
    """What a run has given.

    Attributes:
        members: the figures of each.
        failure: says what has gone wrong first; empty if nothing has.
        profile: the busiest lines of the first member.
    """

    members: list[dict[str, float]]
    megabytes: float
    failure: str
    profile: str


def _member(
    run: Run, rank: int, rows: Rows, test: Rows, barrier: Any, stem: Path, is_profiled: bool
) -> None:
    with Path(f"{stem}.log").open("w") as log:
        os.dup2(log.fileno(), 1)
        os.dup2(log.fileno(), 2)
    os.environ["XDG_STATE_HOME"] = str(run.home)
    logging.basicConfig(format="%(asctime)s %(name)s: %(message)s")
    logging.getLogger("p2pfl").setLevel(logging.INFO)
    torch.set_num_threads(min(torch.get_num_threads(), max(os.cpu_count() // run.members, 1)))
    if run.device == "cuda":
        torch.cuda.set_device(rank % torch.cuda.device_count())

    def await_others() -> None:
        barrier.wait()
        barrier.wait()  # in between, the line gets its rate
        limit.start()

    def leave(figures: dict[str, float], failure: str) -> None:
        profile = sampler.report(Path(f"{stem}.stacks")) if sampler else ""
        found = {"figures": figures, "failure": failure, "profile": profile}
        Path(f"{stem}.json").write_text(json.dumps(found))
        sys.stdout.flush()
        os._exit(bool(failure))

    def give_up() -> None:
        faulthandler.dump_traceback()
        leave(member.figures(), f"stopped after {run.limit_s:g} s, in its {member.phase}")

    limit = Timer(run.limit_s, give_up)
    member = Member(run, rank, rows, await_others)
    sampler = Sampler(lambda: member.phase) if is_profiled else None
    try:
        RUNNERS[run.runner](member)
    except Exception as error:
        traceback.print_exc()
        leave(member.figures(), f"{type(error).__name__}: {error}")
    limit.cancel()
    figures, member.phase = member.figures(), ""
    figures["host GB"] = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024 / 1e9
    if run.device == "cuda":
        figures["GPU GB"] = torch.cuda.max_memory_allocated() / 1e9
    leave(figures | {"loss": work.score(member.model, test, member.recipe.batch, run.device)}, "")


def _have_all_come(barrier: Any, processes: list[Any]) -> bool:
    deadline = time.monotonic() + _SETUP_S
    while barrier.n_waiting < len(processes):
        if wait([one.sentinel for one in processes], 0.02) or time.monotonic() > deadline:
            return False
    return True


def _await_end(processes: list[Any], seconds: float) -> None:
    """Wait until all have ended, but only briefly once one has failed."""
    deadline = time.monotonic() + seconds
    while (alive := [one for one in processes if one.is_alive()]) and time.monotonic() < deadline:
        wait([one.sentinel for one in alive], 0.2)
        if any(one.exitcode for one in processes):
            deadline = min(deadline, time.monotonic() + _GRACE_S / 4)


def measure(run: Run, data: Split, logs: Path, *, is_profiled: bool) -> Outcome:
    """Call `line.enter_own_network` first."""
    context = multiprocessing.get_context("forkserver")  # imports torch once, but starts no CUDA
    context.set_forkserver_preload(["torch", "torch._dynamo", "p2pfl"])
    name = f"{run.model}-{run.runner}-{run.mbit:g}mbit-{run.steps}"
    stems = [logs / f"{name}-m{rank}" for rank in range(run.members)]
    barrier, processes, before = context.Barrier(run.members + 1), [], None
    line.limit(0)
    with TemporaryDirectory() as home:
        run = run._replace(home=Path(home))
        try:
            for rank, stem in enumerate(stems):
                Path(f"{stem}.json").unlink(missing_ok=True)
                given = run, rank, data.members[rank], data.test, barrier, stem, is_profiled
                processes.append(context.Process(target=_member, args=given))
                processes[-1].start()
            if _have_all_come(barrier, processes):
                barrier.wait()
                line.limit(run.mbit)
                before = line.carried_bytes()
                barrier.wait(_GRACE_S)
                _await_end(processes, run.limit_s + _GRACE_S)
        except BrokenBarrierError:
            pass  # the member that has died has no figures, and is named below
        finally:
            for one in processes:
                one.kill()
                one.join()
    found = [_written(stem) for stem in stems]
    failures = [
        f"{one['failure'].splitlines()[0]}; see {stem}.log"
        for one, stem in sorted(
            zip(found, stems, strict=True), key=lambda one: "profile" not in one[0]
        )
        if one["failure"]
    ]
    megabytes = 0 if before is None else (line.carried_bytes() - before) / 1e6
    members = [one["figures"] for one in found]
    return Outcome(members, megabytes, failures[0] if failures else "", found[0].get("profile", ""))


def _written(stem: Path) -> dict[str, Any]:
    try:
        return json.loads(Path(f"{stem}.json").read_text())
    except FileNotFoundError, ValueError:
        return {"figures": {}, "failure": "ended without figures"}
