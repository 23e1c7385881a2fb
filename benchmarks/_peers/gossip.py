"""p2pfl in peers.py: task nodes with their defaults, which find each other by mDNS."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from pathlib import Path

from _peers.track import Track, marks, model_file
from _peers.work import Device

import p2pfl
from p2pfl.errors import ConfigError

_TASK_FILE = Path(__file__).with_name("task.py")


def device(track: Track, rank: int) -> None:
    run, uncounted = track.run, [0] * track.devices  # a node also calls `step` to probe the loss
    Device.current = Device(track.work, rank, run.seed, run.settings.rate, uncounted)
    os.environ["XDG_STATE_HOME"] = str(track.folder)  # as on one machine, they share the key
    asyncio.run(_train(track, rank))


async def _train(track: Track, rank: int) -> None:
    options = {"name": f"device{rank}", "interface": "lo", "step_s": Device.current.step_s}
    async with p2pfl.start_node("peers", task=_TASK_FILE, **options) as node:
        track.wait_for_all(rank)  # it blocks the event loop, so that no node gets a head start
        track.start_clock()
        for mark in [one for one in marks(track.run) if one > track.seconds]:
            await asyncio.sleep(mark - track.seconds)
            track.keep(node.weights(), track.seconds, rank)
        await asyncio.sleep(track.run.case.seconds - track.seconds)
        track.steps[rank] = node.status()["own_steps"]
        if not track.run.case.is_exported:
            track.finished[rank] = True
            await asyncio.Event().wait()  # leaving would change what slower peers serve
    track.finished[rank] = True


def export(folder: Path, seconds: float, rank: int) -> None:
    """Run `p2pfl export` for a node that has stopped."""
    command = [sys.executable, "-m", "p2pfl", "export", f"device{rank}"]
    package = Path(p2pfl.__file__).parents[1]
    environment = os.environ | {"XDG_STATE_HOME": str(folder), "PYTHONPATH": str(package)}
    command += [str(model_file(folder, seconds, rank)), "--quiet"]
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True)
    if done.returncode:
        raise ConfigError(f"p2pfl export failed for device {rank}: {done.stderr.strip()}")
