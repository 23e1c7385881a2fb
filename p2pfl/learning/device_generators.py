"""The global random generators of torch's accelerator, reached without starting it.

Starting a GPU takes seconds and memory, and a process that has done so cannot use it after a fork.
"""

from __future__ import annotations

import sys
from typing import Any

type DeviceStates = tuple[Any, ...]
"""A tensor for each device; none if the accelerator has not been started."""


def device_states() -> DeviceStates:
    """Return the present states."""
    backend = _backend()
    # MPS needs no start
    if backend is None or not getattr(backend, "is_initialized", backend.is_available)():
        return ()
    return tuple(backend.get_rng_state(index) for index in range(backend.device_count()))


def set_device_states(states: DeviceStates) -> None:
    """Go back to these states. Without any, the devices begin anew from the CPU's seed.

    That is the seed that `torch.manual_seed` has given them too.
    """
    for index, state in enumerate(states):
        _backend().set_rng_state(state, index)
    if not states and _backend() is not None:
        seed_devices(sys.modules["torch"].default_generator.initial_seed())


def seed_devices(seed: int) -> None:
    """Seed all devices, now or when the accelerator starts."""
    if (backend := _backend()) is not None and not backend._is_in_bad_fork():
        getattr(backend, "manual_seed_all", backend.manual_seed)(seed)


def _backend() -> Any:
    """The module, such as `torch.cuda`, that torch was built for; None unless it is imported."""
    torch = sys.modules.get("torch")
    accelerator = getattr(torch, "accelerator", None)
    device = accelerator and accelerator.current_accelerator()
    return device and getattr(torch, device.type, None)
