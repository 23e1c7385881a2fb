"""Lightning calls no hook before it saves only the weights, yet it saves the swarm's model."""

import pytest
import torch

from tests.loop.programs import meet, virtually
from tests.loop.test_results import Peer, callback_of, fit_lightning


@pytest.mark.extended
@virtually
def test_a_checkpoint_in_mid_run_is_the_mean_and_not_the_trainers_own_model(loops, tmp_path):
    peer = Peer(loops)
    loops.use("trainer")
    callback = callback_of(fit_lightning, tmp_path)

    def before_step(done):
        meet(callback.swarm)
        peer.weights = peer.swarm.mix({"w": peer.weights["w"] + [0, 1]})
        for _ in range(20):  # the mean spans 25 exchanges, and so about one step
            peer.swarm.sync()

    fit_lightning(tmp_path, callback, before_step=before_step, weights_only=True)
    for step in (5, 10, 15):
        saved = torch.load(tmp_path / f"step={step}.ckpt")["state_dict"]["w"]
        # the mean lags a little; the trainer's own model has its last step whole, and exceeds half
        assert step / 2 - 1 < saved.min() <= saved.max() <= step / 2
