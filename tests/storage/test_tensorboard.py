"""TensorBoard's files, read back with TensorBoard's own reader."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from pathlib import Path

import pytest

import p2pfl
from p2pfl.core.events import Cycle, Evaluated, Event, Exchanged, Fault
from p2pfl.dashboard import view
from p2pfl.errors import ConfigError
from p2pfl.storage import tensorboard
from p2pfl.storage.tensorboard import Scalars, check, folder_of
from tests.node.swarm import Memory

pytest.importorskip("torch", reason="torch is missing")
pytest.importorskip("tensorboard", reason="tensorboard is missing")

NODE = "a" * 32
SWARM = {"count": 3.0, "mean_accuracy": 0.9, "mean_loss": None, "consensus_distance": 1.5}
HAPPENED: list[Event] = [
    Cycle(1.0, 7, 5, 120, 60, 0.5, 0.1),
    Evaluated(1.1, 7, 120, 0.4, 0.85, 100, {"r2": 0.7, "loss": 9.0}),
    Exchanged(1.2, "b" * 32, "initiator", "flow", 0.5, 1.0, 2.0),
    Exchanged(1.3, "b" * 32, "responder", "flow", 0.5, 3.0, 4.0),
    Exchanged(1.4, "b" * 32, "initiator", "busy"),
    Fault(1.5, "checkpoint", "disk full"),
    Cycle(2.0, 8, 5, 130, 65, 0.3, 0.1),
    Cycle(2.5, 8, 5, 130, 65, float("nan"), 0.1),
]


def read(folder: Path) -> dict[str, list[tuple[int, float]]]:
    """Every scalar in a folder: (step, value) by name."""
    from tensorboard.backend.event_processing.event_file_loader import EventFileLoader

    found: dict[str, list[tuple[int, float]]] = {}
    for file in sorted(folder.glob("events.out.tfevents.*")):
        for event in EventFileLoader(str(file)).Load():
            for value in event.summary.value:
                scalar = value.tensor.float_val[0]
                found.setdefault(value.tag, []).append((event.step, round(scalar, 4)))
    return found


async def test_scalars_are_in_the_file_once_flushed_and_events_go_on_to_the_journal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tensorboard, "EVERY_S", 0.01)
    asked, now, memory = asyncio.Event(), [100.0], Memory()
    scalars = Scalars(memory, tmp_path / "run", wall=lambda: now[0])

    def status() -> dict[str, object]:
        if asked.is_set():
            return {}
        asked.set()
        return {"overall": SWARM}

    for event in HAPPENED:
        scalars.record(event)
    now[0] += 2.0
    async with asyncio.TaskGroup() as tasks:
        writing = tasks.create_task(scalars.run(status))
        await asyncio.wait_for(asked.wait(), 60)
        writing.cancel()
    scalars.close()
    scalars.close()
    scalars.record(HAPPENED[0])
    assert memory.events == [*HAPPENED, HAPPENED[0]]
    assert read(tmp_path / "run") == {
        "train/loss": [(7, 0.5), (8, 0.3)],
        "train/age_steps": [(7, 120), (8, 130), (8, 130)],
        "test/loss": [(7, 0.4)],
        "test/accuracy": [(7, 0.85)],
        "test/r2": [(7, 0.7)],
        "test/metrics_loss": [(7, 9.0)],
        "exchanges/per_second": [(8, 1.5)],
        "exchanges/staleness_cycles": [(8, 2.0)],
        "exchanges/distance": [(8, 3.0)],
        "swarm/count": [(8, 3.0)],
        "swarm/mean_accuracy": [(8, 0.9)],
        "swarm/consensus_distance": [(8, 1.5)],
    }


@pytest.mark.slow
async def test_every_figure_of_the_page_has_a_curve_however_short_the_run(tmp_path: Path) -> None:
    options = {"bind": "127.0.0.1", "mdns": False, "state_dir": str(tmp_path / "node")}
    options |= {"task": "digits-numpy", "cycles": 3, "tensorboard": str(tmp_path / "board")}
    async with p2pfl.start_node("board", **options) as node:
        await node.stopped()
        status = node.status()
    (folder,) = (tmp_path / "board").iterdir()
    curves = read(folder)
    names = {"loss": "train/loss", "age": "train/age_steps", "accuracy": "test/accuracy"}
    shown = [one.key for one in view.FIELDS if view.number(status.get(one.key)) is not None]
    assert {names.get(key, f"node/{key}") for key in shown} <= curves.keys()
    assert {"swarm/reporting", "node/bytes_out_per_second"} <= curves.keys()
    assert curves["node/cycles"][-1] == (3, 3)


FULL = """
import logging, resource, signal, sys
from pathlib import Path
from p2pfl.core.events import Cycle
from p2pfl.storage.tensorboard import Scalars, WAITING
from tests.node.swarm import Memory
logging.basicConfig(format='%(levelname)s %(message)s')
signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
scalars = Scalars(Memory(), Path(sys.argv[1]))
resource.setrlimit(resource.RLIMIT_FSIZE, (200, 200))
for count in range(2 * WAITING):
    scalars.record(Cycle(1.0, count, 5, 5, 5, 0.5, 0.1))
assert len(scalars._rows) == WAITING > 0
for _ in range(3):
    scalars.record(Cycle(1.0, 1, 5, 5, 5, 0.5, 0.1))
    scalars.flush()
scalars.close()
print('survived')
"""


@pytest.mark.extended
def test_a_disk_that_is_full_costs_one_warning_and_bounded_memory(tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-c", FULL, tmp_path], capture_output=True, text=True, timeout=120
    )
    assert done.stdout == "survived\n", done.stderr
    assert done.stderr.count("WARNING scalars in ") == 1


def test_a_folder_that_cannot_be_made_is_an_error_with_the_fix(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("", encoding="utf-8")
    with pytest.raises(ConfigError, match=r"cannot be written: .*; give another directory"):
        Scalars(Memory(), tmp_path / "file" / "run")
    assert folder_of(Path("tb"), "../my laptop", NODE) == Path("tb/..-my-laptop-aaaaaaaa")


def test_without_tensorboard_the_error_names_what_to_install(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(tensorboard, "find_spec", lambda name: None if name != "torch" else 1)
    with pytest.raises(ConfigError, match=r"needs tensorboard, .*; pip install tensorboard, or"):
        check()
