"""Throttling on the command line: options, their keys, and what is shown of them."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import psutil
import pytest
from click.testing import CliRunner

from p2pfl.cli.node import load_config, node
from p2pfl.errors import ConfigError
from tests.platforms import needs_posix

TIMEOUT_S = 60.0


def test_options_are_keys_of_the_file(tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    file.write_text(
        'task = "digits-numpy"\nnice = 5\n[throttle]\nrate_bytes_per_s = 1e6\n'
        'quiet_hours = ["22:00-07:00", "Sat 00:00-24:00"]\nonly_on_ac = true\n'
        "only_when_load_below = 0.5\n"
    )
    by_file = load_config(str(file), (), {})
    options = {
        "task": "digits-numpy",
        "nice": 5,
        "rate_bytes_per_s": 1e6,
        "quiet_hours": ("22:00-07:00", "Sat 00:00-24:00"),
        "only_on_ac": True,
        "only_when_load_below": 0.5,
    }
    assert by_file == load_config(None, (), options)
    assert by_file.throttle.quiet_hours == ("22:00-07:00", "Sat 00:00-24:00")


def test_the_help_explains_every_option() -> None:
    text = " ".join(CliRunner().invoke(node, ["--help"]).output.split())
    for option, words in {
        "--rate BYTES/S": "sent and received together",
        "--quiet-hours HOURS": "22:00-07:00, Sat 00:00-24:00 or Mon-Fri 08:00-18:00",
        "--only-on-ac": "Train only while the device is not on battery",
        "--only-when-load-below SHARE": "0.5 is a good bound",
        "--nice N": "19 the lowest priority",
    }.items():
        assert option in text
        assert words in text


def test_invalid_quiet_hours_are_refused_at_startup() -> None:
    with pytest.raises(ConfigError, match="'22-7' is not HH:MM-HH:MM"):
        load_config(None, (), {"task": "digits-numpy", "quiet_hours": ("22-7",)})


@pytest.mark.extended
@needs_posix
def test_negative_niceness_without_root_names_the_allowed_range() -> None:
    script = (
        "import os\nfrom p2pfl.cli.node import _renice\n"
        "from p2pfl.errors import ConfigError\n"
        "os.geteuid() or os.setuid(65534)\n"
        "try:\n    _renice(-5)\nexcept ConfigError as error:\n    print(error)\n"
    )
    done = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, timeout=TIMEOUT_S
    )
    assert done.stderr == ""
    assert done.stdout.startswith("nice is -5: ")
    assert "only root may go below 0, give 0 to 19" in done.stdout


@pytest.mark.extended
@needs_posix
def test_a_nice_node_is_nice_with_all_its_threads(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "p2pfl", "node", "digits-numpy", "--nice", "7", "--no-mdns"]
    command += ["--bind", "127.0.0.1", "--state-dir", str(tmp_path)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            assert process.stdout.readline().startswith("node ")
            assert psutil.Process(process.pid).nice() == min(os.nice(0) + 7, 19)
            for thread in psutil.Process(process.pid).threads():
                assert os.getpriority(os.PRIO_PROCESS, thread.id) == min(os.nice(0) + 7, 19)
        finally:
            process.terminate()
        assert process.wait(TIMEOUT_S) == 0
