"""These tests need a process of their own, which `tests/test_accelerator.py` starts."""

import pytest

from tests.accelerator.gpu import IS_REAL, Gpu, what_is_missing
from tests.accelerator.standin import install
from tests.loop.programs import Loops


def pytest_configure():
    if IS_REAL and (missing := what_is_missing()):
        raise pytest.UsageError(f"these tests are to run on a GPU, but {missing}")


@pytest.fixture(autouse=True)
def device():
    """The GPU, or the stand-in, which lacks float64 unless a test says otherwise."""
    device = Gpu() if IS_REAL else install()
    device.has_float64 = False
    device.missing, device.races = (), []
    yield device
    assert not device.races


@pytest.fixture
def standin(device):
    """The device of a test that a GPU cannot run."""
    if IS_REAL:
        pytest.skip("only the stand-in counts copies, and can lack operators or float64")
    return device


@pytest.fixture
def loops():
    return Loops()
