"""A model's provenance as metadata of a safetensors file, in which all values are text."""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict, replace
from datetime import UTC, datetime
from typing import Any

from pydantic import TypeAdapter

from p2pfl.core.results.listing import model_id
from p2pfl.core.results.node_state import NodeState
from p2pfl.core.results.provenance import Provenance, decode_seal
from p2pfl.errors import WireError

KEY = "provenance"
"""JSON with the `stored_fields`; unknown ones are ignored. p2pfl 0.2 did not write it."""
MODEL_ID = "model_id"
SEAL = "seal"
"""In the metadata of a sealed model that was chosen or exported; see `provenance.Sealed`."""
SIGNED = "signed"
"""Beside `SEAL`: "yes" if the sites have signed it with their keys, and "no" in an open swarm."""

_ADAPTER = TypeAdapter(Provenance)
_NODE_STATE_ADAPTER = TypeAdapter(NodeState)


def encode(provenance: Provenance) -> str:
    """Return the value of `KEY`."""
    return json.dumps(stored_fields(provenance))


def stored_fields(provenance: Provenance) -> dict[str, Any]:
    """Return its fields and those of its node's state side by side, as every release reads them."""
    fields = asdict(provenance)
    node_state: dict[str, Any] = fields.pop("node_state")
    return fields | node_state


def decode(about: Mapping[str, str]) -> Provenance:
    """Read the provenance of a checkpoint; without one, only time and age are known.

    Raises:
        ValueError, LookupError: the metadata are damaged.
    """
    if KEY in about:
        of_model = _ADAPTER.validate_json(about[KEY])
        return replace(of_model, node_state=_NODE_STATE_ADAPTER.validate_json(about[KEY]))
    at = 0.0
    with suppress(KeyError):
        at = datetime.fromisoformat(about["saved_at"]).timestamp()
    return Provenance(at, int(about["age"]))


def public(provenance: Provenance) -> Provenance:
    """Return it without a score on private data."""
    if provenance.score is not None and provenance.score.is_private:
        return replace(provenance, score=None)
    return provenance


def seal_entries(provenance: Provenance) -> dict[str, str]:
    """Return the entries that name a sealed model and prove it, or name the swarm's best."""
    sealed = provenance.sealed
    if sealed is None:
        return {MODEL_ID: model_id(provenance)} if provenance.digest else {}
    entries = {MODEL_ID: sealed.model_id, SEAL: sealed.record}
    with suppress(WireError):
        receipts = decode_seal(sealed.record).receipts
        entries[SIGNED] = "yes" if any(receipt.proof for receipt in receipts) else "no"
    return entries


def for_export(provenance: Provenance) -> dict[str, str]:
    """Return the entries that an exported model carries."""
    about = {
        "trained_at": time_text(provenance.date),
        "contributors": json.dumps(dict(provenance.contributors)),
        "steps_apart": str(provenance.steps_apart),
    }
    if provenance.sealed is not None and provenance.sealed.shortfall:
        about["partial"] = provenance.sealed.shortfall
    if provenance.retired:
        about["retired"] = json.dumps(provenance.retired)
    if provenance.denied_trainers:
        about["denied_trainers"] = json.dumps(provenance.denied_trainers)
    if (score := public(provenance).score) is not None:
        figures = ("accuracy", "loss", "samples", "is_exact")
        values = {name: getattr(score, name) for name in figures}
        about["score"] = json.dumps({**values, "of": "the test data of the exporting node"})
    return about


def time_text(at: float) -> str:
    """Format Unix seconds as ISO 8601."""
    return datetime.fromtimestamp(at, UTC).isoformat(timespec="seconds")
