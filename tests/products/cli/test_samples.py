from __future__ import annotations

import csv
from importlib.util import find_spec
from pathlib import Path
from statistics import fmean

import pytest

from p2pfl.products.media import scan_folder
from tests.cli.commands import json_output, output, refusal


@pytest.mark.slow
def test_each_site_gets_other_digits(tmp_path):
    for module in ("PIL", "torch", "transformers"):
        if find_spec(module) is None:
            pytest.skip(f"needs {module}")
    *sites, new = (
        scan_folder(Path(one)).files
        for one in json_output("samples", tmp_path, "--images")["files"]
    )
    assert ["".join(sorted({file.label for file in site})) for site in sites] == [
        "0123",
        "456",
        "789",
    ]
    contents = [file.path.read_bytes() for files in (*sites, new) for file in files]
    assert len(set(contents)) == 420
    assert "exists" in refusal("samples", tmp_path, "--images")


def test_images_name_the_extra_in_the_light_installation(tmp_path, monkeypatch):
    monkeypatch.setattr("p2pfl.products.media.extra.find_spec", lambda module: None)
    assert refusal("samples", tmp_path, "--images").endswith("pip install 'p2pfl-node[media]'")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "options"), [((), ()), (("--text",), ("--text-model", "hashed"))], ids=["", "text"]
)
def test_the_sample_tables_raise_no_warning(tmp_path, kind, options):
    written = json_output("samples", tmp_path, *kind)
    tables = written["files"][:-1]
    out = tmp_path / "spec.toml"
    found = json_output("spec", *tables, "--label", written["label"], *options, "--out", out)
    assert found["warnings"] == []


def test_the_clinics_differ_in_their_patients_and_the_usual_signs_matter_at_each(tmp_path):
    *files, _ = json_output("samples", tmp_path)["files"]
    clinics = [list(csv.DictReader(Path(file).read_text().splitlines())) for file in files]
    assert [len(rows) for rows in clinics] == [1800, 700, 300]
    north, south, west = (fmean(int(row["age"]) for row in rows) for rows in clinics)
    assert north > south + 5 > west + 10
    for rows in clinics:
        assert len({row["pattern"] for row in rows}) == 12
        for sign in ("asymmetric", "irregular_border", "growing", "bleeding"):
            without, having = (
                fmean(row["diagnosis"] == "malignant" for row in rows if row[sign] == value)
                for value in "01"
            )
            assert having > 1.5 * without


def test_each_site_gets_the_tickets_of_half_of_the_teams(tmp_path):
    assert "north.csv --label team --swarm tickets" in output("samples", tmp_path, "--text")
    tables = [
        (tmp_path / f"{site}.csv").read_text().splitlines() for site in ("north", "south", "west")
    ]
    teams = [{row["team"] for row in csv.DictReader(lines)} for lines in tables]
    assert [*map(len, teams), len(set.union(*teams))] == [3, 3, 3, 6]
