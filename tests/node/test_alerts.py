"""Every member shows whose certificate is about to expire."""

import asyncio

import pytest

from p2pfl.cli.inspect import format_status
from p2pfl.core.wire.messages import Revocation
from p2pfl.lan.credentials.certificates import WARN_S
from p2pfl.node.peers.trust import Validity
from tests.node.swarm import TARGET, Quadratic, virtual

NOW, DAY_S = 1_800_000_000, 86_400


@virtual
async def test_a_certificate_shows_from_three_days_before_its_end_until_it_is_renewed(swarm):
    desk, box = swarm.start_all(2, Quadratic(TARGET))

    async def shown(left_s, passed_s=0):
        box.trust.certificate = Validity(NOW + left_s, NOW, WARN_S)
        desk.trust.certificate = Validity(NOW + 99 * DAY_S, NOW + passed_s, WARN_S)
        await asyncio.sleep(4)
        return format_status(desk.responder.status())

    assert "certificate" not in await shown(4 * DAY_S)
    text = await shown(DAY_S)
    assert "certificate expires 2027-01-16 08:00 UTC" in text and "`p2pfl cert issue`" in text
    assert list(box.responder.status()["alerts"]) == [box.id]
    assert "certificate" not in await shown(30 * DAY_S)
    await swarm.stop("b2")
    assert "left, certificate expired" in await shown(30 * DAY_S, passed_s=31 * DAY_S)
    desk.trust.deny(Revocation(box.id, 0, b""))
    assert "certificate" not in await shown(30 * DAY_S, passed_s=31 * DAY_S)


@pytest.mark.parametrize("told", ["soon", -(2**62), 2**62, [5, None, "x y"]])
@virtual
async def test_values_that_make_no_sense_are_ignored(swarm, told):
    desk, box = swarm.start_all(2, Quadratic(TARGET))
    desk.trust.certificate = Validity(NOW + 99 * DAY_S, NOW, WARN_S)
    usual = box.status.read_fields
    box.status.read_fields = lambda: usual() | {"certificate_until": told, "refused_copies": told}
    await asyncio.sleep(4)
    assert desk.status.gossip.values_of(box.id)["certificate_until"] == told
    assert desk.responder.status()["alerts"] == {}
