"""These tests need a process of their own, which `tests/test_accelerator.py` starts."""

import pytest

from tests.accelerator.standin import install
from tests.loop.programs import Loops


@pytest.fixture(autouse=True)
def device():
    """The stand-in; it lacks float64 unless a test says otherwise, since that is stricter."""
    device = install()
    device.has_float64 = False
    device.missing = ()
    return device


@pytest.fixture
def loops():
    return Loops()
