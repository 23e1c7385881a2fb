"""Warnings that explain why a node is alone, in virtual time."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from p2pfl.core.parameters import Entry, Layout
from p2pfl.core.wire import layout_diff
from p2pfl.core.wire.introduction import NO_MODEL
from p2pfl.core.wire.messages import Exchange, Packet, Reason
from p2pfl.errors import PeerForeign, PeerGone, PeerUnreachable, PeerUntimely
from p2pfl.learning.numpy_learner import MLP
from p2pfl.node.peers.incompatible import AloneWarning, IncompatiblePeer
from p2pfl.ports import Checkpoint, PeerAnnouncement
from tests.node.swarm import (
    TARGET,
    ManualDiscovery,
    Quadratic,
    Swarm,
    TransportProxy,
    targets,
    virtual,
)

AT = ("10.0.0.9:4000",)


class DropsModels(TransportProxy):
    """A transport on which large packets are lost."""

    async def request(self, address: str, packet: Packet, *more: Any) -> Packet:
        if isinstance(packet.body, Exchange):
            await asyncio.sleep(3600)
        return await self.inner.request(address, packet, *more)


def alone_warnings(
    caplog: pytest.LogCaptureFixture,
    *seen: PeerAnnouncement,
    seconds: float,
) -> list[str]:
    """What a lone node warns of within some seconds."""
    swarm = Swarm()
    swarm.network.is_keyed = False

    async def script() -> None:
        swarm.start("a1", Quadratic(TARGET), swarm="kitchen2", discovery=ManualDiscovery(*seen))
        await asyncio.sleep(seconds)

    swarm.play(script)
    return [line.message for line in caplog.records if line.message.startswith("no other node")]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("seen", "expected"),
    [
        (PeerAnnouncement(AT, "b2" * 16, "kitchen2"), "p2pfl doctor --swarm kitchen2`"),
        (PeerAnnouncement(AT, "b2" * 16, "Kitchen2"), "other swarms here: 'Kitchen2'; "),
        (PeerAnnouncement(AT, "b2" * 16, "kitchen2", None, "99"), "version 99, newer than"),
        (PeerAnnouncement(AT, "b2" * 16, "kitchen2", None, "1"), "version 1, older than"),
        (PeerAnnouncement(AT, "b2" * 16, "key-0a", is_keyed=True), "a key, and this node has none"),
    ],
)
def test_a_lone_node_warns_once_after_twenty_seconds(
    caplog: pytest.LogCaptureFixture, seen: PeerAnnouncement, expected: str
) -> None:
    assert alone_warnings(caplog, seen, seconds=19) == []
    (line,) = alone_warnings(caplog, seen, seconds=200)
    assert expected in line


def test_another_model_is_logged_at_once_with_what_to_do_and_not_again(
    caplog: pytest.LogCaptureFixture,
) -> None:
    assert (
        alone_warnings(caplog, PeerAnnouncement(AT, "b2" * 16, "kitchen2", "ffff"), seconds=100)
        == []
    )
    (line,) = [line.message for line in caplog.records if "other model" in line.message]
    assert line.endswith("start both with the same TASK")


def test_a_member_that_had_no_model_yet_and_misses_a_probe_is_not_called_another_model(caplog):
    # it does miss one when it restarts in order to take our model
    waiting = PeerAnnouncement(AT, "b2" * 16, "kitchen2", NO_MODEL)
    alone_warnings(caplog, waiting, seconds=100)
    assert "other model" not in caplog.text


@virtual
async def test_a_site_that_lacks_a_class_is_told_the_fix_and_the_peers_name(swarm, caplog):
    for name, classes in (("a1", "cat, dog"), ("b2", "bird, cat, dog")):
        layout = Layout((Entry("w", TARGET.shape),), {"classes": classes})
        swarm.start(name, type("Site", (Quadratic,), {"layout": layout})(TARGET))
    await asyncio.sleep(60)
    (warning,) = swarm.nodes["a1"].responder.status()["warnings"]
    assert "'b2' at " in warning
    assert warning.endswith('classes = ["bird", "cat", "dog"]')
    assert caplog.text.count('classes = ["bird", "cat", "dog"]') == 2
    assert "same TASK" not in caplog.text


@pytest.mark.parametrize(
    ("hidden", "outputs", "facts", "is_named"),
    [(4, 3, {}, True), (8, 2, {}, False), (4, 3, {"table-spec": "other"}, False)],
)
def test_classes_are_named_as_the_fix_only_if_the_last_layer_differs(
    hidden, outputs, facts, is_named
):
    ours = Layout(MLP(6, hidden, outputs).layout.entries, facts)
    fix = layout_diff.fix(ours, layout_diff.describe(MLP(6, 4, 2).layout))
    assert ("classes = [...]" in fix) is is_named


def test_a_node_that_sees_nobody_or_has_peers_does_not_warn(
    caplog: pytest.LogCaptureFixture,
) -> None:
    assert alone_warnings(caplog, seconds=100) == []
    alone, others = AloneWarning(), {"10.0.0.9:1": IncompatiblePeer(Reason.SWARM, "", "garage")}
    for now in range(100):
        assert not alone.update(others, "r", now, is_alone=now % 19 > 0)


def test_a_new_reason_is_logged_and_similar_swarm_names_come_first() -> None:
    alone, swarms = AloneWarning(), ("garage", "office", "Kitchen2", "attic")
    others = {
        f"10.0.0.{at}:1": IncompatiblePeer(Reason.SWARM, "", swarm)
        for at, swarm in enumerate(swarms)
    }

    def reported(now: float) -> str | None:
        is_new = alone.update(others, "kitchen2", now, is_alone=True)
        return alone.why if is_new else None

    assert reported(0) is None
    assert "other swarms here: 'Kitchen2', " in (reported(20) or "")
    others["10.0.0.9:1"] = IncompatiblePeer(Reason.CLOCK, "its certificate is expired")
    assert reported(39) is None
    assert "timedatectl" in (reported(40) or "")
    assert reported(1000) is None


@pytest.mark.parametrize(
    ("theirs", "order"),
    [("kitchen", ("--swarm", "p2pfl pair")), ("garage", ("p2pfl pair", "--swarm"))],
)
def test_all_reasons_are_given_and_a_mistyped_swarm_name_comes_first(theirs, order) -> None:
    alone = AloneWarning()
    others = {
        "10.0.0.8:1": IncompatiblePeer(Reason.KEY, "its swarm has a key"),
        "10.0.0.9:1": IncompatiblePeer(Reason.SWARM, "", theirs),
    }
    for now in (0, 20):
        alone.update(others, "kitchn", now, is_alone=True)
    assert alone.why.index(order[0]) < alone.why.index(order[1])


def test_the_reason_stands_in_the_status_while_it_lasts_and_is_reported_once() -> None:
    alone, others = AloneWarning(), {"10.0.0.9:1": IncompatiblePeer(Reason.SWARM, "", "garage")}
    reported = [
        (alone.update(others, "r", now, is_alone=now not in (50, 51)), alone.why)
        for now in range(100)
    ]
    assert [at for at, (is_new, _) in enumerate(reported) if is_new] == [20]
    assert [at for at, (_, why) in enumerate(reported) if why] == [*range(20, 50), *range(72, 100)]


@pytest.mark.parametrize(
    ("kind", "expected"),
    [
        (PeerForeign, "run `p2pfl pair` at one"),
        (PeerUntimely, "`timedatectl set-ntp true`"),
        (PeerUnreachable, "`p2pfl doctor --swarm "),
    ],
)
@virtual
async def test_a_handshake_failure_is_given_as_the_reason(
    swarm: Swarm, caplog: pytest.LogCaptureFixture, kind: type[PeerUnreachable], expected: str
) -> None:
    """The reason comes from the type of the transport's error, not from its text."""

    class Failing(TransportProxy):
        async def request(self, *_: object) -> Packet:
            raise kind("cannot connect")

    discovery = ManualDiscovery(PeerAnnouncement(AT, "b2" * 16))
    swarm.start("a1", Quadratic(TARGET), discovery=discovery, around=Failing)
    await asyncio.sleep(30)
    assert expected in caplog.text


