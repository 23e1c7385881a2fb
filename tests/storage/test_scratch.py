"""Models in files: they take no memory, and the disk's wear stays within its budget."""

import mmap
import shutil
import sys
from pathlib import Path

import numpy as np
import pytest

from p2pfl.core.replication.blobs import Blobs
from p2pfl.core.results.seal import model_digest
from p2pfl.machine import device
from p2pfl.runtime.work import frozen_copy
from p2pfl.storage.scratch import ScratchFiles, has_disk
from p2pfl.support.pages import page_out

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")
NBYTES = 17 << 20


@pytest.fixture(autouse=True)
def needs_a_disk(tmp_path):
    if device.is_in_memory(tmp_path):
        pytest.skip("needs a temporary directory on a disk")


def resident_kb(folder):
    """Of each file in the folder that this process has mapped."""
    maps = Path("/proc/self/smaps").read_text().split(f"{folder}/")[1:]
    return [int(one.split("Rss:")[1].split()[0]) for one in maps]


async def test_a_model_is_copied_hashed_and_received_without_staying_in_memory(tmp_path):
    scratch = ScratchFiles(tmp_path, 1e9)
    weights = np.arange(NBYTES // 4, dtype=np.float32)
    frozen = await frozen_copy(weights, scratch)
    assert resident_kb(tmp_path) == [0]
    digest = model_digest("layout", frozen)
    blobs = Blobs("layout", scratch)
    blobs.want({digest: NBYTES}, ())
    assert blobs.take(digest, 0, weights.view(np.uint8))
    assert resident_kb(tmp_path) == [0, 0]
    assert np.array_equal(blobs.get(digest).view(np.float32), weights)
    del frozen, blobs
    assert resident_kb(tmp_path) == []
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("is_written", "lifetime_s", "files"), [(False, 60, 6), (True, 5, 2), (True, 50_000, 6)]
)
def test_files_that_reach_the_disk_stay_within_the_budget(
    tmp_path, monkeypatch, is_written, lifetime_s, files
):
    now = made = 0
    monkeypatch.setattr(device, "unwritten_bytes", lambda: 0 if is_written else made * NBYTES)
    scratch = ScratchFiles(tmp_path, 2 * NBYTES, lambda: now)
    for _ in range(6):
        buffer = scratch(NBYTES)
        made += len(resident_kb(tmp_path))
        now += lifetime_s
        del buffer
    assert made == files


def test_a_device_without_memory_exceeds_the_budget_and_says_so_once(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(device, "memory", lambda: device.Memory(0, NBYTES, "this device"))
    scratch = ScratchFiles(tmp_path, NBYTES)
    buffers = [scratch(NBYTES) for _ in range(3)]
    assert len(resident_kb(tmp_path)) == len(buffers)
    assert caplog.text.count("beyond checkpoint_bytes_per_day") == 1


def test_a_file_system_in_memory_is_no_disk(tmp_path):
    assert has_disk(tmp_path / "not" / "yet", 1)
    assert not has_disk(Path("/dev/shm/not/yet"), 1)


def test_memory_stands_in_for_a_disk_that_fails(tmp_path):
    assert ScratchFiles(tmp_path / "gone", 1e9)(NBYTES).size == NBYTES


def test_a_disk_that_fills_during_the_run_is_named_once(tmp_path, monkeypatch, caplog):
    scratch = ScratchFiles(tmp_path, 1e9)
    scratch(NBYTES)
    full = shutil.disk_usage(tmp_path)._replace(free=0)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: full)
    assert [scratch(NBYTES).size for _ in range(2)] == [NBYTES] * 2
    assert caplog.text.count(f"{tmp_path} has no room") == 1


def test_a_private_mapping_of_the_user_keeps_its_values():
    values = np.frombuffer(mmap.mmap(-1, 4096, mmap.MAP_PRIVATE), np.uint8)
    values[:] = 7
    page_out(values)
    assert (values == 7).all()
