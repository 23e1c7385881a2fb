"""The updates of a run by epochs, as a host takes them: it knows only the model's size."""

from __future__ import annotations

from pathlib import Path

import numpy as np

from p2pfl.epochs.rules.local.author import Author
from p2pfl.epochs.rules.local.pieces import Pieces
from p2pfl.epochs.rules.model.coding import pack_moments
from p2pfl.epochs.rules.model.products import MatrixPlace
from p2pfl.epochs.rules.model.replica import CommonReplica
from p2pfl.epochs.rules.model.snapshot import History
from p2pfl.epochs.rules.model.update import LogEntry, pack_update
from p2pfl.errors import WireError
from tests.fuzz.feeding import Target

_SIZE = 3000


def _update(data: bytes, _: Path) -> None:
    replica = CommonReplica(History(b"origin", 0, 0, ()), np.ones(_SIZE, np.float32))
    try:
        replica.receive(data)
    except WireError:
        assert not (replica.waiting or replica.log.counts)
        raise
    while replica.waiting:
        replica.add_next()
    assert np.isfinite(replica.weights).all()


def _updates() -> list[bytes]:
    rng = np.random.default_rng(0)
    z = rng.standard_normal(_SIZE, np.float32) / 100
    author = Author(rng, [MatrixPlace(10, 32, 40), MatrixPlace(1400, 48, 32)])
    content, _ = author.take(Pieces([z]), np.zeros_like(z), 250, 0.5)
    content = content._replace(moments=pack_moments(bytes(range(40))), statistics=bytes(8))
    return [pack_update(LogEntry("000000aa", 1, 1), content)]


UPDATES = {"update": Target(_update, _updates, (WireError,))}
