"""Documents spread between whole nodes, in virtual time."""

import asyncio
from dataclasses import dataclass, field, replace
from functools import partial

import msgpack
import numpy as np
import pytest

from p2pfl.core.replication.documents import LIFETIME_S, RETIRED, Document, DocumentStore
from p2pfl.core.wire import wire
from p2pfl.core.wire.messages import DOCUMENT_BYTES_MAX, DOCUMENTS_MAX, Piece, Sync
from p2pfl.errors import ConfigError, PeerUnreachable
from p2pfl.node.peers.documents import keep_documents
from p2pfl.ports import PeerAnnouncement
from p2pfl.storage.documents_file import DOCUMENTS, load_documents, save_documents
from tests.node.swarm import TARGET, ManualDiscovery, Quadratic, TransportProxy, virtual
from tests.sim import link_faults

LARGE = np.random.default_rng(0).bytes(200_000)


@dataclass
class Wire(TransportProxy):
    """Sends requests through the wire format and keeps them; may be unable to connect at all."""

    can_connect: bool = True
    sent: list = field(default_factory=list)

    async def request(self, address, packet, *args):
        if not self.can_connect:
            raise PeerUnreachable("behind a firewall")
        self.sent.append(packet)
        assert len(wire.header(packet)) < 65_536
        return await self.inner.request(address, wire.decode(wire.encode(packet)), *args)


def start(swarm, /, name, model="w", can_connect=True, **options):
    learner = Quadratic(TARGET, entries=model)
    node = swarm.start(name, learner, around=lambda inner: Wire(inner, can_connect), **options)
    node.documents.is_active = True
    return node


def publish(node, data, name="note"):
    node.documents.store.publish(name, data, node.clock())


def notes(node):
    return {one.data for one in node.documents.store.named("note").values()}


def dialling(node):
    return ManualDiscovery(PeerAnnouncement((node.transport.address,)))


@virtual(loss_probability=0.05)
async def test_documents_cross_layouts_but_not_swarms(swarm):
    nodes = [start(swarm, name, model=name, signer=True) for name in ("a1", "b2", "c3")]
    stranger = start(swarm, "d4", swarm="other")
    for node, data in zip(nodes, (b"a", b"b", LARGE), strict=True):
        publish(node, data)
    await asyncio.sleep(60)
    assert [notes(node) for node in nodes] == [{b"a", b"b", LARGE}] * 3
    assert all(node.members.verified() == (node.id,) for node in nodes)
    assert not notes(stranger)


@virtual
async def test_a_node_that_cannot_connect_relays_between_two_that_reach_only_it(swarm):
    host = start(swarm, "a1", "none", can_connect=False, discovery=ManualDiscovery())
    sites = [start(swarm, name, name, discovery=dialling(host)) for name in ("b2", "c3")]
    link_faults.partition(swarm.network.links, *([site.transport.address] for site in sites))
    publish(sites[0], LARGE)
    publish(sites[1], b"c")
    await asyncio.sleep(15)
    assert [notes(node) for node in (host, *sites)] == [{LARGE, b"c"}] * 3
    publish(sites[0], b"")
    await asyncio.sleep(15)
    assert notes(sites[1]) == {b"c"}


@virtual
async def test_a_forwarder_cannot_change_a_signed_document(swarm):
    author, reader = (start(swarm, name, signer=True) for name in ("a1", "b2"))
    publish(author, b"true")
    await asyncio.sleep(3)
    (piece,) = author.documents.store.pieces_for((), 1000, author.clock())
    forged = replace(piece, version=piece.version + 1, data=b"fake")
    reader.documents.on_request("c3", Sync(bytes(16), (), (forged,)))
    assert notes(reader) == {b"true"}


