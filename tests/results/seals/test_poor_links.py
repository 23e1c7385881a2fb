"""On a link that loses packets or is slow, a run ends, and both sites say how far it is."""

import asyncio
import re
from dataclasses import replace
from functools import partial

import numpy as np
import pytest

from p2pfl.config import NodeConfig
from p2pfl.core.wire.messages import CopyModel
from p2pfl.learning.numpy_learner import MLP
from p2pfl.learning.task import build_learner, find_task
from p2pfl.sim.network import Network
from p2pfl.sim.world import World
from tests.results.seals.runs import run_of, until_ended
from tests.sim.sites import Events, until

pytestmark = pytest.mark.slow

HIDDEN = 2000
"""Gives a model of 600 kB."""


class Pair:
    """Two sites that have mixed, and what they say while their run ends."""

    def __init__(self, **stop):
        task = replace(find_task("digits-numpy"), model=lambda: MLP(64, HIDDEN, 10))
        train = {"cycle_min_s": 1.0, "steps_max": 1}
        gossip = {"codec": "float32"}  # after low rank, the estimates would be copied too
        config = {"stop": {"members": 2} | stop, "train": train, "gossip": gossip}
        self.world = World(
            seed=0,
            names=["east", "west"],
            config=NodeConfig.model_validate(config),
            learner=lambda place, starts: build_learner(task, swarm="it", seed=place),
            step_s=[0.1, 0.1],
            recorder=Events(),
        )
        self.hosts = self.world.hosts
        self.texts = {}

    async def meet(self):
        """Return the site that will propose the last model, and the other."""
        for host in self.hosts:
            self.world.start(host)
        await until(lambda: all(host.node and host.node.state.mixes > 2 for host in self.hosts))
        return sorted(self.hosts, key=lambda host: host.node.id)

    async def end(self, within_s):
        await self.hosts[0].node.sealer.finish()

        def has_ended():
            for host in filter(lambda host: host.node, self.hosts):
                self.texts.setdefault(host.name, {})[run_of(host)["text"]] = None
            return not any(host.node for host in self.hosts)

        await until(has_ended, within_s)
        return await until_ended(*self.hosts)

    def percents(self, host, words):
        found = (re.search(rf"{words}, (\d+)% of 600 kB", text) for text in self.texts[host.name])
        return [int(one[1]) for one in found if one]


def change_copies(monkeypatch, change):
    """Hand each message of a copy to `change(send, source, nbytes, digest)`."""
    transmit = Network._transmit

    def changed(network, source, target, nbytes, deliver, call, *more):
        send = partial(transmit, network, source, target, nbytes, deliver, call, *more)
        if nbytes and isinstance(call.packet.body, CopyModel):
            change(send, source, nbytes, call.packet.body.model)
        else:
            send()

    monkeypatch.setattr(Network, "_transmit", changed)


@pytest.mark.parametrize("is_offered", [False, True], ids=["fetched", "offered"])
def test_a_run_ends_though_large_parts_hardly_ever_arrive(is_offered, monkeypatch):
    pair, rng, models = Pair(), np.random.default_rng(0), set()

    def stall(send, source, nbytes, model):
        """A part stands still for good, the likelier the longer it is, as in TCP under loss."""
        models.add(model)
        if rng.random() < 0.7 ** (nbytes / 16_384):
            send()

    change_copies(monkeypatch, stall)

    async def script():
        holder, other = await pair.meet()
        if is_offered:
            holder.process.transport.site = "behind a NAT"
            await until(lambda: holder.node.id in other.node.peers.reachability.cannot_be_called())
        assert (await pair.end(within_s=120)).is_complete
        return holder, other

    holder, other = pair.world.play(script)
    assert len(models) == 1
    for host, words in (
        (holder, f"copying the model to {other.name}"),
        (other, "fetching the model"),
    ):
        percents = pair.percents(host, words)
        assert len(set(percents)) > 3
        assert percents == sorted(percents)
        assert not any(f"waiting for {host.name}" in text for text in pair.texts[host.name])
    caller = holder if is_offered else other
    assert any("loses packets" in text for text in pair.texts[caller.name])


@pytest.mark.extended
def test_a_copy_that_outlasts_the_wait_for_a_silent_site_still_completes_the_run(monkeypatch):
    pair, sizes = Pair(wait_minutes=0.5), []

    def crawl(send, source, nbytes, model):
        sizes.append(nbytes)
        source.up_bytes_per_s = 1500
        send()
        source.up_bytes_per_s = None

    change_copies(monkeypatch, crawl)

    async def script():
        _, other = await pair.meet()
        began = asyncio.get_running_loop().time()
        assert (await pair.end(within_s=450)).is_complete
        assert asyncio.get_running_loop().time() - began > 300
        return other

    other = pair.world.play(script)
    assert sum(sizes) < 1.1 * 600_000
    assert pair.percents(other, "fetching the model") == [0, 40, 65, 75, 80, 85, 90, 95]
    assert not any("loses packets" in text for text in pair.texts[other.name])
