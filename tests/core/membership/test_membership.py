import heapq
import itertools
import math
from collections.abc import Callable
from dataclasses import dataclass

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.config import MembershipConfig
from p2pfl.core.events import MemberChanged
from p2pfl.core.membership import JOIN_RUMOURS, JOINS_PER_INTERVAL, REFUSED_FACTOR, Membership
from p2pfl.core.membership.failure_detector import RETRY_MAX_S, URGENT_PROBES, ProbeRequest
from p2pfl.core.membership.members import ADDRESSES, MAX_RUMOUR_LEAD
from p2pfl.core.wire.messages import Rumour, Status
from tests.core.membership.views import (
    ALIVE,
    CONFIG,
    DEAD,
    INTERVAL,
    SUSPECT,
    TIMEOUT,
    member,
    receive,
    rumour_of,
    suspicion_s,
    view,
    watch,
)

# --- a swarm in virtual time ---------------------------------------------------------------------


@dataclass(frozen=True)
class Message:
    """A packet: its header and its rumours."""

    sender: str
    incarnation: int
    refutation: int
    own_steps: int
    rumours: tuple[Rumour, ...]


class Swarm:
    """Memberships that probe each other over a network with delay, loss, partitions and freezes.

    A probe that is lost times out; a frozen node gets its packets and its timers when it thaws.
    """

    def __init__(self, n: int, *, seed: int = 0, loss: float = 0.0) -> None:
        self.rng = np.random.default_rng(seed)
        self.now, self.loss = 0.0, loss
        self.nodes: dict[str, Membership] = {}
        self.events: list[tuple[str, MemberChanged]] = []
        self.incarnations: dict[str, int] = {}
        self.crashed: set[str] = set()
        self.frozen: dict[str, float] = {}
        self.islands: dict[str, int] = {}
        self.packets = self.carried = 0
        self._timers: list[tuple[float, int, str, Callable[[], None]]] = []
        self._order = itertools.count()
        for number in range(n):
            self.start(f"{number:04x}")
        for a, b in itertools.permutations(self.nodes, 2):
            self.nodes[a].on_message(b, (f"{b}:1",), 1, 0, 0, 0.0)

    # what happens to it

    def start(self, node: str, *, through: str | None = None) -> None:
        """Start a node for the first time, or again with an empty table."""
        self.crashed.discard(node)
        self.incarnations[node] = incarnation = self.incarnations.get(node, 0) + 1
        self.nodes[node] = Membership(
            node, incarnation, CONFIG, np.random.default_rng(self.rng.integers(1 << 60)),
            max_peers=1024,
        )  # fmt: skip
        self.at(self.now + self.rng.random() * 0.2, node, lambda: self._poll(node, incarnation))
        if through is not None:
            self.probe(node, ProbeRequest(through, (f"{through}:1",), TIMEOUT))

    def crash(self, node: str) -> None:
        self.crashed.add(node)

    def freeze(self, node: str, seconds: float) -> None:
        self.frozen[node] = self.now + seconds

    def split(self, *islands: list[str]) -> None:
        self.islands = {node: i for i, island in enumerate(islands) for node in island}

    def run(self, seconds: float, until: Callable[[], bool] | None = None) -> float:
        """Let time pass, or until a condition holds; the seconds it took."""
        start, end = self.now, self.now + seconds
        while self._timers and self._timers[0][0] <= end:
            self.now, _, node, action = heapq.heappop(self._timers)
            if node in self.crashed:
                continue
            if self.now < self.frozen.get(node, 0.0):
                self.at(self.frozen[node], node, action)
                continue
            action()
            if until is not None and until():
                return self.now - start
        self.now = end
        assert until is None, f"did not happen within {seconds} s"
        return seconds

    def at(self, when: float, node: str, action: Callable[[], None]) -> None:
        heapq.heappush(self._timers, (when, next(self._order), node, action))

    # what it looks like

    @property
    def running(self) -> list[str]:
        return [node for node in self.nodes if node not in self.crashed]

    def seen(self, node: str) -> list[Status | None]:
        """A node's status in the views of all others."""
        return [self.nodes[other].status_of(node) for other in self.running if other != node]

    def deaths(self) -> list[tuple[str, MemberChanged]]:
        return [(node, event) for node, event in self.events if event.status == DEAD]

    def has_converged(self) -> bool:
        """Whether every running node sees exactly the running nodes as alive."""
        running = tuple(sorted(self.running))
        return all(self.nodes[node].alive() == running for node in running)

    # how packets travel

    def _poll(self, node: str, incarnation: int) -> None:
        if self.incarnations[node] != incarnation:
            return
        member = self.nodes[node]
        for request in member.tick(self.now):
            self.probe(node, request)
        self._note(node, member.changes())
        self.at(self.now + 0.2, node, lambda: self._poll(node, incarnation))

    def _note(self, node: str, changes: list[MemberChanged]) -> None:
        self.events += [(node, change) for change in changes]

    def message(self, node: str, to: str) -> Message:
        member = self.nodes[node]
        rumours = member.rumours_for(to)
        self.packets += 1
        self.carried += len(rumours)
        return Message(node, self.incarnations[node], member.refutation, 0, rumours)

    def receive(self, node: str, message: Message, *, passed_on: bool = False) -> None:
        member, sender = self.nodes[node], message.sender
        addresses = () if passed_on else (f"{sender}:1",)
        self._note(
            node,
            member.on_message(
                sender,
                addresses,
                message.incarnation,
                message.refutation,
                message.own_steps,
                self.now,
            ),
        )
        self._note(node, member.on_rumours(message.rumours, sender, self.now))

    def send(self, a: str, b: str, action: Callable[[], None]) -> None:
        if self.rng.random() < self.loss or self.islands.get(a) != self.islands.get(b):
            return
        self.at(self.now + self.rng.uniform(0.001, 0.02), b, action)

    def probe(self, node: str, request: ProbeRequest) -> None:
        if request.via:
            for relay, _ in request.via:
                self._probe_through(node, relay, request)
            return
        replies: list[Message] = []

        def on_reply(message: Message) -> None:
            if not replies:
                replies.append(message)
                self.receive(node, message)
                self.nodes[node].on_ack(request.target)

        def give_up() -> None:
            if not replies:
                replies.append(None)
                self._note(node, self.nodes[node].on_timeout(request.target, self.now))

        self._request(node, request.target, on_reply)
        self.at(self.now + request.timeout_s, node, give_up)

    def _request(self, a: str, b: str, on_reply: Callable[[Message], None]) -> None:
        sent = self.message(a, b)

        def arrive() -> None:
            self.receive(b, sent)
            reply = self.message(b, a)
            self.send(b, a, lambda: on_reply(reply))

        self.send(a, b, arrive)

    def _probe_through(self, node: str, relay: str, request: ProbeRequest) -> None:
        sent, passed = self.message(node, relay), []

        def pass_on(message: Message) -> None:
            def arrive() -> None:
                self.receive(node, message, passed_on=True)
                self.nodes[node].on_ack(request.target)

            passed.append(message)
            self.receive(relay, message)
            self.send(relay, node, arrive)

        def refuse() -> None:
            if not passed:
                self.send(relay, node, lambda: self.nodes[node].on_nack(request.target))

        def arrive() -> None:
            self.receive(relay, sent)
            self._request(relay, request.target, pass_on)
            self.at(self.now + TIMEOUT, relay, refuse)

        self.send(node, relay, arrive)


