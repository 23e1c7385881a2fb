"""Compares what a node will hold (`node/memory.py`) with what its device has, before it starts."""

from __future__ import annotations

import logging
from pathlib import Path

from p2pfl.config import DeviceConfig
from p2pfl.core.parameters.parts import PART_VALUES
from p2pfl.machine import device
from p2pfl.node.memory import check_memory, forked_bytes, needed_bytes, teacher_bytes
from p2pfl.ports import Learner
from p2pfl.support.units import size_text

log = logging.getLogger(__name__)

_SMALL_VALUES = 250_000
"""The copies of a smaller model are lost in the memory of Python itself."""


def estimate_memory(config: DeviceConfig, learner: Learner, state_dir: Path) -> int | None:
    """Return the peak that this process and its workers will reach; None if it is not known.

    Raises:
        OutOfMemoryError: the node itself would not fit.
    """
    is_small = learner.layout.size < _SMALL_VALUES
    if (memory := device.memory()) is None:
        if config.check_memory and not is_small:
            log.warning("cannot check whether this node fits into memory: pip install psutil")
        return None
    if has_files := learner.layout.size > PART_VALUES:
        from p2pfl.storage.scratch import has_disk

        has_files = has_disk(state_dir, 4 * learner.layout.size)
    if config.check_memory:
        check_memory(config, learner, memory.free_bytes, memory.limit, has_files=has_files)
    need = needed_bytes(config, learner, has_files=has_files)
    kept = 0 if is_small else _kept_by_workers(config, learner)
    # No refusal, since the program may never use that loader. `ulimit` is for each process.
    if config.check_memory and need + kept > memory.free_bytes and "ulimit" not in memory.limit:
        log.warning(
            "this node needs about %s more memory, and a DataLoader's forked workers up to %s, but "
            "%s leaves %s; give the loader num_workers=0",
            size_text(need),
            size_text(kept),
            memory.limit,
            size_text(memory.free_bytes),
        )
    teachers = teacher_bytes(config, learner, has_files=has_files)
    # No refusal either, since the node may have all classes itself, or never miss a member.
    if config.check_memory and need + teachers > memory.free_bytes:
        log.warning(
            "this node needs about %s more memory, and up to %s to keep absent members' classes, "
            "but %s leaves %s; free some, or set train.keep_classes=false",
            size_text(need),
            size_text(teachers),
            memory.limit,
            size_text(memory.free_bytes),
        )
    return memory.resident_bytes + need + kept + teachers


def _kept_by_workers(config: DeviceConfig, learner: Learner) -> int:
    from p2pfl.learning.data.forking import forking_loaders

    if not (loaders := forking_loaders()):
        return 0
    # a second loader, as for validation, begins when all is allocated
    is_forked_once = len(loaders) == 1 and getattr(loaders[0], "persistent_workers", False)
    return forked_bytes(config, learner, is_forked_once=is_forked_once)
