"""A node needs nothing that only POSIX has."""

import errno
import subprocess
import sys

import filelock
import pytest

from p2pfl.support import system
from p2pfl.support.system import LockFile

WITHOUT_POSIX = """
import asyncio, os, shutil, signal, subprocess, sys, time
import platformdirs, threadpoolctl  # these choose by the name of the platform

for module in ("fcntl", "resource", "termios", "pwd", "grp"):
    sys.modules[module] = None
for owner, names in {
    os: "O_NONBLOCK O_NOFOLLOW O_DIRECTORY fork register_at_fork nice killpg getuid geteuid",
    signal: "SIGHUP SIGKILL SIGSTOP SIGCONT pthread_sigmask",
    time: "tzset",
}.items():
    for name in names.split():
        delattr(owner, name)
del asyncio.SelectorEventLoop.add_signal_handler
shutil._rmtree_impl = shutil._rmtree_unsafe  # the one for systems without those flags


def leave(code):
    raise SystemExit(code)


def command(line):
    try:
        main(line.split())
    except SystemExit as end:
        assert not end.code, line


os._exit = leave
import numpy, p2pfl
from p2pfl.cli import main

HERE = "--no-mdns --bind 127.0.0.1"
command("samples")
command(f"node samples/north.csv --label diagnosis --state-dir state --cycles 3 {HERE}")
command("export state model.safetensors")
command("predict model.safetensors samples/new-patients.csv --out predicted.csv")
with p2pfl.join("loop", numpy.ones(3), state_dir="loop", mdns=False, bind="127.0.0.1") as swarm:
    swarm.mix(numpy.zeros(3))
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="needs POSIX, to take it away")
def test_node_export_predict_and_join_work_without_posix(tmp_path):
    command = [sys.executable, "-c", WITHOUT_POSIX]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert "prediction" in (tmp_path / "predicted.csv").read_text("utf-8-sig")
    assert (tmp_path / "loop" / "checkpoint.safetensors").exists()


@pytest.mark.parametrize("has_locks", [True, False])
def test_a_lock_has_one_holder_who_is_named(tmp_path, monkeypatch, has_locks):
    def no_locks(*_, **__):
        raise OSError(errno.ENOSYS, "no locks")

    if not has_locks:
        monkeypatch.setattr(filelock, "lock_descriptor", no_locks)
    first, second = LockFile(tmp_path / "lock"), LockFile(tmp_path / "lock")
    assert first.acquire()
    assert not second.acquire()
    assert second.holder().startswith("process ")
    assert LockFile(tmp_path / "lock").is_held_elsewhere()
    first.close()
    assert second.acquire()
    second.close()
    assert not LockFile(tmp_path / "lock").is_held_elsewhere()


def test_the_wait_for_a_processor_is_read_where_the_system_tells_it(monkeypatch, tmp_path):
    monkeypatch.setattr(system, "_SCHEDULER_STATISTICS", tmp_path / "schedstat")
    assert system.queued_s() == 0
    (tmp_path / "schedstat").write_bytes(b"276897 1500000000 12\n")
    assert system.queued_s() == 1.5


@pytest.mark.parametrize("name", ["ENETUNREACH", "EHOSTUNREACH"])
def test_a_network_error_is_named_without_the_words_of_asyncio(name):
    text = system.error_text(OSError(getattr(errno, name), "Connect call failed"))
    assert "unreach" in text.lower() or text == "no route to host"
