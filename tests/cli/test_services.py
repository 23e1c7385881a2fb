"""The unit file and the container file in `examples/` match the package."""

import json
import re
import shlex
import tomllib
from pathlib import Path

import pytest

from p2pfl.cli.node import node
from p2pfl.cli.resolve import SERVICE_STATES

ROOT = Path(__file__).parents[2]
UNIT = (ROOT / "examples/p2pfl-node.service").read_text()
IMAGE = (ROOT / "examples/Containerfile").read_text()

STARTS = [
    *re.findall(r"^(?:# )?ExecStart=/opt/p2pfl/bin/p2pfl (.+)", UNIT, re.M),
    shlex.join(json.loads(re.search(r"^CMD (.+)", IMAGE, re.M)[1])),
    *re.findall(r"^# +(node .+)", IMAGE, re.M),
]


@pytest.mark.parametrize("start", STARTS)
def test_a_start_command_parses(start: str) -> None:
    name, *arguments = shlex.split(start)
    assert name == "node"
    assert node.make_context(name, arguments).params


def test_all_start_commands_are_found() -> None:
    assert len(STARTS) == 5
    assert "--allow-code" in STARTS[1]


def test_the_container_file_copies_all_that_a_wheel_is_made_of() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    wheel = project["tool"]["hatch"]["build"]["targets"]["wheel"]
    copied = {
        source for line in re.findall(r"^COPY (.+)", IMAGE, re.M) for source in line.split()[:-1]
    }
    about = project["project"]
    assert copied == {
        "pyproject.toml",
        "constraints.txt",
        about["readme"],
        *about["license-files"],
        *wheel["packages"],
        *wheel["force-include"],
    }


def test_the_unit_reads_its_key_and_data_where_its_commands_put_them() -> None:
    settings = dict(re.findall(r"^(\w+)=(.*)", UNIT, re.M))
    name, _, key = settings["LoadCredential"].partition(":")
    assert f"-m 600 swarm.key {key}\n" in UNIT
    assert all(f"--key-file ${{CREDENTIALS_DIRECTORY}}/{name}" in start for start in STARTS[:2])
    assert f"-g {settings['SupplementaryGroups']} {settings['WorkingDirectory']}\n" in UNIT
    assert Path("/var/lib", settings["StateDirectory"]) == SERVICE_STATES


def test_the_container_can_read_its_key_and_data_and_returns_after_a_clean_stop() -> None:
    user, group = re.search(r"^USER (\d+):(\d+)", IMAGE, re.M).groups()
    key = re.search(rf"-o {user} swarm.key (\S+)", IMAGE)[1]
    data = re.search(rf"-g {group} (/srv\S+)", IMAGE)[1]
    mounts = dict(re.findall(r"-v (\S+):(\S+):ro", IMAGE))
    assert f"--key-file {mounts[key]}" in STARTS[3]
    assert f"-w {mounts[data]} " in IMAGE
    assert set(re.findall(r"--restart (\S+)", IMAGE)) == {"always"}