@pytest.mark.slow
@virtual
async def test_nodes_that_agree_exchange_only_a_digest_now_and_then(swarm):
    nodes = [start(swarm, name) for name in ("a1", "b2")]
    publish(nodes[0], LARGE)
    await asyncio.sleep(5)
    nodes[0].transport.sent.clear()
    await asyncio.sleep(30)
    syncs = [one.body for one in nodes[0].transport.sent if isinstance(one.body, Sync)]
    assert syncs == [Sync(nodes[0].documents.store.digest())] * 3


def copy(source, target, now):
    for piece in source.pieces_for(target.inventory(), 10**6, now):
        target.receive(piece, now)


def test_a_document_expires_unless_its_author_renews_it():
    author, relay, reader = (DocumentStore(name * 8, 1) for name in "abc")
    author.publish("note", b"a", 0)
    copy(author, relay, 0)
    copy(relay, reader, LIFETIME_S - 1)
    assert reader.named("note")
    for store in (author, relay, reader):
        store.tick(LIFETIME_S + 1)
    assert not reader.named("note")
    copy(author, reader, LIFETIME_S + 1)
    assert reader.named("note")


def test_an_author_restored_from_a_backup_overrides_its_later_self():
    later, restored = DocumentStore("a" * 8, 5), DocumentStore("a" * 8, 2)
    later.publish("note", b"stale", 0)
    restored.publish("note", b"present", 0)
    copy(later, restored, 1)
    restored.tick(1)
    copy(restored, later, 2)
    assert later.named("note")["a" * 8].data == b"present"


def test_the_store_is_bounded():
    store = DocumentStore("a" * 8, 1)
    for number in range(2 * DOCUMENTS_MAX):
        store.receive(Piece(f"{number:08x}", "note", 1, 1, 0, b"", 0, b"x"), 0)
    assert len(store) == DOCUMENTS_MAX
    with pytest.raises(ConfigError, match="at most 1,048,576"):
        store.publish("note", bytes(DOCUMENT_BYTES_MAX + 1), 0)


async def test_documents_survive_a_restart_and_a_damaged_file_is_ignored(tmp_path, caplog):
    store = DocumentStore("a" * 8, 1)
    async with asyncio.TaskGroup() as tasks:
        keeping = tasks.create_task(
            keep_documents(store, partial(save_documents, tmp_path), asyncio.to_thread)
        )
        await asyncio.sleep(0)
        store.publish("note", b"a", 0)
        keeping.cancel()
    assert [one.data for one in load_documents(tmp_path)] == [b"a"]
    (tmp_path / DOCUMENTS).write_bytes(b"\x92\x01")
    assert load_documents(tmp_path) == []
    assert "cannot be read" in caplog.text


@pytest.mark.parametrize(
    ("data", "heeds", "is_dropped"),
    [
        (msgpack.packb([["a", "note", 2**32]]), True, True),
        (msgpack.packb([["a", "note", 2**32]]), False, False),
        (msgpack.packb([["a", "note", 2**63 - 1]]), True, False),
        (msgpack.packb([["a", "note", "1"], 5]), True, False),
        (b"\xc1", True, False),
    ],
)
def test_only_a_valid_retirement_that_is_heeded_drops_a_document(data, heeds, is_dropped):
    store = DocumentStore("c", 1, heeds_retirements=heeds)
    for author, name, content in (("a", "note", b"x"), ("b", RETIRED, data)):
        document = Document(author, name, 2**32, len(content), content, b"", 0)
        store.receive(document.piece(0, len(content), 0), 0)
    store.tick(1)
    assert (not store.named("note")) == is_dropped


@virtual
async def test_a_version_with_two_contents_does_not_keep_other_documents_from_spreading(swarm):
    nodes = [start(swarm, name) for name in ("a1", "b2")]
    for node, data in zip(nodes, (b"a", b"b"), strict=True):
        node.documents.store.restore([Document("c" * 32, "note", 1, 99, 99 * data, b"", 0)])
        publish(node, data)
    await asyncio.sleep(5)
    assert all(notes(node) > {b"a", b"b"} for node in nodes)
