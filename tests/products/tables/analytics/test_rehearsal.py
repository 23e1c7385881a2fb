"""`p2pfl spec` says what the nodes of its tables would say."""

import pytest

from tests.cli.commands import json_output, output
from tests.products.tables.made_up import patients, write

OPTIONS = ("--label", "state", "--ignore", "cost")


@pytest.fixture
def spec(tmp_path):
    def words(*changes):
        files = [
            write(tmp_path / f"{at}.csv", [change(row) for row in patients(300, at)])
            for at, change in enumerate(changes)
        ]
        return "spec", *files, *OPTIONS, "--out", tmp_path / "spec.toml"

    return words


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "words"),
    [
        (lambda row: row | {"state": int(row["state"] == "ill")}, "the label 'state' is coded"),
        (lambda row: row | {"state": "ill" if row["state"] == "well" else "well"}, "inverted"),
        (lambda row: row | {"age": 12 * row["age"]}, "times larger"),
        (lambda row: row | {"pulse": row["pulse"] or -99}, "--missing pulse=-99"),
        (lambda row: row | {"pulse": row["ward"]}, "a node would refuse this spec"),
    ],
)
def test_a_table_that_differs_gets_the_warning_of_its_node(spec, change, words):
    assert words in output(*spec(dict, dict, change))


def test_tables_that_agree_get_no_warning(spec):
    assert json_output(*spec(dict, dict))["warnings"] == []


def test_every_two_tables_are_compared(spec):
    def having(name):
        return lambda row: row | {name: row["age"] // 10}

    assert "2.csv does not go with" in output(*spec(dict, having("kg"), having("weight")))


def test_a_private_spec_names_the_option_that_a_private_node_needs(spec):
    words = spec(lambda row: row | {"age": str(row["age"]).replace(".", ",")})
    assert "give --decimal ," in output(*words, "--private")
