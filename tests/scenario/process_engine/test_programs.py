"""A scenario's program on real processes."""

import pytest

from p2pfl.errors import ConfigError, ProgramError
from p2pfl.scenario.checks import figures, passed
from p2pfl.scenario.evidence import failures
from p2pfl.scenario.load import load
from p2pfl.scenario.play import play
from tests.scenario.test_programs import scenario_file

pytestmark = pytest.mark.slow

UNTIL_MIXED = """
from pathlib import Path
import numpy as np
import p2pfl

def train(rank, world_size, state_dir):
    x = np.zeros(world_size, np.float32)
    with p2pfl.join("own", x, state_dir=state_dir) as swarm:
        while x.min() < 0.05:
            x = swarm.mix(x + 0.1 * (1 - x) * (np.arange(world_size) == rank))
        Path(f"{state_dir}.{rank}").touch()
        while not Path(f"{state_dir}.{1 - rank}").exists():
            x = swarm.mix(x)
    swarm.report(accuracy=(x > 0.01).mean())
"""


def run(file, folder, *changes):
    return play(load(file, changes, allow_code=True), engine="processes", folder=folder / "run")


def test_programs_learn_together_after_a_kill_and_are_scored_by_their_last_report(tmp_path):
    file = scenario_file(tmp_path)
    (tmp_path / "own.py").write_text(UNTIL_MIXED)
    churn = 'churn.events=[{at=0, kill="n2"}, {at=0.5, start="n2"}]'
    cut = 'faults.events=[{at=0, until=1, partition="n2"}]'
    trace = run(file, tmp_path, churn, cut, f"arguments.state_dir={tmp_path / 'real'}")
    assert passed(trace)
    assert trace.has_ended
    assert trace.accuracy[-1].tolist() == [1, 1]
    assert trace.done == {"killed": 1, "started again": 1}
    assert list(trace.models) == list(trace.ended_s) == ["n1", "n2"]
    assert not (tmp_path / "real").exists()


@pytest.mark.extended
def test_a_program_keeps_the_scenarios_pace_alone_too(tmp_path):
    trace = run(scenario_file(tmp_path), tmp_path, "nodes=1", "measure.alone=true")
    assert min(trace.ended_s["n1"], trace.scores_alone["n1"]["seconds"]) >= 20 * 0.05
    assert figures(trace)["metrics.inverse"] == 10


def test_programs_with_different_models_fail_and_their_warning_is_logged_once(tmp_path, caplog):
    file = scenario_file(tmp_path)
    source = UNTIL_MIXED.replace("world_size", "2 + rank").replace("2 + rank, state", "_, state")
    (tmp_path / "own.py").write_text(source.replace("x.min() < 0.05", "True"))
    trace = run(file, tmp_path, "duration.seconds=3", "arguments.state_dir=unused")
    assert "n1 and n2 cannot mix" in failures(trace)[0]
    assert sum("does not mix with us" in line for line in caplog.messages) == 1


@pytest.mark.ci_cases("program=own.py:absent-ConfigError-own.py has no function absent$")
@pytest.mark.parametrize(
    ("change", "error", "text"),
    [
        ("arguments.rate=0", ProgramError, r"(?s)of n1 .*own\.py.*ZeroDivisionError"),
        ("program=own.py:absent", ConfigError, "own.py has no function absent$"),
    ],
)
def test_a_failure_reads_as_in_the_simulator(tmp_path, change, error, text):
    with pytest.raises(error, match=text):
        run(scenario_file(tmp_path), tmp_path, "nodes=1", change)
