"""The rules of a restore that hold alike at a running node and at a stopped one."""

from __future__ import annotations

from dataclasses import replace

from p2pfl.core.generations import age_of, generation_of, next_generation, steps_of
from p2pfl.core.results.listing import Listing
from p2pfl.core.results.provenance import Provenance
from p2pfl.core.wire.messages import AGE_MAX
from p2pfl.errors import ConfigError

INITIAL = "initial"
"""Stands for the name of a model, where a swarm is to begin anew."""


def restored_age(chosen_age: int, generation: int) -> int:
    """Return the age that a model gets when it is restored under this generation."""
    return age_of(generation, max(steps_of(chosen_age), 1))  # no node takes a model of no steps


def is_untrained(age: int) -> bool:
    """Return whether a model has no step, but for the one that `restored_age` gives it."""
    return steps_of(age) <= min(generation_of(age), 1)


def restored_provenance(
    chosen: Provenance, own: Provenance | None, listing: Listing, *, node: str, now: float
) -> Provenance:
    """Describe the checkpoint that a restore writes for a stopped node.

    Args:
        own: describes the checkpoint that it replaces; None if that is lost.
        now: Unix seconds.
    """
    before = own or chosen
    generation = max(generation_of(model.provenance.age) for model in listing.models)
    age = restored_age(chosen.age, next_generation(generation))
    baseline = own.node_state.baseline if own else None
    node_state = replace(
        before.node_state,
        teacher="",  # it may be as spoilt as what is replaced
        kept_classes=(),
        training_time=None,
        is_just_restored=True,
        baseline=baseline and replace(baseline, has_fallen=False, warning="", present=None),
    )
    return replace(
        chosen,
        at=max(now, *(model.provenance.at + 1e-3 for model in listing.models)),
        clock_at=now,
        # a counter that an earlier release has used up cannot fall
        age=AGE_MAX if generation > generation_of(age) else age,
        steps_apart=0,
        sealed=None,
        digest="",
        origin=before.origin_at(node).restored(node, now),
        node_state=node_state,
    )


def private_choice(choice: str) -> ConfigError:
    """Return the refusal of a model that private test data have picked."""
    return ConfigError(
        f"model '{choice}' was picked by this node's private test data, and sending it would "
        "reveal that choice; restore one by its time, as `p2pfl models` lists them"
    )
