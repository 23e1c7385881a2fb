"""What bodies cost besides the bytes that they move."""

from __future__ import annotations

import platform
import subprocess
import sys

import pytest

_FAULTS = """
import resource
from p2pfl.lan.transport.bodies import tune_allocator

def faults():
    before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    for _ in range(100):
        pieces = [b"x" * (256 << 10) for _ in range(4)]
        del pieces
    return resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before

tune_allocator()
print(faults(), faults())
"""


@pytest.mark.extended
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="it is glibc that has to be taught")
def test_freed_receive_buffers_are_reused_without_page_faults() -> None:
    """In a fresh process: glibc adapts its threshold to earlier frees."""
    done = subprocess.run([sys.executable, "-c", _FAULTS], capture_output=True, check=True)
    first, then = map(int, done.stdout.split())
    pages = 100 * 4 * (256 << 10) // 4096
    assert first < pages / 20
    assert then < pages / 100
