"""What holds for all tests: none fails because the machine is slow or busy."""

from __future__ import annotations

import gc
import os

from hypothesis import HealthCheck, settings

# several tests run at a time, and threads of numpy that wait for a core spin; before numpy starts
os.environ |= dict.fromkeys(("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS"), "1")

# hypothesis measures how long an example, and making it, takes: that is a property of the machine
settings.register_profile("p2pfl", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("p2pfl")

# tests start many nodes: each would compile p2pfl anew where Python is told to keep no bytecode
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)

gc.disable()  # importing torch and collecting make a million objects, and hardly any garbage


def pytest_collection_finish() -> None:
    """Exempt imported modules from the full garbage collection that each simulation starts with."""
    gc.collect()
    gc.freeze()
    gc.enable()
