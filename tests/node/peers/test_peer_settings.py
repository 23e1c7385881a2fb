"""Nodes whose models have other settings stay apart, and say why."""

import asyncio

import numpy as np
import pytest

from p2pfl.core.parameters.settings import Kind, Setting, Settings
from p2pfl.core.wire.messages import Model, Pull, Refused
from p2pfl.errors import WireError
from tests.node.sites import GOAL, start_host, start_site
from tests.node.swarm import Quadratic, targets, virtual


def scale(text):
    return Settings((Setting(Kind.OPTION, "scale", text),))


def start(swarm, *settings):
    nodes = swarm.start_all_averaging(targets(len(settings)))
    for node, own in zip(nodes, settings, strict=True):
        node.trainer.learner.settings = own
    return nodes


@virtual
async def test_only_nodes_with_equal_settings_mix(swarm, caplog):
    first, second, odd = start(swarm, scale("1"), scale("1"), scale("8"))
    await asyncio.sleep(20)
    np.testing.assert_allclose(first.state.x, second.state.x, atol=1e-4)
    assert first.state.mixes > 0
    assert odd.state.mixes == 0
    assert "does not mix with us: other scale: yours '8', theirs '1'" in caplog.text
    assert caplog.text.count("other scale") == 4
    assert "yours '1', theirs '8'" in first.responder.status()["warnings"][0]


@virtual
async def test_a_model_with_other_settings_cannot_be_pulled(swarm):
    ours, same, odd = start(swarm, scale("1"), scale("1"), scale("8"))
    await asyncio.sleep(3)
    assert isinstance((await same.rpc.call(ours.id, Pull("float32"))).body, Model)
    assert isinstance((await odd.rpc.call(ours.id, Pull("float32"))).body, Refused)


@virtual
async def test_a_node_without_settings_mixes_with_any(swarm):
    _, plain = start(swarm, scale("1"), Settings())
    await asyncio.sleep(5)
    assert plain.state.mixes > 0


@virtual
async def test_nodes_mix_as_soon_as_a_differing_tensor_turns_out_to_change(swarm, caplog):
    draws = (Settings((Setting(Kind.DRAW, "queue", sketch=(value,)),)) for value in (0.5, -0.5))
    first, second = start(swarm, *draws)
    await asyncio.sleep(5)
    assert second.state.mixes == 0
    for node in (first, second):
        node.trainer.learner.settings = Settings(is_trained=True)
    await asyncio.sleep(5)
    assert second.state.mixes > 0
    assert "queue" not in caplog.text


def site_with(swarm, name, settings, **options):
    learner = Quadratic(GOAL, 0.02)
    learner.settings = settings
    return start_site(swarm, name, learner, **options)


@virtual
async def test_a_site_behind_a_nat_learns_why_and_with_whom_it_does_not_mix(swarm):
    (host,) = swarm.start_all_averaging([GOAL])
    host.trainer.learner.settings = scale("1")
    site = site_with(swarm, "b2", scale("8"))
    await asyncio.sleep(20)
    assert site.state.mixes == 0
    (warning,) = site.responder.status()["warnings"]
    assert warning.startswith(f"'{host.config.name}' at ")
    assert "yours '8', theirs '1'" in warning


@pytest.mark.slow
@virtual
async def test_other_settings_do_not_mix_through_a_member_without_data(swarm, caplog):
    host = start_host(swarm)
    first = site_with(swarm, "a1", scale("1"))
    await asyncio.sleep(5)
    odd, same = site_with(swarm, "b2", scale("8")), site_with(swarm, "c3", scale("1"))
    await asyncio.sleep(20)
    assert (first.state.mixes > 0, same.state.mixes > 0, odd.state.mixes) == (True, True, 0)
    assert "yours '8', theirs '1'" in odd.responder.status()["warnings"][0]
    await swarm.stop("a1")
    await swarm.stop("c3")
    await asyncio.sleep(20)
    assert host.rpc.settings.differs(odd.id) is False
    assert odd.state.mixes > 0
    assert "takes over a model of earlier members: other scale" in caplog.text


@pytest.mark.parametrize("data", [b"", b"[]", b'{"items":[[1]]}', b"[" * 9999, b"\xff"])
def test_settings_that_cannot_be_read_are_the_peers_fault(data):
    with pytest.raises(WireError):
        Settings.decode(data)
