"""The package as a script sees it."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import p2pfl

ROOT = Path(__file__).parents[1]


@pytest.mark.parametrize("name", p2pfl.__all__)
def test_every_exported_name_resolves(name):
    assert getattr(p2pfl, name).__name__ == name


def test_dir_shows_the_exported_names_and_no_internal_ones():
    assert {*dir(p2pfl)} == {*p2pfl.__all__, "__version__"}


def test_importing_the_package_imports_nothing_heavy():
    code = "import sys, p2pfl; print(sorted({'numpy', 'torch', 'aiohttp'} & sys.modules.keys()))"
    assert subprocess.check_output([sys.executable, "-c", code], text=True) == "[]\n"


def test_a_name_that_is_not_there_is_an_attribute_error():
    with pytest.raises(AttributeError, match="nope"):
        p2pfl.nope  # noqa: B018


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("make") is None, reason="needs make")
@pytest.mark.parametrize("was_installed", [False, True])
@pytest.mark.parametrize("has_python", [False, True])
def test_make_install_makes_a_broken_environment_anew(tmp_path, has_python, was_installed):
    """`false` stands for a Python without pip, `echo` for the one that makes environments."""
    (tmp_path / ".venv/bin").mkdir(parents=True)
    (tmp_path / ".venv/bin/python").symlink_to("/bin/false" if has_python else "/gone/python3.11")
    for name in ["pyproject.toml", "constraints.txt", *[".venv/.installed"] * was_installed]:
        (tmp_path / name).touch()
    command = ["make", "-f", ROOT / "Makefile", "PYTHON=echo", "install"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert "\n-m venv --clear .venv\n" in done.stdout


@pytest.mark.slow
@pytest.mark.parametrize("is_enabled", [True, False])
def test_a_first_use_leaves_the_garbage_collector_as_the_program_set_it(is_enabled):
    code = f"import gc, p2pfl; {is_enabled} or gc.disable(); p2pfl.Layout; print(gc.isenabled())"
    assert subprocess.check_output([sys.executable, "-c", code], text=True) == f"{is_enabled}\n"
