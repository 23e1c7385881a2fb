"""Which seats, updates and scores a node takes from a neighbour, with real keys."""

from dataclasses import replace

import pytest

from p2pfl.epochs.rules.model.notes import (
    Call,
    CallAnswer,
    CallPart,
    CallProposal,
    GivenScore,
    Note,
)
from p2pfl.epochs.rules.model.records import pack, unpacker
from p2pfl.epochs.rules.model.update import (
    BatchStatistics,
    Content,
    LogEntry,
    pack_update,
    unpack_update,
)
from p2pfl.epochs.rules.network.authorship import Authorship
from p2pfl.epochs.rules.plan.seats import Seat, SeatTable
from p2pfl.errors import WireError
from p2pfl.lan.credentials.keys import NodeKey

RUN, ORIGIN, CALL = 1, b"origin", Call(5)


class Site:
    def __init__(self, name):
        key, self.present = NodeKey.new(), set()
        self.authorship = Authorship(
            me=key.node,
            swarm="ours",
            sign=key.sign,
            is_signed=NodeKey.is_signed,
            is_present=self.present.__contains__,
        )
        self.roster = SeatTable([Seat(key.node, 1, "", name, 5, 20, at_least=1)])
        (self.seat,) = self.seats()
        self.key = self.seat.key

    def seats(self):
        self.authorship.sign_seat(RUN, self.roster)
        return [unpacker(Seat)(pack(seat)) for seat in self.roster.seats.values()]

    def hear(self, *seats, credited=(), run=RUN):
        self.authorship.take_seats(run, self.roster, seats, credited)
        return self.roster.seats

    def update(self, author=None, note=None):
        data = pack_update(LogEntry(author or self.key, 1, 1), Content(note=note))
        return unpack_update(self.authorship.signed_update(RUN, ORIGIN, data))

    def part(self, member=None, call=CALL):
        part = CallPart(member or self.key, rows=10, scores=(GivenScore("loss", float("nan")),))
        return self.authorship.signed_part(RUN, call, part)

    def can_take(self, update, run=RUN, origin=ORIGIN):
        return self.authorship.can_take(run, origin, self.roster, update)


@pytest.fixture
def sites():
    a, b, c = map(Site, "abc")
    a.hear(b.seat, c.seat)
    return a, b, c


def refused():
    return pytest.raises(WireError, match="lacks that member's signature")


def test_batch_statistics_are_signed_apart_so_that_an_older_node_can_check_the_rest(sites):
    a, b, _ = sites
    data = pack_update(
        LogEntry(b.key, 1, 1), Content(), BatchStatistics(0, 20, b"true", means=b"too")
    )
    update = unpack_update(b.authorship.signed_update(RUN, ORIGIN, data))
    assert a.can_take(update)
    assert a.can_take(unpack_update(pack(update[:3])))
    assert a.can_take(unpack_update(pack((*update[:3], update.batch_statistics[:4]))))
    for field in ("values", "means"):
        forged = update.batch_statistics._replace(**{field: b"fake"})
        with refused():
            a.can_take(update._replace(batch_statistics=forged))


def test_an_update_needs_its_authors_seat_and_signature(sites):
    a, b, c = sites
    assert a.can_take(b.update())
    assert not c.can_take(b.update())
    for update in (
        c.update(author=b.key),
        b.update()._replace(proof=b""),
        b.update()._replace(entry=LogEntry(b.key, 1, 2)),
        b.update()._replace(content=Content(moments=b"1")),
    ):
        with refused():
            a.can_take(update)


def test_nothing_can_be_replayed_in_another_run_model_or_swarm(sites):
    a, b, c = sites
    for where in {"run": 2}, {"origin": b"other"}:
        with refused():
            a.can_take(b.update(), **where)
    with refused():
        c.hear(b.seat, run=2)
    a.authorship = replace(a.authorship, swarm="theirs")
    with refused():
        a.can_take(b.update())


def test_a_member_can_repeat_only_the_scores_that_another_has_given(sites):
    def answer(*parts):
        return c.update(note=Note(answer=CallAnswer(CALL, parts, was_away=False, has_ended=False)))

    a, b, c = sites
    assert a.can_take(answer(b.part(), c.part()))
    for part in c.part(member=b.key), b.part(call=Call(4)), b.part()._replace(rows=1e6):
        with refused():
            a.can_take(answer(part))
    with pytest.raises(WireError, match="two parts of one member"):
        a.can_take(answer(b.part(), b.part()))
    with refused():  # or whoever repeated it would be blamed
        a.can_take(c.update(note=Note(CallProposal(CALL, (), CallPart(c.key)))))


def test_only_its_member_changes_a_seat(sites):
    a, b, _ = sites
    changed = b.seat._replace(incarnation=2)
    with refused():
        a.hear(changed)
    assert a.hear(changed._replace(proof=b""), credited=[b.key])[b.key] == b.seat
    b.roster.merge([changed._replace(proof=b"")])
    assert a.hear(*b.seats(), b.seat)[b.key].incarnation == 2


def test_another_id_with_the_same_key_does_not_get_a_seat(sites):
    a, b, _ = sites
    a.authorship = replace(a.authorship, is_signed=lambda *_: True)
    assert a.hear(b.seat._replace(node=b.key + "0" * 24, incarnation=2))[b.key] == b.seat


def test_an_unsigned_seat_only_accounts_for_steps_until_its_member_speaks(sites):
    _, b, c = sites
    saved = b.seat._replace(incarnation=9, proof=b"")
    assert b.key not in c.hear(saved)
    assert c.hear(saved, credited=[b.key])[b.key] == saved
    assert c.hear(b.seat)[b.key] == b.seat


@pytest.mark.parametrize(
    ("name", "is_present", "passes"), [("b", False, True), ("b", True, False), ("d", False, False)]
)
def test_a_seat_passes_only_from_an_absent_member_to_its_namesake(sites, name, is_present, passes):
    (a, b, _), heir = sites, Site(name)
    a.present.update([b.seat.node] * is_present)
    heir.roster.merge([b.seat._replace(successor=heir.key)])
    assert a.hear(*heir.seats())[b.key].successor == heir.key * passes
    assert b.hear(*heir.seats())[b.key] == b.seat


def test_a_seat_does_not_pass_to_nobody(sites):
    a, b, _ = sites
    for successor in b.key, "0" * 8:
        assert a.hear(b.seat._replace(successor=successor))[b.key] == b.seat
