"""Makes a kept model the checkpoint of a stopped node, so that its swarm continues from it.

Mixing would average the restored model with those that it is meant to replace. So it begins a new
generation (`core/generations.py`), and every other node takes it over by catching up: also one that
was off at the time, has trained for longer, or runs an earlier release.
"""

from __future__ import annotations

import time
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from p2pfl.core.generations import age_of, generation_of, steps_of
from p2pfl.core.results.listing import Listing
from p2pfl.core.results.provenance import HISTORY, MEAN, Provenance, decode_seal
from p2pfl.core.wire.messages import AGE_MAX
from p2pfl.errors import ConfigError, StateError, WireError
from p2pfl.lan.storage.checkpoint_file import (
    NEWEST,
    PREVIOUS,
    CheckpointFile,
    newest,
)
from p2pfl.lan.storage.identity import is_in_use
from p2pfl.lan.storage.kept_models import (
    choose_model,
    is_picked_privately,
    keep_copy,
    list_models,
)
from p2pfl.support.atomic_write import atomic_write

_OLD_RELEASE_FACTOR = 16
"""Nodes before 0.4 know no generations, and take over a model of ten times their age."""
_CONVERTIBLE = ("table-spec", "scaling")
"""A node converts a checkpoint with one of these facts to the spec that its swarm has now."""


def restore(state_dir: Path, choice: str) -> tuple[CheckpointFile, Provenance | None]:
    """Replace the checkpoint by a model of this name or id; the optimizer starts anew.

    Returns:
        The model, and the provenance of the replaced one, which stays in the history.

    Raises:
        ConfigError: there is no such model, or private test data picked it.
        StateError: a node runs in the directory, or a file is damaged or cannot be written.
    """
    chosen = choose_model(state_dir, choice)
    if is_picked_privately(chosen):
        raise ConfigError(
            f"model '{choice}' was picked by this node's private test data, and sending it would "
            "reveal that choice; restore one by its time, as `p2pfl models` lists them"
        )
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
        return chosen, _replace_checkpoint(state_dir, chosen)
    except OSError as error:
        raise StateError(f"cannot restore in {state_dir}: {error.strerror}") from None


def _replace_checkpoint(state_dir: Path, chosen: CheckpointFile) -> Provenance | None:
    listing = list_models(state_dir)
    steps = max(steps_of(chosen.saved.age), 1)
    age = min(age_of(_next_generation(listing), steps), AGE_MAX)
    at = max(time.time(), *(model.provenance.at + 1e-3 for model in listing.models))
    provenance = replace(
        chosen.saved.provenance, at=at, clock_at=time.time(), age=age, steps_apart=0, sealed=None
    )
    provenance = provenance.with_node_state(teacher="")  # it may be as spoilt as what is replaced
    saved = replace(chosen.saved, age=age, provenance=provenance, is_last=True)
    replaced = None
    with suppress(StateError):  # a damaged checkpoint is a reason to restore
        if newest(state_dir, training=False) is not None:
            latest = choose_model(state_dir, MEAN)
            replaced = latest.saved.provenance
            keep_copy(state_dir, latest, latest.saved, HISTORY)
            own = latest.saved
            saved = replace(saved, own_steps=own.own_steps, cycles=own.cycles, peers=own.peers)
            of_node = replace(replaced.node_state, teacher="", kept_classes=(), training_time=None)
            if baseline := replaced.node_state.baseline:
                # the checkpoint's own score is older if it has just lost its estimate of the mean
                replaced = replace(replaced, score=baseline.present or replaced.score)
                baseline = replace(baseline, has_fallen=False, warning="", present=None)
            provenance = replace(provenance, node_state=replace(of_node, baseline=baseline))
            saved = replace(saved, provenance=provenance)
    with atomic_write(state_dir / NEWEST, keep=state_dir / PREVIOUS, private=True) as file:
        chosen.write_as(file, saved, {})
    return replaced


def _next_generation(listing: Listing) -> int:
    generation = max(generation_of(model.provenance.age) for model in listing.models)
    if _have_all_sealed(listing):
        return generation + 1
    return max(_OLD_RELEASE_FACTOR * generation, 1)


def _have_all_sealed(listing: Listing) -> bool:
    """Whether all who trained the latest model have signed a seal, and so know generations."""
    signers: set[str] = set()
    if listing.sealed is not None and listing.sealed.provenance.sealed is not None:
        with suppress(WireError):
            seal = decode_seal(listing.sealed.provenance.sealed.record)
            signers = {receipt.node for receipt in seal.receipts}
    trainers = listing.latest.provenance.contributors if listing.latest else {}
    return bool(signers) and signers >= trainers.keys()
