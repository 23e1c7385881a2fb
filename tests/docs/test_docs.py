"""The documentation says what the code does today."""

from __future__ import annotations

import ast
import re
import runpy
from collections.abc import Iterator
from pathlib import Path

import pytest
from pydantic import BaseModel

from p2pfl.cli.node import node as node_command
from p2pfl.config import DeviceConfig
from p2pfl.scenario import spec
from tests.docs.reading import DOCUMENTS, ROOT

GENERATED = runpy.run_path(str(ROOT / "docs" / "generate.py"))


def test_generated_pages_are_up_to_date() -> None:
    for name, make in GENERATED["PAGES"].items():
        written = (ROOT / "docs" / name).read_text(encoding="utf-8")
        assert written == make(), "run: python docs/generate.py"


def test_the_page_on_configuration_names_every_key_with_a_description() -> None:
    page = GENERATED["page"]()
    assert "| `reply_cache_bytes` | `67108864` | size of" in page
    assert re.search(r"^\| `epsilon` .*\(0\.1 to 10\) \|$", page, re.M)
    assert re.search(r"^\| `preset` .*`default`", page, re.M)
    assert "`name` (the host name)" in page
    assert '`precision` (`"float32"`)' in page
    assert "None |" not in page.replace("None: chance |", "")


def test_each_key_is_explained_on_that_page_or_in_the_help_to_which_it_points() -> None:
    helped = {option.name: getattr(option, "help", None) for option in node_command.params}
    sections = GENERATED["page"]().split("\n## ")[1:]
    for section in sections:
        table = re.match(r"`\[(\w+)]`", section)
        model = DeviceConfig.model_fields[table[1]].annotation if table else DeviceConfig
        for key, field in model.model_fields.items():
            if isinstance(field.default, BaseModel):
                assert any(one.startswith(f"`[{key}]`") for one in sections), key
            elif not re.search(rf"^\| `{key}` .*{re.escape(field.description)}", section, re.M):
                assert f"`{key}`" in section.partition("section of `--help`")[2], key
                assert field.description[1:] in helped[key], key


def test_the_page_on_scenarios_names_every_key_of_every_table() -> None:
    page = GENERATED["scenario_page"]()
    for name, model, _ in GENERATED["TABLES"]:
        table = page.split(f"## `{name}`\n")[1].split("\n## ")[0]
        for key, field in model.model_fields.items():
            is_table = f"[[{name.strip('[]')}.{key}]]" in page
            assert is_table or f"| `{field.alias or key}` |" in table, f"{name} {key}"
    assert "| `offline` | `0.3` | share" in page
    assert "| `kill` | `none` | *who*: " in page
    assert "None" not in page


def test_every_table_of_a_scenario_has_its_place_on_the_page() -> None:
    page = GENERATED["scenario_page"]()
    for name in re.findall(r"^    (\[+[\w.]+\]+)", spec.__doc__ or "", re.M):
        assert f"## `{name}`" in page, name


def test_every_figure_that_can_be_expected_is_explained() -> None:
    page = (ROOT / "docs/scenarios.md").read_text(encoding="utf-8")
    for name in spec.Expect.model_fields:
        assert re.search(rf"^\| (`\w+`, )*`{name}`(, `\w+`)* \| ", page, re.M), name
    for kind in spec.FAULTS:
        assert f"`{kind}`" in page, kind


@pytest.mark.parametrize(
    "document",
    [*DOCUMENTS, "CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md"],
)
def test_files_that_a_document_names_exist(document: str) -> None:
    text = (ROOT / document).read_text(encoding="utf-8")
    linked = re.findall(r"\]\(([^)#:]+)\)", text)
    code = re.findall(
        r"`((?:\w+/)+\w+\.py|(?:tests|docs|examples)/[\w/]+\.\w+)",
        text,
    )
    for name in [*linked, *code]:
        places = [ROOT / name, ROOT / "p2pfl" / name, ROOT / "tests" / name]
        places.append((ROOT / document).parent / name)
        assert any(place.exists() for place in places), f"{document} names {name}"


@pytest.mark.parametrize("document", DOCUMENTS)
def test_tests_that_a_document_names_exist(document: str) -> None:
    text = (ROOT / document).read_text(encoding="utf-8")
    for path, name in re.findall(r"`(tests/[\w/]+\.py)::(\w+)`", text):
        tree = ast.parse((ROOT / path).read_text(encoding="utf-8"))
        kinds = (ast.FunctionDef, ast.AsyncFunctionDef)
        defined = {node.name for node in ast.walk(tree) if isinstance(node, kinds)}
        assert name in defined, f"{document} names {name}, which is not in {path}"


def defined_in(path: Path) -> Iterator[str]:
    """The functions and classes of a module, and their methods as `Class.method`."""
    kinds = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)
    for node in ast.parse(path.read_text(encoding="utf-8")).body:
        if isinstance(node, kinds):
            yield node.name
            yield from (f"{node.name}.{one.name}" for one in node.body if isinstance(one, kinds))


def test_each_stop_of_the_tour_names_only_what_its_files_define() -> None:
    tour = (ROOT / "docs/node.md").read_text("utf-8").partition("## The way through the code")[2]
    stops = re.findall(r"^\d+\. .*(?:\n   .*)*", tour, re.M)
    assert stops
    for stop in stops:
        files = re.findall(r"\]\(\.\./([\w/]+\.py)\)", stop)
        defined = {name for file in files for name in defined_in(ROOT / file)}
        named = set(re.findall(r"`([\w.]+)`", stop))
        assert named, stop
        assert named <= defined, f"{named - defined} is not in {files}"


def test_sections_that_the_code_cites_exist() -> None:
    sections = set(re.findall(r"^## (\d)\.", (ROOT / "docs/protocol.md").read_text("utf-8"), re.M))
    for path in (ROOT / "p2pfl").rglob("*.py"):
        for cited in re.findall(r"PROTOCOL sections? (\d)", path.read_text(encoding="utf-8")):
            assert cited in sections, f"{path.name} cites section {cited}"


@pytest.mark.parametrize("document", DOCUMENTS)
def test_keys_that_a_document_names_exist(document: str) -> None:
    tables = {
        name: field.annotation.model_fields
        for name, field in DeviceConfig.model_fields.items()
        if isinstance(field.annotation, type) and issubclass(field.annotation, BaseModel)
    }
    text = (ROOT / document).read_text(encoding="utf-8")
    for table, key in re.findall(rf"`({'|'.join(tables)})\.(?!md`|py`)(\w+)[`=]", text):
        assert key in tables[table], f"{document} names {table}.{key}"
