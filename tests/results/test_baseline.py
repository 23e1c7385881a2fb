"""What a checkpoint remembers of the comparison with the best model."""

import asyncio

import pytest

from p2pfl.storage.checkpoint_file import newest
from tests.node.swarm import virtual
from tests.results.test_best_model import Device


@virtual
async def test_a_checkpoint_has_the_present_models_score_beside_that_of_the_best(swarm, tmp_path):
    """A restart goes on from that score, and `p2pfl restore` prints it."""
    device = Device(swarm, tmp_path).start()
    await asyncio.sleep(3)
    device.is_wrong = True
    await asyncio.sleep(8)
    await device.stop()
    baseline = newest(device.directory).saved.provenance.node_state.baseline
    assert baseline.score.accuracy == pytest.approx(device.accuracy("best"), abs=0.1)
    assert baseline.score.accuracy > 0.7 > 0.3 > baseline.present.accuracy