def detection_bound_s(n: int) -> float:
    """By when everybody knows of a crash, in an idle swarm.

    4 intervals until somebody's turn falls on it (n - 1 nodes miss that with probability e^-4);
    a direct probe, an indirect one of twice the timeout, and the poll that follows each; from then
    the least suspicion, or another 4 intervals and probe until two others confirm it; 8 intervals
    until the verdict has ridden to everybody on two messages a second.
    """
    verdict = 3 * TIMEOUT + 2 * 0.2
    confirmed = 4 * INTERVAL + verdict
    return 4 * INTERVAL + verdict + max(suspicion_s(n), confirmed) + 8 * INTERVAL


@pytest.mark.slow
@pytest.mark.parametrize("n", [3, 5, 10, 20, 50])
def test_a_crash_is_noticed_by_everybody_within_the_bound(n):
    for seed in range(2):
        swarm = Swarm(n, seed=seed)
        swarm.run(5 + seed / 3)
        assert not swarm.deaths()
        swarm.crash("0001")
        swarm.run(detection_bound_s(n), until=lambda swarm=swarm: set(swarm.seen("0001")) == {DEAD})
        assert {event.peer for _, event in swarm.deaths()} == {"0001"}


@pytest.mark.extended
@pytest.mark.parametrize("seed", range(2))
def test_nobody_is_falsely_dead_in_200_s_with_10_percent_loss(seed):
    swarm = Swarm(20, seed=seed, loss=0.1)
    swarm.run(200)
    assert not swarm.deaths()
    assert any(event.status == SUSPECT for _, event in swarm.events)


@pytest.mark.parametrize("n", [3, 20])
def test_a_node_frozen_for_10_s_is_back_at_once_and_declares_nobody_dead(n):
    for seed in range(2):
        swarm = Swarm(n, seed=seed)
        swarm.run(10 + seed / 4)
        swarm.freeze("0001", 10)
        swarm.run(10)
        swarm.run(3, until=swarm.has_converged)
        swarm.run(30)
        assert swarm.has_converged()
        assert {event.peer for _, event in swarm.deaths()} <= {"0001"}


