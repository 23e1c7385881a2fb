"""A replaced model that the disk refuses is written once there is room."""

import errno
from types import SimpleNamespace

import numpy as np

from p2pfl.ports import Checkpoint
from p2pfl.results.replacements import Replacements


class Store:
    is_enabled = is_full = True

    def __init__(self):
        self.ages = []

    def keep(self, model, _):
        if self.is_full:
            raise OSError(errno.ENOSPC, "No space left on device")
        self.ages.append(model.age)


async def at_once(function, *arguments):
    return function(*arguments)


async def test_the_most_trained_of_the_refused_models_waits_for_room(caplog):
    store, told = Store(), []
    node = SimpleNamespace(recorder=SimpleNamespace(notice=lambda *_: None))
    replacements = Replacements(node, store, at_once, None)
    replacements.tell = lambda _, cause: told.append(cause)
    for age in (500, 900, 40):
        replacements.add(Checkpoint(np.zeros(3), None, None, age, age, 1), f"after {age}")
        await replacements.flush()
    await replacements.flush()
    assert len(caplog.records) == 3
    store.is_full = False
    await replacements.flush()
    await replacements.flush()
    assert (store.ages, told) == ([900], ["after 900"])
