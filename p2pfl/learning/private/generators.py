"""Secret states for the global random generators, while a private step reads records.

Dropout and augmentation draw in the order of the records. From a known state, one record more would
predictably change the draws of all later ones, and move the sum by more than one clipping norm.
A generator that the task has seeded for itself is out of reach.
"""

from __future__ import annotations

import random  # noqa: TID251 (the task may use it)
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager

import numpy as np

from p2pfl.learning.seeding import changing_states, default_bits

_TWISTER_BYTES = 624 * 4
_TORCH_STATE_BYTES = 5056
_TORCH_WORDS = slice(3, 3 + 624)
"""Where torch's CPU state, read as 64-bit words, has those of its Mersenne Twister."""


@contextmanager
def secret_generators(random_bytes: Callable[[int], bytes]) -> Iterator[None]:
    """Give the generators of `random`, `numpy.random` and torch fresh states inside the block."""
    with changing_states, ExitStack() as afterwards:
        afterwards.callback(random.setstate, random.getstate())
        random.seed(random_bytes(32))
        afterwards.callback(np.random.set_state, np.random.get_state(legacy=False))
        np.random.seed(np.frombuffer(random_bytes(32), "<u4"))  # noqa: TID251
        afterwards.callback(setattr, default_bits, "state", default_bits.state)
        default_bits.state = np.random.PCG64(random.getrandbits(256)).state  # nosec B311 # as above
        if (torch := sys.modules.get("torch")) is not None:
            generator = torch.default_generator
            afterwards.callback(generator.set_state, generator.get_state())
            generator.manual_seed(int.from_bytes(random_bytes(7)))
            state = generator.get_state()
            if len(state) == _TORCH_STATE_BYTES:  # a seed reaches only 2^32 of its states
                words = np.frombuffer(random_bytes(_TWISTER_BYTES), "<u4")
                state.numpy().view(np.uint64)[_TORCH_WORDS] = words
                generator.set_state(state)
        yield
