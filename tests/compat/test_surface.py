"""What the manual of the last release showed still exists, and takes the same arguments."""

import shutil
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

import numpy as np
import pytest
from numpy.typing import NDArray

from tests.compat.surface import documented_names, problem, python_line, python_lines

HERE = Path(__file__).parent
SURFACE = HERE / "0.19/surface.txt"


# the libraries of the integrations take many seconds to import
@pytest.mark.parametrize("of_integrations", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_everything_that_the_last_release_documented_works(of_integrations):
    lines = SURFACE.read_text().splitlines()
    lines = [line for line in lines if ("p2pfl.integrations" in line) == of_integrations]
    assert lines
    assert [found for line in lines if (found := problem(line))] == []


def test_the_list_has_what_packages_export_and_what_classes_inherit(tmp_path):
    packages = "codecs", "membership", "parameters", "wire"
    paths = [*(f"core.{package}" for package in packages), "gossip.rules.exchange", "loop.Swarm"]
    (tmp_path / "README.md").write_text("".join(f"::: p2pfl.{path}\n" for path in paths))
    names = {line.split()[1].partition("(")[0] for line in python_lines(tmp_path)}
    assert {
        "p2pfl.core.codecs.Snapshots",
        "p2pfl.gossip.rules.exchange.GossipState.roll_back",
        "p2pfl.core.membership.Membership",
        "p2pfl.core.parameters.chunks",
        "p2pfl.core.wire.decode_header",
        "p2pfl.loop.Swarm.step",
    } <= names


def test_a_type_alias_is_listed_as_a_name_on_every_python():
    assert python_line("alias", Mapping[str, int]) == "name alias"
    assert python_line("alias", NDArray[np.float32]) == "name alias"


def test_the_manual_promises_no_more_of_the_core_than_extensions_import(tmp_path):
    root = HERE.parents[1]
    shutil.copy(root / "docs/extending.md", tmp_path / "README.md")
    for_extensions = tuple(documented_names(tmp_path))
    of_core = [name for name in documented_names(root) if name.startswith("p2pfl.core.")]
    assert [name for name in of_core if not name.startswith(for_extensions)] == []


def test_importing_the_package_imports_none_of_its_modules():
    code = "import sys, p2pfl; print(*sorted(m for m in sys.modules if m.startswith('p2pfl.')))"
    found = subprocess.check_output([sys.executable, "-c", code], text=True)
    assert found == "\n"


@pytest.mark.parametrize(
    "line",
    [
        "command cert sign",
        "option node --no-such-option",
        "switch node --swarm",
        "choice run --engine never",
        "key Scenario churn.events[].no_such_key",
        "name p2pfl.ports.Learner.no_such_method",
        "call p2pfl.core.topology.Members(*args, **kwargs)",
        "call p2pfl.config.configuring.from_mapping(values)",
        "call p2pfl.config.configuring.from_mapping(kind, values)",
        "call p2pfl.config.configuring.from_mapping(values, kind, *, source=)",
    ],
)
def test_a_break_is_found(line):
    assert problem(line)
