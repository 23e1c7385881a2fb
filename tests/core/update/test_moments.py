"""The peers' second moments that wait for the optimizer's next step."""

from types import SimpleNamespace

import numpy as np

from p2pfl.core.update.moments import SharedMoments


def test_a_full_inbox_has_room_again_after_each_merge():
    averaged, counts = [], []
    optimizer = SimpleNamespace(
        read=lambda at: np.ones(8, np.float32), average=lambda at, theirs: averaged.append(at)
    )
    shared = SharedMoments(optimizer, 8)
    codes = shared.codes(slice(0, 8))
    for _ in range(3):
        for _ in range(10):
            shared.receive(0, codes)
        shared.merge()
        counts.append(len(averaged))
    assert counts == [4, 8, 12]
