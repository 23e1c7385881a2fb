"""A topology holds though nodes have no room for all members, or discover few of them."""

import asyncio

import networkx as nx
import numpy as np
import pytest

from p2pfl import Scenario
from p2pfl.core.wire.messages import Revocation
from p2pfl.node.exchange import overlay
from tests.node.swarm import virtual

pytestmark = pytest.mark.slow

NODES = 16
RING = nx.cycle_graph(NODES)
TORUS = nx.convert_node_labels_to_integers(nx.grid_2d_graph(4, 4, periodic=True))
TREE = nx.full_rary_tree(2, NODES)


def run(topology, seconds=16, max_peers=3, sees=2, node=None, sites=(), **tables):
    return Scenario(
        nodes=NODES,
        topology=topology,
        node={"limits": {"max_peers": max_peers}, **(node or {})},
        network={"sees": sees, "sites": sites},
        lean=True,
        task={"name": "averaging", "size": 4},
        compute={"step_s": 1},
        duration={"seconds": seconds},
        measure={"samples": 4},
        **tables,
    ).run()


def links(graph):
    return set(map(frozenset, graph.edges))


def used(result, *times):
    return links(nx.convert_node_labels_to_integers(result.graph(*times)))


@pytest.mark.extended
@pytest.mark.parametrize(
    ("topology", "graph"),
    [("ring", RING), ("torus", TORUS), ("star", nx.star_graph(NODES - 1)), (TREE, TREE)],
)
def test_models_travel_over_the_graph_and_tables_stay_bounded(topology, graph):
    result = run(topology)
    assert used(result, 6) == links(graph)
    assert all(result.trace.peers[-1, at] <= 3 + degree for at, degree in graph.degree)


@pytest.mark.extended
def test_neighbours_are_found_though_discovery_shows_one_peer():
    assert used(run("torus", max_peers=1024, sees=1), 4) == links(TORUS)


@pytest.mark.extended
def test_a_ring_closes_around_the_dead_and_takes_them_back():
    events = [{"at": 6, "kill": "n5-n7"}, {"at": 30, "start": "all"}]
    result = run("ring", 42, churn={"events": events})
    assert used(result, 25, 30) == links(nx.cycle_graph([*range(4), *range(7, NODES)]))
    assert used(result, 36) == links(RING)
    assert "off the graph" in result.trace.notes[0]


@pytest.mark.extended
def test_a_torus_is_whole_again_after_a_partition():
    result = run("torus", 60, faults={"events": [{"at": 6, "until": 30, "partition": ["n1-n8"]}]})
    assert used(result, 50) == links(TORUS)


@pytest.mark.extended
def test_nodes_follow_a_change_of_topology():
    events = [{"at": 6, "topology": TREE}, {"at": 14, "topology": "random-2"}]
    result = run("ring", 18, faults={"events": events})
    assert used(result, 7, 14) == links(TREE)
    assert used(result, 15) - links(TREE) - links(RING)


@pytest.mark.extended
def test_behind_nats_each_site_stays_linked_to_the_node_that_all_can_reach():
    result = run("ring", 24, max_peers=1024, sees=None, sites=[["n2-n9"], ["n10-n16"]])
    rings = nx.cycle_graph(range(9)), nx.cycle_graph([0, *range(9, NODES)])
    assert used(result, 12) == links(nx.compose(*rings))


@pytest.mark.extended
def test_a_neighbour_out_of_reach_is_not_listed_as_dead_while_others_vouch_for_it(monkeypatch):
    vouched, add_knowledge = [], overlay.Overlay._add_own_knowledge

    def noted(self, directory):
        before = set(directory.entries())
        add_knowledge(self, directory)
        deaths = [one.node for one in set(directory.entries()) - before if one.is_dead]
        vouched.extend(filter(self.rpc.members.is_vouched_for, deaths))

    monkeypatch.setattr(overlay.Overlay, "_add_own_knowledge", noted)
    result = run("ring", 24, max_peers=8, sees=None, sites=[[f"n{at}"] for at in range(5, 17)])
    assert nx.is_connected(result.graph(12))
    assert vouched == []


def test_robust_mode_says_that_it_may_not_keep_a_rule():
    result = run("torus", 8, node={"fault_model": "byzantine"})
    assert any("raise limits.max_peers from 3" in text for text in result.trace.warnings)


def test_a_swarm_beyond_the_directory_is_warned(monkeypatch):
    directory = overlay.Directory
    monkeypatch.setattr(overlay, "Directory", lambda *given: directory(*given, limit=8))
    assert any("the topology is not kept" in text for text in run("ring", 6).trace.warnings)


@pytest.mark.extended
def test_nodes_with_room_mix_at_once_and_drop_the_directory_when_all_have_met(monkeypatch):
    times, begin = [], overlay.Overlay._begin_sync

    def noted(self, directory):
        times.append(self.rpc.clock())
        begin(self, directory)

    monkeypatch.setattr(overlay.Overlay, "_begin_sync", noted)
    result = run("ring", 24, max_peers=1024, sees=4)
    assert nx.number_of_isolates(result.graph(until=2)) == 0
    assert max(times) < 18


@pytest.mark.extended
@virtual
async def test_the_directory_forgets_the_dead_and_the_denied(swarm):
    def start(number):
        swarm.start_averaging(
            f"{number:x}",
            np.zeros(4, np.float32),
            step_s=1,
            topology="ring",
            limits={"max_peers": 2},
            membership={"forget_dead_after_s": 20},
        )

    for number in range(1, 13):
        start(number)
        await asyncio.sleep(4)
        if number > 7:
            swarm.nodes[f"{number - 7:x}"].skip_shutdown()
            await swarm.stop(f"{number - 7:x}")
    denied, *staying = list(swarm.nodes.values())[5:]
    for node in staying:
        node.trust.deny(Revocation(denied.rpc.me, 0, b""))
    await asyncio.sleep(70)
    ids = [node.rpc.me for node in staying]
    for at, node in enumerate(staying):
        (rider,) = (one for one in node.rpc.riders if isinstance(one, overlay.Overlay))
        assert sorted(entry.node for entry in rider._directory.entries()) == ids
        assert node.members.kept == {ids[at - 1], ids[(at + 1) % len(ids)]}
        assert {*node.initiator.partners.neighbours()} == node.members.kept


@pytest.mark.extended
def test_nodes_that_meet_everybody_keep_no_directory(monkeypatch):
    monkeypatch.delattr(overlay, "Directory")
    result = run("ring", 4, max_peers=NODES - 1, sees=None)
    assert used(result) == links(RING)
    assert result.trace.notes == ()
