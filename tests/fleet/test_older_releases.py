from p2pfl.core.results.provenance import UNKNOWN
from p2pfl.fleet.older_releases import OldPeers


def test_releases_before_0_4_cannot_use_up_the_counter():
    peers = OldPeers(UNKNOWN.with_node_state(old_peers=("ab",)), limit=8)
    generations = [0]
    for _ in range(7):
        generations.append(peers.above(generations[-1]))
    assert generations == [0, 1, 16, 256, 4096, 65536, 65537, 65538]
