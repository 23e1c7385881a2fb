"""Checks the arguments of `join` that ask for a run in rounds."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from numbers import Integral
from typing import Any, NamedTuple

from p2pfl.config import DeviceConfig
from p2pfl.errors import ConfigError
from p2pfl.node.config_checks import idle_warnings

log = logging.getLogger(__name__)

_MEMBERS_MAX = 50
"""More cannot seal a model."""
_STEPS_MAX = 2**31


class RoundOptions(NamedTuple):
    """Those arguments; `round_steps` is 0 for the default.

    Attributes:
        terms: all that the members must have in common, as a text for them to compare.
    """

    members: int
    steps: int
    round_steps: int
    add_updates: bool | None
    terms: str


def round_options(
    members: Any, steps: Any, round_steps: Any, add_updates: Any, optimizers: Sequence[Any]
) -> RoundOptions | None:
    """Return None if the arguments ask for no rounds.

    Raises:
        ConfigError: one is wrong or missing.
    """
    if members is None:
        if (steps, round_steps, add_updates) != (None, None, None):
            raise ConfigError(
                "join: steps, round_steps and add_updates are for rounds; give members= too"
            )
        return None
    for name, value in {"members": members, "steps": steps, "round_steps": round_steps}.items():
        is_count = isinstance(value, Integral) and 1 <= int(value) <= _STEPS_MAX
        if value is not None and not is_count:
            raise ConfigError(f"join: {name} is {value!r}, expected a count >= 1")
    if members > _MEMBERS_MAX:
        raise ConfigError(
            f"join: members is {members}, expected at most {_MEMBERS_MAX}; leave it out to gossip"
        )
    if not optimizers:
        raise ConfigError(
            "join: members= needs a torch module and its optimizer; with arrays, use swarm.epochs"
        )
    if steps is None:
        raise ConfigError("join: members= needs steps=, the optimizer steps that this loop takes")
    if not isinstance(add_updates, bool | None):
        raise ConfigError(f"join: add_updates is {add_updates!r}, expected True, False or None")
    kinds = " + ".join(type(getattr(one, "optimizer", one)).__name__ for one in optimizers)
    terms = f"members={members}, round_steps={round_steps}, add_updates={add_updates}, {kinds}"
    return RoundOptions(int(members), int(steps), int(round_steps or 0), add_updates, terms)


def check_config(config: DeviceConfig, result: str | None) -> None:
    """Raise a `ConfigError` for a setting that rules rounds out, and warn of idle ones."""
    stop = config.stop
    obstacles = {
        "does not work with privacy; use swarm.epochs instead": config.privacy.is_on,
        "trusts all, and has no robust mode; leave it out to gossip": config.fault_model != "crash",
        "cannot keep to a data plan; leave it out to gossip": config.throttle.data_plan,
        'counts all members equally; leave out train.weighting = "rows", or members= to gossip': (
            config.train.weighting == "rows"
        ),
        "ends after steps=; leave out minutes, cycles and target_accuracy": (
            stop.minutes or stop.cycles or stop.target_accuracy
        ),
        "has one result, the sealed model; leave out result, seal and kept_models_bytes=0": (
            result or not config.seal or config.kept_models_bytes == 0
        ),
    }
    for text, holds in obstacles.items():
        if holds:
            raise ConfigError(f"join: members= {text}")
    if config.train.weighting != "equal" and not config.train.is_auto("weighting"):
        log.warning("train.weighting does nothing in rounds, where all members count equally")
    idle = "train.freeze_batchnorm train.common_steps train.guard"
    for warning in idle_warnings(config, [(idle, "in rounds")]):
        log.warning("%s", warning)
