"""Seeds the global generators of `random`, `numpy.random` and torch around a task's code.

A task's file and its data draw alike on all nodes, so that an unseeded split holds out the same
rows everywhere. Its steps draw by node. The rest of the process keeps its own states. A
`numpy.random.default_rng()` that a loading task makes without a seed counts as a global generator.
Others that it makes for itself are out of reach, and `task_loader.py` warns of them.
"""

from __future__ import annotations

import random  # noqa: TID251 (the task may use it)
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import wraps
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType
from typing import Any, NamedTuple

import numpy as np

from p2pfl.learning.device_generators import (
    DeviceStates,
    device_states,
    seed_devices,
    set_device_states,
)

changing_states = threading.RLock()
"""Held to replace the states. A private step holds it throughout, so that its own stay secret."""

_numpy: Any = np.random  # the stubs lack its functions for the global generator

default_bits = np.random.PCG64()
"""Behind every `default_rng()` that a loading task has made without a seed."""
_is_loading = ContextVar("is_loading", default=False)
_numpys_default_rng = np.random.default_rng
_displaced: list[Any] = []
"""What `default_rng` was before each load that is going on; threads may end theirs in any order."""


@wraps(_numpys_default_rng, assigned=("__doc__",))
def _default_rng(seed: Any = None) -> np.random.Generator:
    return _numpys_default_rng(default_bits if seed is None and _is_loading.get() else seed)


class Generators:
    """States of the global generators, which advance only while they are `in_use`.

    A `copy.copy` draws the same numbers again.
    """

    def __init__(self, seed: int) -> None:
        self.seed = seed
        # scrambled, so that it can be told from the small seeds that tasks choose
        self._derived = int(np.random.SeedSequence(seed).generate_state(1)[0])
        bits = np.random.MT19937(self._derived)
        of_python = random.Random(self._derived).getstate()  # nosec B311 # no secret
        of_default = np.random.PCG64([seed, self._derived]).state
        self._states = _States(of_python, bits, bits.state, of_default, None)
        self._of_devices: DeviceStates = ()

    @contextmanager
    def in_use(self, *, with_devices: bool = False) -> Iterator[None]:
        """Let the block draw from these states.

        Args:
            with_devices: on an accelerator too. Steps need not ask, since they seed it themselves.
        """
        with changing_states:
            others, of_devices = _States.current(), device_states() if with_devices else ()
            self._states.install()
            if self._states.torch is None and (generator := _torch_generator()):
                generator.manual_seed(self._derived)
            if with_devices:
                set_device_states(self._of_devices)
        try:
            yield
        finally:
            with changing_states:
                self._states = _States.current()
                others.install()
                if with_devices:
                    self._of_devices = device_states()
                    set_device_states(of_devices)

    @contextmanager
    def loading(self, *, with_devices: bool = True) -> Iterator[None]:
        """As `in_use`, for code that may be the first to import torch, or make generators."""
        from p2pfl.learning.import_hook import import_hook

        with changing_states:
            _displaced.append(_numpy.default_rng)
            _numpy.default_rng = _default_rng
        token = _is_loading.set(True)
        try:
            with import_hook(self._find_torch), self.in_use(with_devices=with_devices):
                yield
        finally:
            _is_loading.reset(token)
            with changing_states:
                _numpy.default_rng = _displaced.pop()

    def _find_torch(self, name: str, _: object) -> ModuleSpec | None:
        """Seed torch as soon as it is imported, so that it need not be imported just in case."""
        if name != "torch" or (spec := PathFinder.find_spec(name)) is None:
            return None
        loader: Any = spec.loader

        def execute_and_seed(module: ModuleType) -> None:
            del loader.exec_module
            loader.exec_module(module)
            module.default_generator.manual_seed(self._derived)
            seed_devices(self._derived)

        loader.exec_module = execute_and_seed
        return spec

    def peek(self) -> tuple[object, ...]:
        """The next number of each generator, or its state, by which states can be compared."""
        states = self._states
        with self.in_use(with_devices=bool(device_states())):
            of_devices = [one.numpy().tobytes() for one in device_states()]
            of_torch = 0.0
            if _torch_generator():
                of_torch = float(sys.modules["torch"].rand(1, device="cpu"))
            of_numpy = _numpy.random(), default_bits.random_raw()
            found = random.random(), *of_numpy, of_torch, of_devices  # nosec B311 # no secret
        self._states = states
        return found

    @property
    def has_drawn(self) -> bool:
        """Whether numbers may have been drawn from our seed, and not from the task's own."""
        with self.in_use():
            generator = _torch_generator()
            is_torch_ours = generator is None or generator.initial_seed() == self._derived
            are_ours = True, not _has_task_seeded_numpy(), True, is_torch_ours, is_torch_ours
        pairs = zip(are_ours, self.peek(), Generators(self.seed).peek(), strict=True)
        return any(is_ours and now != first for is_ours, now, first in pairs)


class Untouched(Generators):
    """For a task that is no file: the program that made it seeds the generators itself."""

    def __init__(self) -> None:
        super().__init__(0)

    @contextmanager
    def in_use(self, *, with_devices: bool = False) -> Iterator[None]:
        """Let the block draw from the process's own states."""
        yield

    loading = in_use


@contextmanager
def numpy_seeded(seed: int) -> Iterator[None]:
    """Seed numpy's global generator inside the block, unless the task has seeded it."""
    if _has_task_seeded_numpy():
        yield
        return
    own = _numpy.get_bit_generator()
    _numpy.set_bit_generator(np.random.MT19937(seed))
    try:
        yield
    finally:
        if not _has_task_seeded_numpy():  # else the block has, for what follows too
            _numpy.set_bit_generator(own)


def _has_task_seeded_numpy() -> bool:
    return _numpy.get_bit_generator().seed_seq is None  # as `numpy.random.seed` leaves it


def _torch_generator() -> Any:
    """That of the CPU; None unless torch has been imported."""
    return getattr(sys.modules.get("torch"), "default_generator", None)


class _States(NamedTuple):
    python: Any
    numpy_bits: Any
    numpy: Any
    numpy_default: Any
    torch: Any

    @classmethod
    def current(cls) -> _States:
        generator = _torch_generator()
        of_numpy = _numpy.get_bit_generator(), _numpy.get_state(legacy=False), default_bits.state
        return cls(random.getstate(), *of_numpy, generator and generator.get_state())

    def install(self) -> None:
        random.setstate(self.python)
        _numpy.set_bit_generator(self.numpy_bits)
        _numpy.set_state(self.numpy)
        default_bits.state = self.numpy_default
        if self.torch is not None:
            _torch_generator().set_state(self.torch)
