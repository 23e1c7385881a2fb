"""A slow node corrects less of its drift, so that its data still count."""

import numpy as np
import pytest

from p2pfl.gossip.rules.update.correction import PACE_MIN, DriftCorrection


def learnt(peers_pace):
    """Return c after one flow against the steps of a node that takes 10 a second."""
    correction = DriftCorrection(1)
    correction.on_cycle(10, cycle_s=1, round_trip_s=0, now=0)
    correction.on_flow(peers_pace)
    update = correction.begin_update(rates=1)
    return update.learn(slice(0, 1), flow=np.float32([-1]), own=np.float32([1])).item()


@pytest.mark.parametrize(("peers_pace", "share"), [(5, 1), (40, 0.25), (10_000, PACE_MIN)])
def test_a_node_learns_its_correction_by_its_pace_relative_to_a_faster_peer(peers_pace, share):
    assert learnt(peers_pace) / learnt(10) == pytest.approx(share)
