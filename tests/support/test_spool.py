"""Output that cannot be written waits, within a bound, and holds nobody up."""

import errno
import io
import threading

import pytest

from p2pfl.support import spool as module
from p2pfl.support.spool import Spool


class Output(io.RawIOBase):
    """Takes three bytes at a time while it is `resumed` and has no `error`."""

    def __init__(self, error=0):
        self.error = error
        self.data = b""
        self.called, self.resumed = threading.Event(), threading.Event()
        self.resumed.set()
        self.errors = []
        self.stream = io.TextIOWrapper(self, "ascii")
        self.spool = Spool(self.stream, self.errors.append)

    def write(self, data):
        self.called.set()
        self.resumed.wait()
        if self.error == errno.EAGAIN:
            return None
        if self.error:
            raise OSError(self.error, "no")
        self.data += data[:3]
        return len(data[:3])

    def lines(self):
        while not self.spool.is_empty:
            self.spool.drain()
        return self.data.decode().splitlines()


@pytest.fixture(autouse=True)
def _retry_soon(monkeypatch):
    monkeypatch.setattr(module, "_RETRY_S", 0.001)


def test_what_a_full_disk_refused_follows_once_it_has_room():
    output = Output(errno.ENOSPC)
    for line in ("first\n", "zwölf\n"):
        output.spool.write(line)
        output.spool.drain(None)
    output.error = 0
    assert output.lines() == ["first", r"zw\xf6lf"]
    assert len(output.errors) == 1


def test_a_full_pipe_that_does_not_block_loses_nothing():
    output = Output(errno.EAGAIN)
    output.spool.write("first\n")
    output.spool.drain(0.02)
    output.error = 0
    assert output.lines() == ["first"]


@pytest.mark.parametrize("error", [errno.EPIPE, errno.EIO])
def test_nothing_is_kept_for_a_reader_that_has_gone(error):
    output = Output(error)
    output.spool.write("first\n")
    output.spool.drain(None)
    assert output.spool.is_empty


def test_a_long_pause_drops_the_oldest_lines_and_counts_them(monkeypatch):
    monkeypatch.setattr(module, "WAITING_BYTES_MAX", 100)
    output = Output()
    output.resumed.clear()
    output.spool.write("first\n")
    output.called.wait()
    for number in range(1000):
        output.spool.write(f"{number}\n")
    output.spool.drain(0.01)
    output.resumed.set()
    first, gap, *last = output.lines()
    dropped = int(gap.removeprefix("p2pfl: the output was blocked; lines left out here: "))
    assert 970 < dropped < 990
    assert [first, *last] == ["first", *map(str, range(dropped, 1000))]