@pytest.mark.slow
@pytest.mark.parametrize(("n", "apart_s"), [(4, 60), (20, 60), (10, 600)])
def test_two_partitions_continue_and_merge_after_the_repair(n, apart_s):
    swarm = Swarm(n, seed=apart_s)
    swarm.run(5)
    ids = list(swarm.nodes)
    swarm.split(ids[: n // 2], ids[n // 2 :])
    swarm.run(apart_s)
    for node, membership in swarm.nodes.items():
        mine = ids[: n // 2] if node in ids[: n // 2] else ids[n // 2 :]
        assert membership.live() == tuple(mine)
    swarm.split()
    swarm.run(RETRY_MAX_S + 10 * INTERVAL, until=swarm.has_converged)


def test_a_node_that_leaves_is_dead_at_once_and_soon_for_everybody():
    swarm = Swarm(10)
    swarm.run(5)
    swarm.nodes["0003"].leave()
    for other in ("0001", "0002"):
        swarm.probe("0003", ProbeRequest(other, (f"{other}:1",), TIMEOUT))
    swarm.run(0.1)
    assert [swarm.nodes[node].status_of("0003") for node in ("0001", "0002")] == [DEAD, DEAD]
    swarm.crash("0003")
    swarm.run(10, until=lambda: set(swarm.seen("0003")) == {DEAD})
    assert {event.reason for _, event in swarm.deaths()} == {"left"}


@pytest.mark.parametrize(
    "forged",
    [
        Rumour("0003", ("evil:1",), DEAD, 2),
        Rumour("0003", ("evil:1",), DEAD, 2**40),
        Rumour("0003", ("evil:1",), SUSPECT, 1, MAX_RUMOUR_LEAD),
        Rumour("0003", (), DEAD, 1, 7),
        Rumour("0003", ("evil:1",), ALIVE, MAX_RUMOUR_LEAD, 0),
    ],
    ids=["next incarnation", "huge", "suspect", "left", "alive"],
)
def test_a_forgery_cannot_lock_a_node_out(forged):
    swarm = Swarm(10)
    swarm.run(5)
    for listener in ("0001", "0007"):
        swarm.nodes[listener].on_rumours([forged], "liar", swarm.now)
    swarm.run(RETRY_MAX_S, until=lambda: swarm.has_converged() and swarm.now > 10)
    swarm.run(20)
    quiet_since, swarm.events = swarm.now, []
    swarm.run(60)
    assert swarm.has_converged()
    assert not swarm.events, f"still talked about after {quiet_since} s"
    swarm.crash("0003")
    swarm.run(detection_bound_s(10), until=lambda: set(swarm.seen("0003")) == {DEAD})
    swarm.start("0003", through="0000")
    swarm.run(RETRY_MAX_S, until=swarm.has_converged)


def test_a_newcomer_learns_all_members_from_the_first_reply():
    swarm = Swarm(30)
    swarm.run(20)
    swarm.start("ffff", through="0004")
    swarm.run(0.1)
    assert swarm.nodes["ffff"].live() == tuple(sorted(swarm.nodes))


@pytest.mark.slow
@pytest.mark.parametrize("n", [2, 10, 50])
def test_an_idle_node_sends_less_than_1_kb_per_second(n):
    swarm = Swarm(n)
    swarm.run(60)
    swarm.packets = swarm.carried = 0
    swarm.run(60)
    # a probe and its answer are 150 bytes without rumours; one rumour is about 100
    rate = (75 * swarm.packets + 100 * swarm.carried) / 60 / n
    assert 0 < rate < 1000


def test_the_same_seed_gives_the_same_history():
    histories = []
    for _ in range(2):
        swarm = Swarm(8, seed=3, loss=0.2)
        swarm.run(60)
        histories.append((swarm.events, swarm.packets, swarm.carried))
    assert histories[0] == histories[1]
    assert histories[0][0]


# --- one view, step by step ----------------------------------------------------------------------


def test_only_the_first_message_of_a_member_is_a_change():
    membership = Membership("a", 1, CONFIG, np.random.default_rng(0), max_peers=9)
    assert membership.live() == ("a",)
    [met] = receive(membership, "b", 2.5)
    assert met == MemberChanged(2.5, "b", "alive", 1, "met")
    assert membership.live() == membership.alive() == ("a", "b")
    assert receive(membership, "b", 3.0) == []
    assert member(membership, "b").last_heard == 3.0
    assert receive(membership, "a", 3.0) == []


def test_messages_with_an_older_version_are_ignored():
    membership = view("b")
    receive(membership, "b", 1.0, incarnation=3, refutation=2)
    membership.on_rumours([rumour_of("b", DEAD, 3, 2)], "c", 100.0)
    assert receive(membership, "b", 101.0, incarnation=2, refutation=9) == []
    assert receive(membership, "b", 101.0, incarnation=3, refutation=1) == []
    assert membership.status_of("b") is DEAD
    [back] = receive(membership, "b", 101.0, incarnation=3, refutation=2)
    assert (back.status, back.reason) == ("alive", "heard")


def test_direct_contact_clears_a_suspicion_and_the_member_is_told_until_it_refutes():
    membership, accused = view("bc"), Membership("b", 1, CONFIG, np.random.default_rng(1),
                                                 max_peers=9)  # fmt: skip
    membership.on_rumours([rumour_of("b", SUSPECT)], "c", 1.0)
    assert membership.status_of("b") is SUSPECT
    receive(membership, "b", 1.1)
    assert membership.status_of("b") is ALIVE
    first = membership.rumours_for("b")[0]
    assert (first.node, first.status, first.refutation) == ("b", SUSPECT, 0)
    accused.on_rumours([first], "a", 1.2)
    assert accused.refutation == 1
    assert accused.rumours_for("")[0] == Rumour("b", (), ALIVE, 1, 1)
    receive(membership, "b", 1.3, refutation=1)
    assert all(rumour.node != "b" for rumour in membership.rumours_for("b"))
    assert membership.rumours_for("c")[0] == rumour_of("b", ALIVE, 1, 1)
    assert membership.on_rumours([rumour_of("b", SUSPECT)], "c", 1.4) == []


def test_a_probe_goes_direct_then_through_three_others_then_its_target_is_suspect_then_dead():
    membership = view("bcdef")
    requests, changes = watch(membership, 0.0, 60.0, replying="bcde")
    mine = [(at, request) for at, request in requests if request.target == "f"]
    (at, direct), (later, indirect) = mine[:2]
    assert direct == ProbeRequest("f", ("f:1",), TIMEOUT)
    assert later == pytest.approx(at + TIMEOUT, abs=0.11)
    assert indirect.timeout_s == 2 * TIMEOUT
    assert len(indirect.via) == CONFIG.indirect_probes
    assert {node for node, _ in indirect.via} < set("bcde")
    assert all(address == f"{node}:1" for node, address in indirect.via)
    suspect, dead = changes
    assert (suspect.peer, suspect.status, suspect.reason) == ("f", "suspect", "no answer")
    assert suspect.at == pytest.approx(later + 2 * TIMEOUT, abs=0.11)
    most = CONFIG.suspicion_max_mult * suspicion_s(6)
    assert (dead.peer, dead.status) == ("f", "dead")
    assert dead.at == pytest.approx(suspect.at + most, abs=0.11)
    assert membership.live() == ("a", "b", "c", "d", "e")


def test_an_indirect_probe_without_replies_times_out():
    membership = view("bcd")
    [request] = [request for now in (1.0, 2.0) for request in membership.tick(now)][:1]
    membership.on_timeout(request.target, 2.5)
    assert [a.target for a in membership.tick(2.5) if a.via] == [request.target]
    membership.tick(2.5 + 2 * TIMEOUT + 0.01)
    assert membership.status_of(request.target) is SUSPECT


@pytest.mark.parametrize("confirmations", [0, 1, 2, 3])
def test_the_suspicion_timeout_shrinks_with_every_confirmation(confirmations):
    """Lifeguard, LHA-Suspicion: max - (max - min) log(c + 1) / log(k + 1), k = 2 expected."""
    membership = view("bcdefg")
    membership.tick(1.0)
    for sender in "bcde"[: confirmations + 1]:
        membership.on_rumours([rumour_of("g", SUSPECT), rumour_of("g", SUSPECT)], sender, 1.0)
    least, most = suspicion_s(7), CONFIG.suspicion_max_mult * suspicion_s(7)
    share = min(1.0, math.log(confirmations + 1) / math.log(3))
    assert member(membership, "g").due == pytest.approx(1 + most - share * (most - least))


def test_a_refused_connection_shortens_the_suspicion_timeout():
    for is_gone, part in ((False, 1.0), (True, REFUSED_FACTOR)):
        membership = view("bc")
        [request] = [request for now in (1.0, 2.0) for request in membership.tick(now)][:1]
        membership.on_timeout(request.target, 2.5, is_gone=is_gone)
        assert [each.target for each in membership.tick(2.5) if each.via] == [request.target]
        membership.on_timeout(request.target, 3.0)
        suspect = member(membership, request.target)
        assert (suspect.status, suspect.since) == (SUSPECT, 3.0)
        assert suspect.due == pytest.approx(3.0 + part * suspicion_s(3))


def test_an_unverified_member_that_fails_a_probe_is_dead_without_a_broadcast():
    membership = view("bcde")
    membership.on_rumours([rumour_of("x")], "b", 1.0)
    assert "x" in membership.live()
    while any(rumour.node != "a" for rumour in membership.rumours_for("", 64)[1:]):
        pass
    _, changes = watch(membership, 1.0, 4.0, replying="bcde")
    assert [(change.peer, change.reason) for change in changes] == [("x", "never answered")]
    assert all(rumour.node != "x" for rumour in membership.rumours_for("", 64))


def test_only_its_own_message_revives_a_member_that_never_replied():
    membership = view("bcde")
    membership.on_rumours([rumour_of("x")], "b", 1.0)
    watch(membership, 1.0, 4.0, replying="bcde")
    membership.on_rumours([rumour_of("x", ALIVE, 1, 9), rumour_of("x", SUSPECT, 2)], "b", 5.0)
    membership.on_rumours([rumour_of("x", ALIVE, 900)], "c", 5.0)
    assert membership.status_of("x") is DEAD
    receive(membership, "x", 6.0)
    assert membership.status_of("x") is ALIVE
    membership.on_rumours([rumour_of("x", DEAD, 2)], "b", 60.0)
    membership.on_rumours([rumour_of("x", ALIVE, 3)], "b", 61.0)
    assert membership.status_of("x") is ALIVE, "once it is verified, rumours count again"


def test_only_a_confirmed_suspicion_is_forwarded():
    membership = view("bcdefg")
    membership.on_rumours([rumour_of("g", SUSPECT)], "b", 1.0)
    assert all(rumour.node != "g" for rumour in membership.rumours_for("", 64))
    membership.on_rumours([rumour_of("g", SUSPECT)], "c", 1.0)
    membership.on_rumours([rumour_of("g", SUSPECT)], "d", 1.0)
    assert membership.rumours_for("")[0] == rumour_of("g", SUSPECT)

    waiting = view("bcdefg")
    receive(waiting, "g", 1.0, incarnation=2)
    waiting.on_rumours([rumour_of("g", SUSPECT, 2)], "b", 1.0)
    assert all(rumour.node != "g" for rumour in waiting.rumours_for("", 64))

    doubting = view("bcdefg")
    doubting.on_rumours([rumour_of("g", SUSPECT)], "b", 1.0)
    watch(doubting, 1.0, 3.0, replying="bcdef")
    assert doubting.rumours_for("")[0] == rumour_of("g", SUSPECT)


def test_a_suspicion_triggers_a_probe_and_an_ack_clears_it():
    membership = view("bcdefg")
    membership.on_rumours([rumour_of("g", SUSPECT)], "b", 0.0)
    [(at, request)] = watch(membership, 0.0, 0.1, replying="g")[0]
    assert (at, request.target) == (0.0, "g")
    assert membership.status_of("g") is ALIVE


def test_accusations_cannot_make_us_send_more_than_a_few_probes_per_interval():
    peers = [f"{number:02x}" for number in range(40)]
    membership = view(peers)
    requests = []
    for step in range(50):
        now = 1 + step / 10
        membership.on_rumours([rumour_of(peer, SUSPECT, 1, step) for peer in peers], "x", now)
        for request in membership.tick(now):
            requests.append(request)
            membership.on_ack(request.target)
    assert 4 * URGENT_PROBES <= len(requests) <= (URGENT_PROBES + 1) * 6


def test_a_death_rumour_about_a_recently_heard_member_only_makes_it_suspect():
    membership = view("bcde")
    watch(membership, 0.0, 10.0, replying="bcde")
    receive(membership, "e", 10.0)
    membership.on_rumours([rumour_of("e", DEAD)], "b", 11.0)
    assert membership.status_of("e") is SUSPECT
    requests, _ = watch(membership, 11.0, 11 + suspicion_s(5) + 0.2, replying="bcd")
    assert requests[0][0] == 11.0
    assert "e" in [request.target for at, request in requests if at == 11.0]
    assert membership.status_of("e") is DEAD


def test_a_leave_rumour_is_final_first_hand_and_a_suspicion_second_hand():
    passed_on, first_hand = view("bc"), view("bc")
    receive(passed_on, "b", 10.0, refutation=1)
    passed_on.on_rumours([rumour_of("b", DEAD, 1, 1, addresses=())], "c", 10.1)
    first_hand.on_rumours([rumour_of("b", ALIVE, 1, 1), rumour_of("b", DEAD, 1, 1)], "b", 0.1)
    assert passed_on.status_of("b") is SUSPECT
    assert first_hand.status_of("b") is DEAD
    receive(passed_on, "b", 10.2, refutation=1)
    assert passed_on.status_of("b") is ALIVE


def test_missed_acks_slow_probes_down_and_acks_speed_them_up():
    """Lifeguard, LHA-Probe: interval and timeout grow with the local health multiplier."""
    peers = "bcdefghijklmno"
    membership = view(peers)
    requests, _ = watch(membership, 0.0, 60.0)
    assert membership._detector.health == CONFIG.awareness_max - 1
    slowest = [request.timeout_s for _, request in requests if not request.via][-1]
    assert slowest == TIMEOUT * CONFIG.awareness_max
    for peer in peers:
        receive(membership, peer, 60.0)
    requests, _ = watch(membership, 60.0, 120.0, replying=peers)
    assert membership._detector.health == 0
    assert requests[-1][1].timeout_s == TIMEOUT
    assert requests[-1][0] - requests[-2][0] == pytest.approx(INTERVAL, abs=0.11)


def test_a_nack_keeps_local_health():
    membership = view("bcd")
    [request] = [request for now in (1.0, 2.0) for request in membership.tick(now)][:1]
    membership.on_timeout(request.target, 2.5)
    membership.tick(2.5)
    membership.on_nack(request.target)
    membership.on_timeout(request.target, 3.5)
    assert membership.status_of(request.target) is SUSPECT
    assert membership._detector.health == 0


def test_a_late_tick_degrades_local_health_and_blames_no_peer():
    membership = view("bcde")
    for sender in "bcd":
        membership.on_rumours([rumour_of("e", SUSPECT)], sender, 0.0)
    at = member(membership, "e").due
    membership.tick(0.1)
    [request] = membership.tick(1.0)[:1]
    late = at + 20
    assert membership.on_timeout(request.target, late) == []
    membership.tick(late)
    assert membership.status_of("e") is SUSPECT
    assert membership._detector.health > 0
    watch(membership, late, late + suspicion_s(5) + 0.2, replying="bcd")
    assert membership.status_of("e") is DEAD

    alone_with_one = view("b")
    [request] = alone_with_one.tick(1.0)
    assert alone_with_one.on_timeout(request.target, late) == []
    assert (alone_with_one.status_of("b"), alone_with_one._detector.health) == (ALIVE, 1)


def test_the_dead_are_retried_after_growing_pauses_until_they_are_forgotten():
    membership = view("bc", config=MembershipConfig(forget_dead_after_s=300.0))
    membership.on_rumours([rumour_of("c", DEAD)], "b", 100.0)
    requests, _ = watch(membership, 100.0, 500.0, replying="b")
    times = [at for at, request in requests if request.target == "c"]
    pauses = np.diff([100.0, *times])
    assert pauses[0] <= INTERVAL + 0.1
    assert all(0.7 * 2**i <= pause <= 2**i + 0.2 for i, pause in enumerate(pauses[:5]))
    assert max(pauses) <= RETRY_MAX_S + 0.2
    assert 370 <= times[-1] + RETRY_MAX_S <= 500
    assert membership.status_of("c") is None


def test_dead_members_cost_at_most_one_probe_per_interval():
    peers = [f"{number:02x}" for number in range(60)]
    membership = view(peers)
    membership.on_rumours([rumour_of(peer, DEAD) for peer in peers], "x", 100.0)
    requests, _ = watch(membership, 100.0, 130.0)
    assert 20 <= len(requests) <= 31


def test_a_failed_request_tries_the_next_address_and_probes_at_once():
    membership = view("")
    receive(membership, "b", addresses=("b:1", "b:2"))
    assert membership.on_failure("b", 0.5) == []
    assert membership.addresses("b") == ("b:2", "b:1")
    [request] = membership.tick(0.5)
    assert request.addresses == ("b:2", "b:1")
    assert membership.on_failure("nobody", 0.5) == []


def test_addresses_are_kept_best_first_and_bounded():
    membership = view("b")
    receive(membership, "b", 1.0, addresses=("b:2",))
    assert membership.addresses("b") == ("b:2", "b:1")
    membership.on_rumours([rumour_of("b", ALIVE, 1, 1, addresses=("b:3", "b:4", "b:5"))], "c", 1.0)
    assert membership.addresses("b") == ("b:2", "b:1", "b:3", "b:4")
    assert len(membership.addresses("b")) == ADDRESSES
    assert membership.addresses("nobody") == ()


def test_everybody_in_live_has_an_address():
    membership = view("")
    assert receive(membership, "b", 1.0, addresses=()) == []
    assert membership.on_rumours([rumour_of("c", addresses=())], "d", 1.0) == []
    membership.on_rumours([rumour_of("e", DEAD, addresses=())], "d", 1.0)
    membership.on_rumours([rumour_of("e", ALIVE, 2, addresses=())], "d", 1.0)
    receive(membership, "e", 1.0, incarnation=2, addresses=())
    assert membership.live() == ("a",)


# --- outgoing rumours ----------------------------------------------------------------------------


def test_news_is_piggybacked_on_a_bounded_number_of_messages_then_members_go_in_turn():
    membership = view("bcd")
    receive(membership, "e", 1.0)
    sent = [rumour.node for _ in range(14) for rumour in membership.rumours_for("", 1)]
    assert sent[:4] == ["e"] * 4  # retransmit_mult x ceil(log10(5 + 1))
    assert sorted(sent[4:]) == ["b", "b", "c", "c", "d", "d", "e", "e"]  # the fifth was ourselves


def test_rumours_per_message_are_limited_except_for_a_newcomer():
    peers = [f"{number:02x}" for number in range(80)]
    membership = view(peers, max_peers=100)
    membership.on_rumours([rumour_of(peer, ALIVE, 2) for peer in peers], "00", 1.0)
    assert len(membership.rumours_for("05")) == CONFIG.rumours_per_message
    assert len(membership.rumours_for("05", 3)) == 3
    receive(membership, "zz", 1.0)
    assert len(membership.rumours_for("zz")) <= JOIN_RUMOURS
    assert len({rumour.node for rumour in membership.rumours_for("zz")}) <= 8


def test_the_newest_members_are_introduced_first_and_once():
    peers = [f"{number:02x}" for number in range(30)]
    membership = view(peers, max_peers=100)
    receive(membership, "zz", 5.0)
    for _ in range(100):
        membership.rumours_for("00")
    membership.introduce([*peers[1:], "zz"], "00")
    told = [rumour.node for rumour in membership.rumours_for("00")]
    assert (told[0], len(told)) == ("zz", CONFIG.rumours_per_message)
    assert len(membership.rumours_for("00")) <= 1


def test_only_a_few_newcomers_per_interval_get_the_member_list():
    peers = [f"{number:02x}" for number in range(30)]
    membership = Membership("a", 1, CONFIG, np.random.default_rng(0), max_peers=64)
    for peer in peers:
        receive(membership, peer, 1.0)
    long = [peer for peer in peers if len(membership.rumours_for(peer)) > 9]
    assert len(long) == JOINS_PER_INTERVAL


def test_a_recipient_gets_rumours_about_itself_only_when_accused():
    membership = view("bc")
    receive(membership, "b", 1.0, incarnation=2)
    assert all(rumour.node != "b" for _ in range(9) for rumour in membership.rumours_for("b"))
    membership.on_rumours([rumour_of("b", DEAD, 2)], "c", 100.0)
    assert membership.rumours_for("b")[0] == rumour_of("b", DEAD, 2)


def test_a_leave_rumour_comes_first_in_everything_and_is_not_refuted():
    membership = view("bc")
    leave = membership.leave()
    assert leave == Rumour("a", (), DEAD, 5, 1)
    assert membership.leave() == leave
    assert membership.rumours_for("")[0] == membership.rumours_for("b")[0] == leave
    membership.on_rumours([leave], "b", 1.0)
    assert membership.refutation == 1


def test_a_member_that_left_is_revived_by_a_restart_but_not_by_late_packets():
    membership = view("bc")
    receive(membership, "b", 1.0, refutation=1)
    [left] = membership.on_rumours([rumour_of("b", DEAD, 1, 1, addresses=())], "b", 1.0)
    assert (left.status, left.reason) == ("dead", "left")
    assert receive(membership, "b", 1.1, refutation=1) == []
    assert membership.status_of("b") is DEAD
    assert next(r for r in membership.rumours_for("") if r.node == "b").addresses == ()
    [back] = receive(membership, "b", 2.0, incarnation=2)
    assert (back.status, back.reason) == ("alive", "restarted")
    assert membership.addresses("b") == ("b:1",)


# --- incoming rumours ----------------------------------------------------------------------------


RUMOURS = st.lists(
    st.builds(
        rumour_of,
        st.sampled_from("abcd"),
        st.sampled_from(Status),
        st.integers(0, 3),
        st.integers(0, 3),
        st.integers(0, 100),
    ),
    max_size=12,
)


@pytest.mark.slow
@given(RUMOURS, st.randoms(use_true_random=False), st.sampled_from("bcx"))
def test_later_versions_win_then_dead_over_suspect_over_alive_in_any_order(rumours, random, sender):
    def believed(*batches):
        membership = view("")
        for batch in batches:
            membership.on_rumours(batch, sender, 0.0)
        return {m.node: (m.version, m.status) for m in membership.members()}

    shuffled = random.sample(rumours, len(rumours))
    expected = {}
    for r in rumours:
        if r.node != "a":
            rank = [ALIVE, SUSPECT, DEAD].index(r.status)
            entry = ((r.incarnation, r.refutation), rank, r.status)
            expected[r.node] = max(expected.get(r.node, entry), entry)
    expected = {node: (version, status) for node, (version, _, status) in expected.items()}
    assert believed(rumours) == believed(shuffled) == believed(rumours, shuffled) == expected


@pytest.mark.parametrize(
    ("rumour", "refutation"),
    [
        (rumour_of("a", SUSPECT, 5, 0), 1),
        (rumour_of("a", DEAD, 5, 3), 4),
        (rumour_of("a", ALIVE, 5, 3), 0),
        (rumour_of("a", DEAD, 4, 9), 0),
        (rumour_of("a", DEAD, 6, 0), 0),
        (rumour_of("a", DEAD, 5, MAX_RUMOUR_LEAD + 1), 0),
    ],
)
def test_accusations_against_this_incarnation_are_refuted(rumour, refutation):
    membership = view("b")
    membership.on_rumours([rumour], "b", 1.0)
    assert membership.refutation == refutation
    assert membership._detector.health == (refutation > 0)
    if refutation:
        assert membership.rumours_for("")[0] == Rumour("a", (), ALIVE, 5, refutation)
        membership.on_rumours([rumour], "b", 1.0)
        assert membership.refutation == refutation


def test_a_rumour_far_ahead_of_the_members_own_version_is_ignored():
    membership = view("bc")
    too_far = [
        rumour_of("b", DEAD, 2 + MAX_RUMOUR_LEAD),
        rumour_of("b", DEAD, 1, 1 + MAX_RUMOUR_LEAD),
    ]
    assert membership.on_rumours(too_far, "c", 100.0) == []
    assert len(membership.on_rumours([rumour_of("b", DEAD, 1 + MAX_RUMOUR_LEAD)], "c", 100.0)) == 1


def test_a_disproved_rumour_is_ignored_until_the_members_version_changes():
    membership = view("bc")
    membership.on_rumours([rumour_of("b", DEAD, 2)], "c", 100.0)
    [back] = receive(membership, "b", 101.0)
    assert (back.status, back.incarnation) == ("alive", 1)
    assert membership.on_rumours([rumour_of("b", DEAD, 2)], "c", 200.0) == []
    receive(membership, "b", 201.0, refutation=1)
    assert len(membership.on_rumours([rumour_of("b", DEAD, 2)], "c", 300.0)) == 1


def test_step_counts_take_the_newest_value_with_a_bounded_lead_for_rumours():
    membership = view("bc")
    receive(membership, "b", 1.0, steps=100)
    membership.on_rumours([rumour_of("b", steps=140)], "c", 1.0)
    assert membership.steps_of("b") == 140
    receive(membership, "b", 1.0, steps=120)
    assert membership.steps_of("b") == 140
    membership.on_rumours([rumour_of("b", steps=2**60)], "c", 1.0)
    assert membership.steps_of("b") == 120 + MAX_RUMOUR_LEAD
    receive(membership, "b", 2.0, incarnation=2, steps=30)
    assert membership.steps_of("b") == 30
    assert membership.steps_of("nobody") == 0


# --- table size ----------------------------------------------------------------------------------


def test_a_flood_of_fake_ids_stays_within_bounds_and_displaces_no_live_member():
    membership = view("bcdefg", max_peers=64)
    for number in range(10_000):
        rumour = rumour_of(f"x{number}", (ALIVE, DEAD, SUSPECT)[number % 3])
        membership.on_rumours([rumour], "g", 1.0)
    assert len(membership.members()) == 64
    assert set("abcdefg") <= set(membership.alive())
    assert len(membership.rumours_for("", 64)) <= 64


def test_the_oldest_dead_member_is_evicted_for_a_new_one():
    membership = view("bcd", max_peers=3)
    membership.on_rumours([rumour_of("c", DEAD)], "b", 100.0)
    membership.on_rumours([rumour_of("b", DEAD)], "d", 101.0)
    membership.on_rumours([rumour_of("e")], "d", 102.0)
    assert [m.node for m in membership.members()] == ["b", "d", "e"]


def test_direct_contact_evicts_an_unverified_member_but_a_rumour_does_not():
    membership = view("b", max_peers=2)
    membership.on_rumours([rumour_of("c")], "b", 1.0)
    assert membership.on_rumours([rumour_of("d")], "b", 1.0) == []
    gone, met = receive(membership, "d", 1.0)
    assert (gone.peer, gone.status, gone.reason) == ("c", "dead", "made room")
    assert (met.peer, met.status) == ("d", "alive")
    assert receive(membership, "e", 1.0) == []
    assert membership.live() == ("a", "b", "d")


def test_direct_contact_evicts_a_dead_member_before_an_unverified_one():
    membership = view("", max_peers=2)
    membership.on_rumours([rumour_of("x"), rumour_of("y", DEAD)], "z", 0.0)
    receive(membership, "b")
    assert [one.node for one in membership.members()] == ["b", "x"]


def test_a_banned_member_is_dead_forgotten_and_never_admitted_again():
    membership = view("bc")
    membership.on_rumours([rumour_of("b", SUSPECT)], "c", 0.0)
    assert membership.ban("b", 0.0) == [MemberChanged(0.0, "b", "dead", 1, "denied")]
    assert receive(membership, "b") == membership.on_rumours([rumour_of("b")], "c", 0.0) == []
    requests, changes = watch(membership, 0.0, 6.0, replying="c")
    assert ({request.target for _, request in requests}, changes) == ({"c"}, [])
    assert membership.status_of("b") is None


# --- what is known of a member -------------------------------------------------------------------


def test_a_rumoured_member_is_probed_at_once_and_verified_by_its_first_message():
    membership = view("b")
    assert not membership.has_unreached
    membership.on_rumours([rumour_of("x", incarnation=5000)], "b", 0.0)
    assert [request.target for request in membership.tick(0.0)] == ["x"]
    assert (membership.verified(), membership.has_unreached) == (("a", "b"), True)
    assert membership.last_heard("x") == membership.last_heard("y") == -math.inf
    receive(membership, "x", 0.2, incarnation=5000)
    assert (membership.verified(), membership.has_unreached) == (("a", "b", "x"), False)
    assert membership.last_heard("x") == 0.2


def test_the_version_of_a_view_grows_with_a_new_name_and_with_a_new_status():
    membership = view("b")
    first = membership.table.version
    membership.on_message("b", (), 1, 1, 0, 0.0, "north")
    assert membership.names() == {"b": "north"}
    second = membership.table.version
    membership.on_rumours([rumour_of("b", SUSPECT, refutation=1)], "c", 0.0)
    assert first < second < membership.table.version


@pytest.mark.parametrize("reason", ["restarted", "rumour"])
def test_a_restart_is_a_change_and_brings_a_new_address_and_step_count(reason):
    membership = view("b")
    receive(membership, "b", steps=500)
    news = {"incarnation": 2, "steps": 7, "addresses": ("b:2",)}
    if reason == "rumour":
        changes = membership.on_rumours([rumour_of("b", **news)], "c", 0.0)
    else:
        changes = receive(membership, "b", **news)
    assert changes == [MemberChanged(0.0, "b", "alive", 2, reason)]
    assert (membership.addresses("b"), membership.steps_of("b")) == (("b:2", "b:1"), 7)
    membership.prefer("b", "b:1")
    assert membership.addresses("b") == ("b:1", "b:2")


def test_the_step_count_of_one_incarnation_only_rises():
    membership = view("b")
    for refutation, steps, newest in [(0, 50, 50), (1, 40, 50), (2, 60, 60)]:
        receive(membership, "b", refutation=refutation, steps=steps)
        assert membership.steps_of("b") == newest
    membership.on_rumours([rumour_of("b", refutation=2, steps=55)], "c", 0.0)
    assert membership.steps_of("b") == 60


@pytest.mark.parametrize(
    ("rumour", "version"),
    [
        (rumour_of("b", incarnation=3), (1, 0)),
        (rumour_of("b", SUSPECT, refutation=3), (1, 0)),
        (rumour_of("b", refutation=3), (1, 3)),
    ],
)
def test_a_message_disproves_a_rumoured_restart_or_suspicion_but_no_refutation(rumour, version):
    membership = view("b")
    membership.on_rumours([rumour], "c", 0.0)
    receive(membership, "b")
    assert member(membership, "b").version == version


@pytest.mark.parametrize("was_heard", [False, True])
def test_a_refutation_that_another_forwards_ends_the_suspicion(was_heard):
    membership = view("bc")
    membership.on_rumours([rumour_of("b", SUSPECT)], "c", 0.0)
    if was_heard:
        receive(membership, "b")
    membership.on_rumours([rumour_of("b", refutation=1)], "c", 0.0)
    assert membership.status_of("b") is ALIVE
    assert "b" not in [rumour.node for rumour in membership.rumours_for("b")]


def test_a_late_rumour_does_not_bring_in_a_stranger_that_has_left():
    membership = view("b")
    membership.on_rumours([rumour_of("x", DEAD, refutation=1, addresses=())], "b", 0.0)
    membership.on_rumours([rumour_of("x"), rumour_of("y", addresses=())], "b", 0.0)
    assert (membership.status_of("x"), membership.status_of("y")) == (DEAD, None)
    assert not membership.has_unreached
    receive(membership, "x", incarnation=2)
    assert membership.status_of("x") is ALIVE


def test_a_member_that_was_taken_for_dead_may_turn_out_to_have_left():
    membership = view("bc")
    membership.on_rumours([rumour_of("b", DEAD)], "c", 60.0)
    [change] = membership.on_rumours([rumour_of("b", DEAD, refutation=1, addresses=())], "c", 60.0)
    assert change.reason == "left"


@pytest.mark.parametrize("has_restarted", [False, True])
def test_a_member_that_returns_gets_the_member_list(has_restarted):
    membership = view("bcdefg")
    if not has_restarted:
        membership.on_rumours([rumour_of("b", DEAD)], "c", 60.0)
    receive(membership, "b", 60.0, incarnation=1 + has_restarted)
    assert {rumour.node for rumour in membership.rumours_for("b")} >= set("cdefg")


def test_a_silent_member_that_another_vouches_for_is_only_out_of_reach():
    membership = view("bc")
    membership.is_vouched_for = lambda node: node == "b"
    _, changes = watch(membership, 0.0, 10.0, replying="c")
    assert (changes, membership.live(), membership.has_unreached) == ([], ("a", "c"), True)
    assert membership.rumours_for("c") == ()
    for steps in (70, 60):
        membership.on_rumours([rumour_of("b", steps=steps)], "c", 10.0)
        assert membership.steps_of("b") == 70


# --- the end of a suspicion ----------------------------------------------------------------------

DIRECT = MembershipConfig(indirect_probes=0)


def fail_probe(membership, peer, now, *, is_gone=False):
    membership.on_failure(peer, now)
    assert peer in [request.target for request in membership.tick(now)]
    return membership.on_timeout(peer, now, is_gone=is_gone)


def test_a_suspect_dies_on_time_and_the_others_are_told():
    membership = view("bc", config=DIRECT)
    fail_probe(membership, "b", 0.0)
    _, [death] = watch(membership, 0.0, suspicion_s(3) + 0.2, replying="c")
    assert death.at == pytest.approx(suspicion_s(3))
    assert rumour_of("b", DEAD) in membership.rumours_for("c")


def test_a_suspicion_lasts_longer_in_a_large_swarm():
    config = MembershipConfig(suspicion_max_mult=1)
    membership = view([f"p{number}" for number in range(30)], config=config)
    membership.on_rumours([rumour_of("p0", SUSPECT)], "p1", 0.0)
    assert member(membership, "p0").due == pytest.approx(suspicion_s(31))


def test_a_second_suspicion_gets_its_full_time_whatever_the_first_had():
    membership = view("b")
    fail_probe(membership, "b", 0.0, is_gone=True)
    receive(membership, "b", 0.2)
    fail_probe(membership, "b", 0.5)
    _, [death] = watch(membership, 0.5, 10.0)
    assert death.at == pytest.approx(0.5 + suspicion_s(2), abs=0.11)


def test_a_refused_connection_shortens_a_suspicion_that_others_have_confirmed():
    membership = view(config=DIRECT)
    for accuser in "cde":
        membership.on_rumours([rumour_of("b", SUSPECT)], accuser, 0.0)
    fail_probe(membership, "b", 0.0, is_gone=True)
    assert member(membership, "b").due == pytest.approx(REFUSED_FACTOR * suspicion_s(5))


def test_a_confirmation_after_a_stall_does_not_count_the_stalled_time():
    membership = view()
    membership.on_rumours([rumour_of("b", SUSPECT)], "c", 0.0)
    membership.tick(60.0)
    for accuser in "de":
        membership.on_rumours([rumour_of("b", SUSPECT)], accuser, 60.0)
    assert member(membership, "b").due == pytest.approx(60 + suspicion_s(5), abs=INTERVAL)
    assert membership._detector.health == 1


def test_a_message_after_a_probe_makes_up_for_its_lost_ack():
    membership = view("b")
    membership.on_failure("b", 0.0)
    assert membership.tick(0.0)
    receive(membership, "b", 0.1)
    assert (membership.on_timeout("b", TIMEOUT), membership._detector.health) == ([], 0)
