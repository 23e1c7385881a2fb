"""An exception in user code becomes one sentence that names its line."""

from pathlib import Path

import pytest

from p2pfl.errors import LearnerError, TaskError
from p2pfl.learning.user_code import user_errors
from tests.learning.task.test_task import GOOD, built

METRICS = """
calls = []

def metrics(outputs, targets):
    calls.append(1)
    if len(calls) > 2:
        raise KeyError("lost")
    return {}
"""


def test_a_later_exception_in_metrics_is_reported_with_its_line(tmp_path):
    path = tmp_path / "mine.py"
    path.write_text(GOOD + METRICS)
    learner = built(str(path))
    weights = learner.initial()
    *_, good, failed = (learner.evaluate(weights) for _ in range(3))
    line = GOOD.count("\n") + 7
    assert (good.fault, failed.fault) == ("", f"mine.py, line {line}: metrics(): KeyError: 'lost'")
    assert failed.accuracy == good.accuracy
    assert learner.step(weights, 1, None).steps == 1


def test_our_own_errors_and_interrupts_propagate_unchanged():
    for error in (LearnerError("loss is nan"), KeyboardInterrupt()):
        with pytest.raises(type(error)) as caught, user_errors("f()", Path("mine.py")):
            raise error
        assert caught.value is error


def test_a_missing_package_is_named_with_the_way_to_install_it():
    with (
        pytest.raises(TaskError, match=r"pip install 'p2pfl-node\[torch\]'"),
        user_errors("model()"),
    ):
        raise ModuleNotFoundError("No module named 'torch'", name="torch")
