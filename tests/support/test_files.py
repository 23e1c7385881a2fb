from __future__ import annotations

import os
from pathlib import Path

import pytest

from p2pfl.support.files import read_bounded
from tests.platforms import needs_posix


def test_an_oversized_file_is_refused(tmp_path: Path) -> None:
    (tmp_path / "large").write_bytes(bytes(1001))
    with pytest.raises(OSError, match="it has more than 1,000 bytes"):
        read_bounded(tmp_path / "large", 1000)


@needs_posix
def test_an_endless_file_is_not_read_to_its_end() -> None:
    with pytest.raises(OSError, match="it has more than 1,000 bytes"):
        read_bounded(Path("/dev/zero"), 1000)


@needs_posix
def test_a_pipe_is_read_and_one_that_nobody_writes_into_is_empty(tmp_path: Path) -> None:
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    assert read_bounded(pipe) == b""
    reading, writing = os.pipe()
    os.write(writing, b"seed = 1")
    os.close(writing)
    assert read_bounded(Path(f"/dev/fd/{reading}")) == b"seed = 1"
    os.close(reading)
