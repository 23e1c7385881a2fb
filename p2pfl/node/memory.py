"""What a node holds in memory and for how long, and whether that fits its device.

Most of it appears only once the node mixes, so a trial alone proves nothing. Not counted:
- large models that are written once, where they live in files (`Scratch`): the evaluated, shown,
  shared, best and sealed ones, a seal's candidates, and the target of a rollback;
- a model that is downloaded to catch up, or read from the disk, for a moment;
- in a run by epochs, the copy for steps that begin at the common model;
- the copies of an accelerator's moments that checkpoints need;
- what the node cannot know: the activations of a batch, what a loader's workers allocate, a loader
  that is made after the start, and the moments of an optimizer that it was not given.

`benchmarks/memory.py` compares the sum with the peak.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from p2pfl.config import DeviceConfig
from p2pfl.core.parameters.parts import PART_VALUES
from p2pfl.errors import OutOfMemoryError
from p2pfl.ports import Learner
from p2pfl.support.units import size_text

_PARTS_IN_FLIGHT = 3
_COPIES_AT_START = 3
"""The model, x and the base."""
_SAVINGS = _NO_KEPT_MODELS, _NO_CORRECTION, _NO_MOMENTUM = (
    "kept_models_bytes=0",
    "train.drift_correction=false",
    "train.momentum=0",
)


class MemoryItem(NamedTuple):
    """One item of a node's memory.

    Attributes:
        copies: its size, in models of float32.
        freed_by: the setting with which the node does without it.
    """

    what: str
    copies: float
    lifetime: str
    freed_by: str = ""


def holdings(config: DeviceConfig, learner: Learner, *, has_files: bool) -> Iterator[MemoryItem]:
    """List what a node needs beyond its learner's model and data, with scratch files or without."""
    size = max(learner.layout.size, 1)
    is_robust = config.fault_model == "byzantine"
    part = 1 if is_robust else min(PART_VALUES / size, 1)
    yield MemoryItem("the weights x", 1, "always")
    training = learner.training_bytes / (4 * size) or float(learner.lends_model)
    yield MemoryItem("gradients and moments", training, "from the first step")
    yield MemoryItem("requests and replies", _PARTS_IN_FLIGHT * part, "an exchange")
    if learner.is_loop and config.stop.members:
        yield MemoryItem("all members' updates", 2 * config.stop.members / 7, "two rounds")
        yield MemoryItem("the model to fall back on", 1, "while a member is absent")
        return
    if learner.plan is not None:
        yield MemoryItem("the weights that train, and their delta", 2, "always")
        yield MemoryItem("the latest updates", 0.5, "from the first update")
        return
    yield MemoryItem("the swarm's mean", 1, "from the first mix")
    if is_robust and config.robust.rule != "clip":
        yield MemoryItem("peers' models, and their stack", 2 * config.robust.window - 1, "a cycle")
    if learner.has_data:
        yield from _of_training(config, learner)
    if learner.has_data and config.kept_models_bytes != 0 and not has_files:
        freed_by = "" if config.stop.members else _NO_KEPT_MODELS
        yield MemoryItem("the shared, best and sealed models", 3, "until the next", freed_by)


def _of_training(config: DeviceConfig, learner: Learner) -> Iterator[MemoryItem]:
    learns = config.momentum > 0 or config.corrects_drift
    width = 0.5 if learner.is_lean else 1
    # only on the CPU does a task's delta replace gradients, and is a loop's read from its model
    can_share = learner.lends_model if learner.is_loop else learner.training_bytes > 0
    is_in_place = learner.is_lean and can_share
    if not is_in_place:
        yield MemoryItem("the delta", 1, "until it is added; in a loop, always")
    if is_in_place or (learner.is_lean and not learner.is_loop):
        yield MemoryItem("the base, from which steps start", 1, "always")
        yield MemoryItem(
            "what peers have mixed in", learns * width, "until the update", _NO_MOMENTUM
        )
    else:
        yield MemoryItem("the start of the steps", 1, "always")
        yield MemoryItem("the base", learns, "from the first mix", _NO_MOMENTUM)
    if learner.is_loop:  # without it, the estimate is 8 % too low in benchmarks/memory.py
        yield MemoryItem("freed blocks that the allocator keeps", 0.5, "from the first mix")
    if config.momentum:
        yield MemoryItem("momentum", width, "from the first mix", _NO_MOMENTUM)
    if config.corrects_drift:
        yield MemoryItem(
            "the drift correction", width, "from about the fourth cycle", _NO_CORRECTION
        )


def needed_bytes(config: DeviceConfig, learner: Learner, *, has_files: bool) -> int:
    """Estimate by how much a process grows, from a new learner to the peak of its node."""
    held = holdings(config, learner, has_files=has_files)
    return round(4 * learner.layout.size * sum(one.copies for one in held))


def teacher_bytes(config: DeviceConfig, learner: Learner, *, has_files: bool) -> int:
    """Estimate the most that keeping absent members' classes adds (`absence/absences.py`).

    That is two teachers and two later means, unless they live in files, and torch's own copy.
    """
    may_teach = config.may_keep_classes and config.kept_models_bytes != 0
    if learner.class_rows is None or learner.plan or not may_teach:
        return 0
    return 4 * learner.layout.size * ((0 if has_files else 4) + (learner.training_bytes > 0))


def forked_bytes(config: DeviceConfig, learner: Learner, *, is_forked_once: bool) -> int:
    """Estimate what a loader's forked workers keep: the old content of every page that changes.

    The workers of an epoch share those pages, so their number does not matter.

    Args:
        is_forked_once: they persist from before the first step, when little is allocated.
    """
    model_bytes = 4 * learner.layout.size
    if is_forked_once:
        return model_bytes * _COPIES_AT_START
    return model_bytes + needed_bytes(config, learner, has_files=True)


def check_memory(
    config: DeviceConfig, learner: Learner, free_bytes: float, limit: str, *, has_files: bool
) -> None:
    """Check that a node fits into the bytes that are left by this limit.

    Raises:
        OutOfMemoryError: it does not; the text names the settings with which it would.
    """
    need = least = needed_bytes(config, learner, has_files=has_files)
    if need <= free_bytes:
        return
    held = list(holdings(config, learner, has_files=has_files))
    settings = []
    for setting in _SAVINGS:
        copies = sum(one.copies for one in held if one.freed_by == setting)
        if copies and least > free_bytes:
            least -= round(4 * learner.layout.size * copies)
            settings.append(setting)
    fix = "free some, or train fewer weights"
    if least <= free_bytes:
        fix = f"it needs {size_text(least)} with {_spelt(settings, learner)}"
    raise OutOfMemoryError(
        f"this node needs about {size_text(need)} more memory once it mixes, but {limit} leaves "
        f"{size_text(free_bytes)}: {fix} ({_spelt(['check_memory=false'], learner)} starts it "
        "anyway)"
    )


def _spelt(settings: list[str], learner: Learner) -> str:
    """Return settings as options of the command, or as arguments of `join`."""
    if not learner.is_loop:
        return " ".join(f"--set {setting}" for setting in settings)
    settings = [setting.replace("false", "False") for setting in settings]
    of_train = [one.removeprefix("train.") for one in settings if "." in one]
    table = [f"train=dict({', '.join(of_train)})"] if of_train else []
    return ", ".join([*(one for one in settings if "." not in one), *table])
