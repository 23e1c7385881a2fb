import pytest

from p2pfl.loop.background.sequel import resume_from_environment
from tests.loop.programs import Loops


@pytest.fixture
def loops():
    return Loops()


@pytest.fixture
def untold(loops):
    """Let the programs of `loops` start as real processes do, and not as a scenario's restarts."""
    loops.resume = resume_from_environment
