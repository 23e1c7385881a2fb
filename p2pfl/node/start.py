"""What a node's start keeps of its last checkpoint, on a device and in the simulator.

The weights may be others: a table's follow a new spec (`model_change.py`), a restore chooses a kept
model, and a loop may bring its own (`loop/background/start.py`). The node's counts stay all the
same, and so does all that it knows of the members, including every decision about them.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace

from p2pfl.core.results.provenance import Provenance
from p2pfl.ports import Checkpoint, Learner, Store


def in_place_of(last: Checkpoint, start: Checkpoint) -> Checkpoint:
    """Return a checkpoint of other weights, with all of the last one that is not about those."""
    start = replace(start, own_steps=last.own_steps, cycles=last.cycles, peers=last.peers)
    return replace(start, provenance=with_members_of(last.provenance, start.provenance))


def after_set_aside(
    last: Provenance, start: Checkpoint | None, learner: Learner, store: Store
) -> Checkpoint:
    """Return the first checkpoint of a model of other shapes, and save it, as no other is left."""
    start = start or Checkpoint(learner.initial(), None, None, 0, 0, 0)
    start = replace(start, provenance=with_members_of(last, start.provenance))
    with suppress(OSError):  # the next checkpoint reports that
        store.save(start)
    return start


def with_members_of(known: Provenance, model: Provenance) -> Provenance:
    """Return the description of a model, with what another knows of the members."""
    kept = "members", "retirements", "denials", "excluded", "swarm_rate"
    return model.with_node_state(**{name: getattr(known.node_state, name) for name in kept})
