"""Checks a saved model against its seal: the digest of the weights, and every signature."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Literal

import numpy as np

from p2pfl.core.parameters import Layout, Vector
from p2pfl.core.results.seal import Receipt, Seal, model_digest
from p2pfl.errors import ConfigError
from p2pfl.lan.credentials.keys import NodeKey
from p2pfl.storage import sealed_arrays
from p2pfl.storage.model_file import SavedModel
from p2pfl.storage.provenance_text import MODEL_ID, SIGNED

Signature = Literal["valid", "invalid", "none"]


@dataclass(frozen=True)
class Verification:
    """What the checks have found.

    Attributes:
        status: "unsigned" if the weights fit the seal, but nobody has signed that.
        problems: why it has failed.
        sealed_digest, file_digest: of the weights, in hex; the latter is empty if they are lacking.
        unsealed_arrays: how many the file has besides, such as a frozen base.
    """

    status: Literal["verified", "unsigned", "failed"]
    problems: tuple[str, ...]
    sealed_digest: str
    file_digest: str
    unsealed_arrays: int


def verify(saved: SavedModel, seal: Seal, table: Layout | None) -> Verification:
    """Check a model; `table` is the layout that its spec gives, if it has one."""
    problems = []
    digest = ""
    unsealed = 0
    try:
        layout, weights, unsealed = _weights(saved, seal, table)
    except ConfigError as error:
        problems.append(f"the file's weights cannot be checked: {error}")
    else:
        digest = model_digest(layout, weights).hex()
        if layout != seal.candidate.layout:
            problems.append("the file describes other columns or classes than the sealed model has")
        elif digest != seal.candidate.model.hex():
            problems.append("the weights in the file are not those that the sites have scored")
    if saved.about.get(MODEL_ID, seal.model_id) != seal.model_id:
        problems.append("the file names another model than its seal does")
    is_signed = any(receipt.proof for receipt in seal.receipts)
    was_signed = any(receipt.fact("signed") for receipt in seal.receipts)
    if (was_signed or saved.about.get(SIGNED) == "yes") and not is_signed:
        problems.append("the sites signed this model, and their signatures were removed")
    problems += _defects(seal, is_signed=is_signed)
    status: Literal["verified", "unsigned"] = "verified" if is_signed else "unsigned"
    sealed = seal.candidate.model.hex()
    return Verification("failed" if problems else status, tuple(problems), sealed, digest, unsealed)


def signature_of(receipt: Receipt) -> Signature:
    """Whether the key from which the site's id derives has signed all that the receipt says."""
    if not receipt.proof:
        return "none"
    is_valid = NodeKey.is_signed(receipt.node, receipt.signed_bytes(), receipt.proof)
    return "valid" if is_valid else "invalid"


def _weights(saved: SavedModel, seal: Seal, table: Layout | None) -> tuple[str, Vector, int]:
    """The layout's digest, the weights in its order, and the number of further arrays."""
    if table is not None:
        exact = {name: one for name, one in saved.arrays.items() if one.dtype == np.float32}
        return table.digest, table.flatten(exact), 0
    parts = sealed_arrays.decode(saved.about.get(sealed_arrays.KEY, ""), saved.arrays)
    weights = np.concatenate([np.empty(0, np.float32), *parts.values()])
    return seal.candidate.layout, weights, len(saved.arrays) - len(parts)


def _defects(seal: Seal, *, is_signed: bool) -> Iterator[str]:
    if defect := seal.defect(None):
        yield f"the seal was changed or is incomplete: {defect}"
    candidate = seal.candidate
    named = {one.node for one in candidate.sites} | {one.node for one in candidate.unsigned}
    for receipt in seal.receipts:
        if receipt.node not in named:
            yield f"the seal has a receipt of {receipt.name}, which it does not name as a site"
        if is_signed and signature_of(receipt) != "valid":
            yield f"the signature of {receipt.name} does not hold"
