"""Compressed syncs bring the same documents, and send what those have in common once."""

import zlib

import msgpack
import numpy as np
import pytest

from p2pfl.core.replication.compression import compress, decompress
from p2pfl.core.replication.documents import DocumentStore
from p2pfl.errors import WireError

ROOM = 24_000
SEAL = np.random.default_rng(0).bytes(10_000)


def store_with(number, data):
    store = DocumentStore(f"{number:032x}", 1)
    store.publish("run", data, 0)
    return store


def give(giver, taker):
    data = compress(giver, taker.inventory(), ROOM, 0)
    inventory, pieces = decompress(taker, data)
    assert inventory == giver.inventory()
    for piece in pieces:
        taker.receive(piece, 0)
    return len(data)


def test_twenty_documents_with_a_known_seal_cost_less_than_that_seal():
    taker, giver, *others = (store_with(n, bytes([n]) + SEAL) for n in range(21))
    for other in taker, *others:
        give(other, giver)
    assert give(giver, taker) < len(SEAL) / 2
    assert {one.data for one in taker} == {bytes([n]) + SEAL for n in range(21)}


def test_a_large_document_that_does_not_compress_comes_in_pieces_that_fit():
    giver, taker = store_with(1, np.random.default_rng(1).bytes(4 * ROOM)), store_with(2, b"")
    assert max(give(giver, taker) for _ in range(5)) < ROOM
    assert taker.digest() == giver.digest()


def test_pieces_whose_dictionary_has_been_replaced_are_left_out():
    giver, taker = store_with(1, SEAL), store_with(2, SEAL)
    give(taker, giver)
    data = compress(giver, taker.inventory(), ROOM, 0)
    taker.publish("run", SEAL[::-1], 0)
    assert decompress(taker, data) == (giver.inventory(), ())


@pytest.mark.parametrize("plain", [b"", b"\x01", b"\x93\xc0\xc0\xc4\x01x", bytes(1 << 21)], ids=len)
def test_malformed_and_oversized_data_are_refused(plain):
    for data in plain, zlib.compress(plain):
        with pytest.raises(WireError):
            decompress(store_with(1, SEAL), data)


def test_a_full_store_reaches_a_newcomer():
    giver, taker = store_with(0, b"x"), store_with(999, b"")
    giver.restore(one for n in range(1, 257) for one in store_with(n, b"x"))
    give(giver, taker)
    assert len(taker) == 256


def test_a_flood_of_lists_is_refused_before_it_is_built():
    with pytest.raises(WireError, match="too many parts"):
        decompress(store_with(1, SEAL), zlib.compress(msgpack.packb([[[]] * 256] * 256)))
