"""Makes a kept model the checkpoint of a stopped node, so that its swarm continues from it.

Mixing would average the restored model with those that it is meant to replace. So it begins a new
generation (`core/generations.py`), and every other node of its training takes it over by catching
up: also one that was off at the time, has trained for longer, or runs an earlier release.
"""

from __future__ import annotations

import time
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from p2pfl.core.results.provenance import MEAN, REPLACED, Provenance
from p2pfl.errors import ConfigError, StateError
from p2pfl.fleet.restore_rules import (
    INITIAL,
    private_choice,
    restored_provenance,
)
from p2pfl.node.start import in_place_of
from p2pfl.storage.checkpoint_file import (
    NEWEST,
    PREVIOUS,
    CheckpointFile,
    newest,
)
from p2pfl.storage.identity import is_in_use
from p2pfl.storage.kept_models import (
    choose_model,
    is_picked_privately,
    keep_copy,
    list_models,
)
from p2pfl.support.atomic_write import atomic_write

_CONVERTIBLE = ("table-spec", "scaling")
"""A node converts a checkpoint with one of these facts to the spec that its swarm has now."""


def restore(
    state_dir: Path, choice: str, *, now: float | None = None
) -> tuple[CheckpointFile, Provenance | None]:
    """Replace the checkpoint by a model of this name or id; the optimizer starts anew.

    Args:
        now: Unix seconds; by default the clock's.

    Returns:
        The model, and the provenance of the replaced one, which is kept.

    Raises:
        ConfigError: there is no such model, or private test data picked it.
        StateError: a node runs in the directory, or a file is damaged or cannot be written.
    """
    if choice.lower() == INITIAL:
        raise ConfigError(
            "only a running node knows the initial weights; start it, and repeat the command"
        )
    chosen = choose_model(state_dir, choice)
    if is_picked_privately(chosen):
        raise private_choice(choice)
    latest = list_models(state_dir).latest
    is_convertible = any(fact in chosen.about for fact in _CONVERTIBLE)
    if latest is not None and latest.layout != chosen.about["layout"] and not is_convertible:
        raise ConfigError(
            f"model '{choice}' has other shapes than this node now trains; it can be exported, but "
            "not restored"
        )
    try:
        with suppress(FileNotFoundError):
            if is_in_use(state_dir):
                raise StateError(
                    f"a node runs in {state_dir}; stop it, restore, and start it again"
                )
        return chosen, _replace_checkpoint(state_dir, chosen, now or time.time())
    except OSError as error:
        raise StateError(f"cannot restore in {state_dir}: {error.strerror}") from None


def _replace_checkpoint(state_dir: Path, chosen: CheckpointFile, now: float) -> Provenance | None:
    listing = list_models(state_dir)
    saved, replaced = replace(chosen.saved, is_last=True), None
    with suppress(StateError):  # a damaged checkpoint is a reason to restore
        if newest(state_dir, training=False) is not None:
            latest = choose_model(state_dir, MEAN)
            own = latest.saved
            keep_copy(state_dir, latest, own, REPLACED)
            replaced = own.provenance.with_last_score()
            saved = in_place_of(own, saved)
    node = chosen.about.get("node", "")
    provenance = restored_provenance(saved.provenance, replaced, listing, node=node, now=now)
    with atomic_write(state_dir / NEWEST, keep=state_dir / PREVIOUS, private=True) as file:
        chosen.write_as(file, replace(saved, age=provenance.age, provenance=provenance), {})
    return replaced
