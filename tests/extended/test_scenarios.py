"""Every shipped scenario holds its bounds at full size."""

import pytest

from tests.scenario.test_shipped import SHIPPED, holds


@pytest.mark.parametrize("name", SHIPPED)
def test_a_shipped_scenario_holds_as_it_stands(name):
    holds(name, samples=None)
