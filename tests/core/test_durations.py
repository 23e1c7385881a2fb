"""One stall sets no schedule, wherever it falls; a lasting change does."""

import pytest

from p2pfl.config import NodeConfig, TrainConfig
from p2pfl.core.durations import CostPause, StallFilter
from p2pfl.core.limits import CheckpointPace, StepController, smoothed
from p2pfl.core.links.links import PeerTimes
from p2pfl.gossip.training.between_cycles import Periodic
from p2pfl.results.seals.rules.pace import SETTLING_STEPS, SealPace

NIGHT_S = 30_000.0
anywhere = pytest.mark.parametrize("runs", [[0.01] * before + [NIGHT_S] for before in (0, 1, 9)])


def mean_of(durations):
    stalls, mean_s = StallFilter(), 0.0
    for seconds in durations:
        mean_s = stalls.smoothed(mean_s, seconds)
    return mean_s


def test_jitter_is_averaged_as_it_is():
    assert mean_of([1, 3, 0.5]) == smoothed(smoothed(1, 3), 0.5)


def test_a_lasting_change_is_followed_and_stalls_in_a_row_are_forgotten():
    assert mean_of([0.01] * 9 + [5] * 12) == pytest.approx(5, rel=0.1)
    assert mean_of([0.01] * 9 + [NIGHT_S] * 3 + [0.01] * 4) < 0.04


def test_a_costly_job_earns_its_pause_from_the_second_run_up_to_the_bound():
    pause = CostPause(10, longest_s=500)
    assert [pause.record(took_s) for took_s in (20, 20, 90, 90)] == [60, 200, 200, 500]


@anywhere
def test_a_stalled_exchange_does_not_make_a_peer_slow(runs):
    times = PeerTimes(10)
    times.of("other").whole.on_reply(0.01)
    for seconds in [*runs, 0.01]:
        times.of("stalled").whole.on_reply(seconds)
        assert times.slowness("stalled") < 4


@anywhere
def test_a_stalled_cycle_does_not_shorten_the_following_ones_for_long(runs):
    pace = StepController(TrainConfig(cycle_target_s=0.1))
    for seconds in [*runs, *[0.01] * 6]:
        pace.record_cycle(1, seconds)
    assert pace.steps >= 7


@anywhere
def test_checkpoints_evaluations_and_seals_go_on_within_a_minute_of_a_stall(runs):
    checkpoints = CheckpointPace(NodeConfig(), 1000, 0.0)
    evaluations, seals, now = Periodic(5.0, 0.0), SealPace(0), 0.0
    for seconds in runs:
        began, now = now + 60, now + 60 + seconds
        checkpoints.record_write(began, now)
        evaluations.record(began, now)
        seals.on_work(began, now)
    assert checkpoints.due() <= now + 60
    assert evaluations.due <= now + 60
    assert seals.is_due(SETTLING_STEPS, 0, now + 60)
