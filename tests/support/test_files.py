from __future__ import annotations

import os
from pathlib import Path

import pytest

from p2pfl.support.files import read_bounded


def test_an_oversized_file_is_refused(tmp_path: Path) -> None:
    with (tmp_path / "holes").open("wb") as file:
        file.truncate(2**40)
    with pytest.raises(OSError, match="it has more than 1,000 bytes"):
        read_bounded(tmp_path / "holes", 1000)


def test_a_pipe_is_read_and_one_that_nobody_writes_into_is_empty(tmp_path: Path) -> None:
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    assert read_bounded(pipe) == b""
    reading, writing = os.pipe()
    os.write(writing, b"seed = 1")
    os.close(writing)
    assert read_bounded(Path(f"/dev/fd/{reading}")) == b"seed = 1"
    os.close(reading)