@pytest.mark.extended
@virtual
async def test_models_that_never_get_through_are_reported(
    swarm: Swarm, caplog: pytest.LogCaptureFixture
) -> None:
    b = targets(2)
    for name, model in zip(("a1", "b2"), b, strict=True):
        swarm.start(name, Quadratic(model), around=DropsModels)
    await asyncio.sleep(60)
    (why,) = swarm.nodes["a1"].responder.status()["warnings"]
    assert "it answers, but models do not get through; `p2pfl doctor" in why
    assert why in caplog.text


@pytest.mark.slow
@virtual
async def test_a_peer_that_has_left_is_said_to_have_shut_down(
    swarm: Swarm, caplog: pytest.LogCaptureFixture
) -> None:
    peer = swarm.start("b2", Quadratic(TARGET), discovery=ManualDiscovery())
    seen = PeerAnnouncement((peer.transport.address,))
    forgetful = {"forget_dead_after_s": 60}
    swarm.start("a1", Quadratic(TARGET), discovery=ManualDiscovery(seen), membership=forgetful)
    await asyncio.sleep(5)
    await swarm.stop("b2")
    await asyncio.sleep(180)
    assert swarm.nodes["a1"].responder.status()["warnings"] == []
    assert [line.message for line in caplog.records if line.levelname == "WARNING"] == [
        "peer 10.0.0.1:1 does not answer: it has shut down; still trying"
    ]


@pytest.mark.slow
@virtual
async def test_no_firewall_is_suspected_where_an_earlier_peer_no_longer_runs(
    swarm: Swarm, caplog: pytest.LogCaptureFixture
) -> None:
    class Refusing(TransportProxy):
        async def request(self, *_: object) -> Packet:
            raise PeerGone("nothing runs there")

    saved = Checkpoint(TARGET.copy(), None, None, 10, 10, 1, {"b2" * 16: AT[0]})
    discovery = ManualDiscovery(PeerAnnouncement(AT))
    swarm.start("a1", Quadratic(TARGET), saved=saved, discovery=discovery, around=Refusing)
    await asyncio.sleep(30)
    assert "its program has probably ended" in caplog.text
    assert "firewall" not in caplog.text
