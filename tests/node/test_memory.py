"""The estimate of a node's memory, and the refusal of a start that would not fit."""

import re
import sys
from types import SimpleNamespace

import numpy as np
import pytest

import p2pfl
from p2pfl.cli.inspect import format_status
from p2pfl.config import DeviceConfig
from p2pfl.errors import OutOfMemoryError
from p2pfl.machine import device
from p2pfl.node.memory import check_memory, needed_bytes
from p2pfl.support.units import size_text

SIZE = 25_000_000
CONFIG = DeviceConfig(task="digits", train={"drift_correction": True})
HERE = {"bind": "127.0.0.1", "mdns": False, "quiet": True}


@pytest.mark.parametrize("has_files", [True, False])
@pytest.mark.parametrize("is_lean", [True, False])
@pytest.mark.parametrize("lacking", [1, 120e6, 150e6])
def test_the_settings_that_a_refusal_names_make_the_node_fit(is_lean, lacking, has_files):
    traits = {"is_loop": True, "has_data": True, "lends_model": True, "training_bytes": 4 * SIZE}
    layout = SimpleNamespace(size=SIZE)
    learner = SimpleNamespace(layout=layout, is_lean=is_lean, plan=None, **traits)
    need = needed_bytes(CONFIG, learner, has_files=has_files)
    check_memory(CONFIG, learner, need, "it", has_files=has_files)
    with pytest.raises(OutOfMemoryError, match=f"about {size_text(need)} more") as refusal:
        check_memory(CONFIG, learner, need - lacking, "it", has_files=has_files)
    promised, arguments = re.search(r"it needs (.*) with (.*) \(check", str(refusal.value)).groups()
    settings = {"task": CONFIG.task, "train": CONFIG.train} | eval(f"dict({arguments})")
    least = needed_bytes(DeviceConfig(**settings), learner, has_files=has_files)
    assert size_text(least) == promised
    assert least <= need - lacking


def test_a_node_that_cannot_fit_writes_nothing_and_starts_only_on_request(tmp_path, monkeypatch):
    monkeypatch.setattr(device, "memory", lambda: device.Memory(50_000_000, 2000, "this device"))
    sentence = r"this device leaves 2 kB: free some.*memory=False"
    with pytest.raises(OutOfMemoryError, match=sentence) as refusal:
        p2pfl.join("tight", np.ones(1000), state_dir=tmp_path, **HERE)
    assert not any("asyncio" in str(frame.path) for frame in refusal.traceback)
    assert not list(tmp_path.iterdir())
    with p2pfl.join(
        "tight", np.ones(2000), state_dir=tmp_path, check_memory=False, **HERE
    ) as swarm:
        assert "memory     about 50.1 MB" in format_status(swarm.status())


@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")
def test_kept_models_count_where_files_would_save_no_memory(tmp_path, monkeypatch):
    def needed_mb(*, is_in_memory, disk_bytes):
        monkeypatch.setattr(device, "is_in_memory", lambda _: is_in_memory)
        monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(free=disk_bytes))
        with pytest.raises(OutOfMemoryError) as refusal:
            p2pfl.join("tight", np.zeros(5_000_000), state_dir=tmp_path / "new", **HERE)
        return float(re.search(r"about (\S+) MB", str(refusal.value))[1])

    monkeypatch.setattr(device, "memory", lambda: device.Memory(0, 0, "this device"))
    with_files = needed_mb(is_in_memory=False, disk_bytes=1e9)
    assert needed_mb(is_in_memory=True, disk_bytes=1e9) == with_files + 3 * 20
    assert needed_mb(is_in_memory=False, disk_bytes=1e8) == with_files + 3 * 20


LIMIT = 5000 + (64 << 20)  # with room for stacks and the reserve
V2 = {"proc/self/cgroup": "0::/a/b", "a/b/memory.max": "max", "a/memory.max": "9000"}
V2 |= {"a/memory.current": "8000", "a/memory.stat": "anon 1\nactive_file 20\ninactive_file 300"}
V1 = {"proc/self/cgroup": "5:cpu:/\n4:memory:/docker/1", "memory/memory.limit_in_bytes": "9000"}
V1 |= {"memory/memory.usage_in_bytes": "8000", "memory/memory.stat": "total_inactive_file 300"}


@pytest.mark.parametrize(
    ("files", "free", "limit"),
    [
        ({}, 101 * 1024, "this device"),
        (V2, 1320 + 1024, "cgroup"),
        (V2 | {"a/memory.swap.max": "0", "a/memory.swap.current": "0"}, 1320, "cgroup"),
        (V2 | {"a/b/memory.swap.max": "0", "a/b/memory.swap.current": "70"}, 1320, "cgroup"),
        (V2 | {"a/memory.stat": "slab_reclaimable 500\nshmem 9"}, 1500 + 1024, "cgroup"),
        (V2 | {"a/memory.high": "8500"}, 820 + 1024, "cgroup"),
        (
            {"proc/self/cgroup": "0::/../b", "memory.max": "9", "memory.current": "8"},
            101 * 1024,
            "this device",
        ),
        (V1, 1300 + 1024, "cgroup"),
        (V1 | {"memory/memory.swappiness": "0"}, 1300, "cgroup"),
        (V1 | {"memory/memory.kmem.usage_in_bytes": "500"}, 1800 + 1024, "cgroup"),
        ({"proc/self/limits": f"Max data size   {LIMIT}   unlimited   bytes"}, 5000 - 2048, "-d"),
        (
            {"proc/self/limits": f"Max address space  {LIMIT}  {2 * LIMIT}  bytes"},
            5000 - 3072,
            "-v",
        ),
    ],
)
def test_the_tightest_limit_counts_and_cache_and_swap_are_free(tmp_path, files, free, limit):
    machine = {"proc/meminfo": "MemFree: 5 kB\nMemAvailable:   100 kB\nSwapFree:  1 kB"}
    machine["proc/self/status"] = "VmRSS:\t 1 kB\nVmData:\t 2 kB\nVmSize:\t 3 kB"
    for name, text in (machine | files).items():
        path = tmp_path / ("" if name.startswith("proc") else "sys/fs/cgroup") / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text + "\n")
    found = device.memory(tmp_path)
    assert found[:2] == (1024, free)
    assert limit in found.limit


def test_a_device_without_the_files_of_linux_is_measured_too(tmp_path):
    found = device.memory(tmp_path)
    assert 0 < found.resident_bytes < found.free_bytes


def test_a_check_that_cannot_be_made_is_named(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(device, "memory", lambda: None)
    with p2pfl.join("blind", np.ones(300_000), state_dir=tmp_path, **HERE) as swarm:
        assert swarm.status()["memory_estimate_bytes"] is None
    assert "cannot check whether this node fits" in caplog.text
