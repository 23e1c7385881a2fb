"""What mixing rules and the estimate of the mean learn of a node's neighbours."""

from types import SimpleNamespace

import pytest

from p2pfl.core.exchange.masses import Masses
from p2pfl.gossip.exchange.neighbourhood import Neighbourhood, pack_degree


def neighbourhood(own=30, theirs=70, neighbours="abc", tells_samples=True, masses=None):
    return Neighbourhood(
        learner=SimpleNamespace(samples=own, has_data=own > 0, awaits_data=False),
        peers=SimpleNamespace(
            claim_of={"a": SimpleNamespace(samples=theirs, has_data=theirs > 0)}.get
        ),
        neighbours=lambda: tuple(neighbours),
        tells_samples=tells_samples,
        masses=SimpleNamespace(now=masses or Masses()),
        limit=2,
    )


def test_a_count_that_peers_may_not_learn_enters_no_weight():
    assert neighbourhood().samples("a") == (30, 70)
    assert neighbourhood(tells_samples=False).samples("a") == (0, 70)


def test_a_peer_has_the_degree_that_it_told_lately_and_else_ours():
    around = neighbourhood()
    told = pack_degree(9), pack_degree(300), pack_degree(0), {"degree": b"\1"}, {}
    for sender, extensions in zip("abcde", told, strict=True):
        around.on_request(SimpleNamespace(sender=sender, extensions=extensions))
    assert [around.degrees(peer) for peer in "abcde"] == [(3, 3), (3, 300), *[(3, 3)] * 3]
    assert neighbourhood(neighbours="").degrees("a") == (1, 1)


@pytest.mark.parametrize(("own", "theirs", "share"), [(1, 1, 0.75), (0, 1, 1), (1, 0, 1)])
def test_a_peer_stands_for_all_others_and_beside_a_host_for_the_whole_mean(own, theirs, share):
    assert neighbourhood(own, theirs).share_of_others("a", 4) == share


def test_neighbours_count_in_the_mean_by_their_mass():
    around = neighbourhood(masses=Masses(4, {"a": 1, "b": 2, "c": 3}, usual=2))
    assert around.share_of_others("a", 4) == pytest.approx(0.6)
    assert [around.importance(peer) for peer in "abc"] == pytest.approx([0.5, 1, 1.5])
