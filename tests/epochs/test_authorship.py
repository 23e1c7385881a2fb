"""Runs by epochs whose nodes have keys, while one of them forges records or is revoked."""

import asyncio

import numpy as np
import pytest

from p2pfl.core.trust import revocation_bytes
from p2pfl.core.wire.messages import Revocation
from p2pfl.epochs.members.member import EpochsMember
from p2pfl.epochs.rules.model.notes import CallAnswer, GivenScore, Note
from p2pfl.epochs.rules.model.records import pack
from p2pfl.epochs.rules.model.update import encode, unpack_update
from p2pfl.epochs.rules.network.gossip import UpdateSpreader
from p2pfl.sim.host import SimSigner
from tests.loop.epochs import Script, add_host, have_one_result, play
from tests.loop.meetings import Meeter, mean_of
from tests.loop.programs import Loops
from tests.sim import link_faults
from tests.tiers import extended_case


def keyed(names, *, has_host=False, **given):
    loops = Loops(signs=True)
    given = {"batches": 8, "wait_for": len(names)} | given
    scripts = [Script(loops.host(name, 0.1).name, **given) for name in names]
    if has_host:
        loops.world.loop.call_at(0.1, add_host(loops))
    return loops, scripts


def id_of(loops, name):
    return loops.world.id_of(loops.host(name))


def forged_update(gossip, message, victim):
    """Add 1,000 to the last value, in the victim's next update."""
    theirs = [one for one in map(unpack_update, gossip.replica.log) if one.entry.author == victim]
    entry = theirs[-1].entry._replace(number=theirs[-1].entry.number + 1)
    forged = theirs[-1]._replace(entry=entry, content=encode(np.array([4]), np.array([1000]), 1.0))
    return message._replace(updates=(*message.updates, pack(forged)))


def forged_seat(gossip, message, victim):
    return message._replace(seats=(gossip.roster.seats[victim]._replace(epoch_batches=9),))


def forge(monkeypatch, loops, forger, forgery):
    """Have a node forge records of b in three of its messages to a."""
    honest, sent = UpdateSpreader.message_for, []

    def message_for(gossip, peer, *arguments, **options):
        message = honest(gossip, peer, *arguments, **options)
        is_due = sum(gossip.replica.log.counts.values()) > 20 and len(sent) < 3
        if is_due and (gossip.stream[0], peer) == (id_of(loops, forger)[:8], id_of(loops, "a")):
            sent.append(message := forgery(gossip, message, id_of(loops, "b")[:8]))
        return message

    monkeypatch.setattr(UpdateSpreader, "message_for", message_for)


@pytest.mark.extended
@pytest.mark.parametrize("forger", ["c", "host"])
@pytest.mark.parametrize("forgery", [forged_update, forged_seat])
def test_a_forgery_changes_nothing_and_counts_against_its_sender(monkeypatch, forger, forgery):
    def note_faults(swarm, epoch):
        faults.update(loops.host("a").node.recorder.counters.by_peer)

    faults = {}
    loops, (a, b, c) = keyed("abc", has_host=forger == "host")
    a.after_epoch = note_faults
    forge(monkeypatch, loops, forger, forgery)
    play(loops, a, b, c)
    assert have_one_result(a, b, c)
    assert a.result[4] == 0
    assert [one["plan"] for one in a.end["steps"]] == [40] * 3
    assert [peer for peer in faults if "signature" in str(faults[peer])] == [id_of(loops, forger)]


def test_a_member_cannot_answer_a_meeting_with_another_members_score(monkeypatch):
    def publish_note(member, note):
        if member.seat.name == "c" and (own := note.proposal) and own.part.scores and not forged:
            part = own.part._replace(scores=(GivenScore(None, 1e6),))
            forged.extend(part._replace(member=key) for key in own.members)
            note = Note(answer=CallAnswer(own.call, tuple(forged), was_away=False, has_ended=False))
        honest(member, note)

    honest, forged, loops = EpochsMember.publish_note, [], Loops(signs=True)
    monkeypatch.setattr(EpochsMember, "publish_note", publish_note)
    a, b, c = (Meeter(name, count=2) for name in "abc")
    loops.world.loop.call_at(3, loops.world.kill, loops.host("c"))
    play(loops, a, b, c)
    assert forged
    assert a.means == b.means == dict.fromkeys(range(2), mean_of("ab"))


@pytest.mark.extended
def test_members_with_keys_meet_through_a_host():
    loops, _ = keyed("ab", has_host=True)
    a, b = (Meeter(name, wait_for=2, count=2) for name in "ab")
    play(loops, a, b)
    assert a.means == b.means == dict.fromkeys(range(2), mean_of("ab"))
    assert a.models == b.models


def revoke(loops, name, *, at):
    node = id_of(loops, name)
    proof = loops.world.signer(node)._mac("admission", revocation_bytes(Revocation(node, 0, b"")))
    loops.host(at).node.trust.deny(Revocation(node, 0, proof))


def after_steps(script, steps, action):
    async def meanwhile():
        while len(getattr(script, "seen", ())) < steps:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        action()

    return meanwhile


@pytest.mark.extended
@pytest.mark.parametrize("has_host", [extended_case(False), True])
def test_a_member_that_is_revoked_at_one_node_adds_nothing_further(has_host):
    loops, (a, b, c) = keyed("abc", has_host=has_host, options={"wait_minutes": 0.1})
    loops.world.loop.call_at(15, loops.world.kill, loops.host("c"))  # it would wait for minutes
    play(loops, a, b, c, meanwhile=after_steps(c, 15, lambda: revoke(loops, "c", at="a")))
    assert have_one_result(a, b, is_partial=True)
    assert len(c.seen) > 25
    assert 1 < a.result[2] < 18 / 3  # three steps for the news to spread


@pytest.mark.extended
def test_a_revoked_member_adds_nothing_through_a_newcomer(monkeypatch):
    def on_revoked():
        revoke(loops, "b", at="a")
        loops.host("b").node.trust.sample_revocations = tuple  # it keeps quiet about that
        loops.world.loop.call_later(1, start_newcomer)

    def start_newcomer():
        links = loops.world.network.links  # so it hears of the revocation after it has met b
        slow = link_faults.hold(links, [loops.host("a").address], [loops.host("c", 0.1).address])
        loops.world.loop.call_later(1, links.repair, slow)
        started.set()

    async def meanwhile():
        await after_steps(b, 10, on_revoked)()
        await started.wait()
        await loops.run("c", c)

    monkeypatch.setattr(SimSigner, "is_strict", True)
    options, started = {"wait_minutes": 0.1}, asyncio.Event()
    (loops, (a, b)), c = keyed("ab", options=options), Script("c", 8, options=options)
    play(loops, a, b, meanwhile=meanwhile)
    assert have_one_result(a, c, is_partial=True)
    assert a.result[1] == pytest.approx(10 / 2, abs=1)


@pytest.mark.extended
def test_a_member_that_is_denied_at_only_one_node_is_warned_of(caplog):
    def deny():
        loops.host("a").node.trust.deny(Revocation(id_of(loops, "c"), 0, b""))

    loops, (a, b, c) = keyed("abc", options={"wait_minutes": 0.1})
    play(loops, a, b, c, meanwhile=after_steps(c, 10, deny))
    assert caplog.text.count("c is excluded here, but b has taken updates from it") == 1
