"""What a release documented still exists, and takes the same arguments."""

import importlib
import re
import shutil
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

import numpy as np
import pytest
from numpy.typing import NDArray

from p2pfl.compat import names
from tests.compat.surface import documented_names, problem, python_line, python_lines

HERE = Path(__file__).parent
RELEASES = (
    "0.2",
    "0.3",
    "0.4",
    "0.5",
    "0.6",
    "0.7",
    "0.8",
    "0.9",
    "0.10",
    "0.11",
    "0.12",
    "0.13",
    "0.14",
    "0.15",
    "0.16",
)
LEARNERS = ("numpy_learner.NumpyLearner(", "torch_learner.TorchLearner(")
TRANSLATED = ("option node --page", *(f"call p2pfl.learning.{name}" for name in LEARNERS))
"""No signature shows that these work; `test_old_programs.py` uses them."""


@pytest.mark.parametrize(
    ("release", "of_integrations"),
    [  # the integrations came with 0.4, and their libraries take many seconds to import
        (RELEASES[-1], False),
        *(pytest.param(one, False, marks=pytest.mark.slow) for one in RELEASES[:-1]),
        *(pytest.param(one, True, marks=pytest.mark.slow) for one in RELEASES[2:]),
    ],
)
def test_everything_that_a_release_documented_works_without_a_notice(
    release, of_integrations, notices
):
    lines = (HERE / release / "surface.txt").read_text().splitlines()
    lines = [line for line in lines if ("p2pfl.integrations" in line) == of_integrations]
    assert lines
    assert [found for line in lines if (found := problem(line))] == []
    assert notices() == []


def test_the_list_has_what_packages_export_and_what_classes_inherit(tmp_path):
    packages = "codecs", "exchange", "membership", "parameters", "wire"
    paths = [*(f"core.{package}" for package in packages), "loop.Swarm"]
    (tmp_path / "page.md").write_text("".join(f"::: p2pfl.{path}\n" for path in paths))
    names = {line.split()[1].partition("(")[0] for line in python_lines(tmp_path)}
    assert {
        "p2pfl.core.codecs.Snapshots",
        "p2pfl.core.exchange.GossipState.roll_back",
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
    shutil.copy(root / "docs/extending.md", tmp_path)
    for_extensions = tuple(documented_names(tmp_path))
    of_core = [name for name in documented_names(root) if name.startswith("p2pfl.core.")]
    assert [name for name in of_core if not name.startswith(for_extensions)] == []


def gone_names():
    """The paths in the tables of Python names that the changelog gives up."""
    page = (HERE.parents[1] / "CHANGELOG.md").read_text("utf-8")
    section = page.partition("### Python names without a successor")[2]
    for module, listed in re.findall(r"^\| `([\w.]+)` \|([^|]*)\|", section, re.MULTILINE):
        members = re.findall(r"`([\w.]+)(\(?)", listed) or [("", "")]
        yield from (f"p2pfl.{module}.{name}".rstrip(".") + call for name, call in members)


def is_below(line, path):
    name = line.partition(" ")[2]
    return re.match(re.escape(path) + ("" if path.endswith("(") else r"($|[.(])"), name)


def test_what_0_1_documented_works_or_is_in_the_changelog():
    lines = (HERE / "0.1/surface.txt").read_text().splitlines()
    broken = [line for line in lines if problem(line) and not line.startswith(TRANSLATED)]
    gone = list(gone_names())
    assert [line for line in broken if not any(is_below(line, path) for path in gone)] == []
    assert [path for path in gone if not any(is_below(line, path) for line in broken)] == []


def test_a_moved_module_is_the_same_under_its_old_path(notices):
    for old, new in names.MOVED.items():
        package, _, name = old.rpartition(".")
        from_package = getattr(__import__(package, fromlist=[name]), name)
        assert from_package is importlib.import_module(old) is importlib.import_module(new)
        assert sys.modules[new].__spec__.name == new
    assert problem("name p2pfl.lan.checkpoint_file.export") is None
    assert notices() == []


@pytest.mark.parametrize("name", ["sources.ENDINGS", "reading.folder.is_folder"])
def test_a_name_that_moved_to_the_paths_of_tables_is_still_in_its_module(name, notices):
    assert problem(f"name p2pfl.tables.{name}") is None
    assert notices() == []


def test_importing_the_package_reads_none_of_the_tables():
    code = "import sys, p2pfl; print(*sorted(m for m in sys.modules if m.startswith('p2pfl.')))"
    found = subprocess.check_output([sys.executable, "-c", code], text=True)
    assert found == "p2pfl.compat p2pfl.compat.imports\n"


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
        "call p2pfl.configuring.from_mapping(values)",
        "call p2pfl.configuring.from_mapping(kind, values)",
        "call p2pfl.configuring.from_mapping(values, kind, *, source=)",
    ],
)
def test_a_break_is_found(line):
    assert problem(line)
