import numpy as np

import p2pfl

LOSSES = 5, 4, 2, 3, 3, 4, 3, 1


def train(on_step, **options):
    weights, best_epochs = np.ones(8, np.float32), []
    with p2pfl.join("stored", weights, key_file="swarm.key", **options) as swarm:
        for epoch in swarm.epochs(len(LOSSES), range(5), wait_for=2, at_most=1):
            for _ in epoch:
                weights = swarm.mix(0.99 * weights)
                on_step(swarm)
            with swarm.together():
                if swarm.is_best(swarm.mean(LOSSES[epoch])):
                    best_epochs.append(int(epoch))
    return best_epochs
