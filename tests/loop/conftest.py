import pytest

from tests.loop.programs import Loops


@pytest.fixture
def loops():
    return Loops()
