"""Puts torch's generators into states that nobody can guess, since Opacus draws noise from them.

A secret seed would not do: the generator of the CPU uses only 32 bits of it, which can all be
tried. So the whole state of its Mersenne Twister is drawn. Those of accelerators use all 64 bits.
"""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np
import torch

from p2pfl.core.privacy.gaussian import RandomBytes

_WORDS = 624
_WORDS_AT = 24
"""The offset in `get_state()`, where each word has 8 bytes. Checkpoints keep that layout stable."""


def scramble(generators: Iterable[torch.Generator | None], random_bytes: RandomBytes) -> None:
    """Give new states to these generators, and to the global ones of all devices."""
    torch.manual_seed(int.from_bytes(random_bytes(8)))
    for one in (torch.default_generator, *filter(None, generators)):
        one.manual_seed(int.from_bytes(random_bytes(8)))
        if one.device.type == "cpu":
            state = one.get_state()
            words = state.numpy()[_WORDS_AT : _WORDS_AT + 8 * _WORDS].view(np.uint64)
            words[:] = np.frombuffer(random_bytes(4 * _WORDS), np.uint32)
            one.set_state(state)
