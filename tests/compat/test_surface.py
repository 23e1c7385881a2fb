"""What a release documented still exists, and takes the same arguments."""

from pathlib import Path

import pytest

from tests.compat.surface import problem

HERE = Path(__file__).parent


def test_everything_that_0_2_documented_works_without_a_warning():
    lines = (HERE / "0.2/surface.txt").read_text().splitlines()
    assert [found for line in lines if (found := problem(line))] == []


@pytest.mark.parametrize(
    "line",
    [
        "command cert sign",
        "option node --no-such-option",
        "switch node --swarm",
        "choice run --engine never",
        "key Scenario churn.events[].no_such_key",
        "name p2pfl.ports.Learner.no_such_method",
        "call p2pfl.configuring.from_mapping(values)",
        "call p2pfl.configuring.from_mapping(kind, values)",
        "call p2pfl.configuring.from_mapping(values, kind, *, source=)",
    ],
)
def test_a_break_is_found(line):
    assert problem(line)
