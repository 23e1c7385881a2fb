import hashlib
from collections.abc import Sequence

import networkx as nx
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pfl.core.topology import RULES, Rule, edges, known, parse_rule
from p2pfl.errors import ConfigError

ISLANDS = "edges:a--b,a--c,a--d,b--c,b--d,c--d,d--e,e--f,e--g,e--h,f--g,f--h,g--h"
TEXTS = [
    *RULES,
    "random-1",
    "torus-5",
    "small-world-2",
    "small-world-8",
    "random-regular-2",
    "random-regular-3",
    "random-regular-7",
    ISLANDS,
]


def ids(count: int) -> tuple[str, ...]:
    """Ids as nodes draw them: hex digits without any order."""
    return tuple(sorted(hashlib.sha256(b"%d" % i).hexdigest()[:16] for i in range(count)))


def graph(topology: Rule, members: Sequence[str], names=None) -> dict[str, tuple[str, ...]]:
    return {m: topology.neighbours(m, members, names or {}) for m in members}


def assert_valid(near: dict[str, tuple[str, ...]]) -> None:
    for me, others in near.items():
        assert me not in others
        assert list(others) == sorted(set(others))
        assert all(me in near[other] for other in others)
    assert nx.is_connected(nx.Graph({me: list(others) for me, others in near.items()}))


def links(near: dict[str, tuple[str, ...]]) -> set[tuple[str, str]]:
    return {(a, b) for a, others in near.items() for b in others if a < b}


# --- what holds for every rule -------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("text", TEXTS)
def test_every_rule_is_symmetric_connected_and_loop_free_for_1_to_64_members(text):
    topology = parse_rule(text)
    for n in range(1, 65):
        assert_valid(graph(topology, ids(n)))


@settings(max_examples=60)
@given(
    text=st.sampled_from(TEXTS),
    members=st.sets(st.text("0123456789abcdefgh", min_size=1, max_size=12), min_size=1),
)
def test_every_rule_gives_a_valid_graph_for_any_ids(text, members):
    assert_valid(graph(parse_rule(text), sorted(members)))


@pytest.mark.parametrize("text", TEXTS)
def test_the_text_of_a_rule_gives_the_rule_again(text):
    assert parse_rule(parse_rule(text).text) == parse_rule(text)


@pytest.mark.parametrize("text", TEXTS)
def test_neighbours_of_a_non_member_raise_a_value_error(text):
    with pytest.raises(ValueError, match="'z' is not among the 2 members"):
        parse_rule(text).neighbours("z", ("a", "b"))


@pytest.mark.parametrize(
    ("text", "n", "places"),
    [
        ("ring", 7, [1, 6]),
        ("exponential", 16, [1, 2, 4, 8, 12, 14, 15]),
        ("torus-6", 12, [1, 5, 6]),
        # by hash, so the same on every device and in every process
        ("random-regular", 12, [1, 7, 9, 11]),
        ("small-world", 12, [1, 2, 9, 10, 11]),
    ],
)
def test_the_neighbours_of_the_first_member_are_always_the_same(text, n, places):
    members = ids(n)
    near = parse_rule(text).neighbours(members[0], members)
    assert [members.index(member) for member in near] == places


# --- each rule -----------------------------------------------------------------------------------


def test_full_and_random_name_everybody_and_only_random_bounds_the_draws():
    members = ids(9)
    assert parse_rule("full").neighbours(members[4], members) == members[:4] + members[5:]
    assert parse_rule("random-5").neighbours(members[4], members) == members[:4] + members[5:]
    assert parse_rule("full").draws is None
    assert parse_rule("random-5").draws == 5
    assert parse_rule("random").draws == 3


def test_star_has_the_smallest_id_as_hub_and_the_next_one_after_it_left():
    members = ids(6)
    assert all(parse_rule("star").neighbours(m, members) == members[:1] for m in members[1:])
    assert all(parse_rule("star").neighbours(m, members[1:]) == members[1:2] for m in members[2:])


@pytest.mark.parametrize(("n", "columns"), [(9, 3), (12, 4), (16, 4), (20, 5), (25, 5), (42, 7)])
def test_torus_on_a_full_grid_gives_everybody_its_neighbours_left_right_up_and_down(n, columns):
    members, rows = ids(n), n // columns
    for place, me in enumerate(members):
        row, column = divmod(place, columns)
        expected = {
            ((row + down) % rows) * columns + (column + right) % columns
            for down, right in ((0, 1), (0, -1), (1, 0), (-1, 0))
        }
        assert {members.index(m) for m in parse_rule("torus").neighbours(me, members)} == expected


def test_torus_with_a_short_last_row_gives_nobody_more_than_four():
    for n in range(2, 65):
        assert max(len(near) for near in graph(parse_rule("torus"), ids(n)).values()) <= 4


@pytest.mark.parametrize("degree", [2, 3, 4, 5, 8])
def test_random_regular_gives_about_the_degree_asked_for_and_never_more(degree):
    sizes = [len(near) for near in graph(parse_rule(f"random-regular-{degree}"), ids(200)).values()]
    assert max(sizes) <= degree + degree % 2
    assert degree - 0.3 <= sum(sizes) / len(sizes) <= degree + 0.3


def test_random_regular_changes_one_link_per_circle_when_somebody_leaves():
    members = ids(60)
    before = links(graph(parse_rule("random-regular-6"), members))
    for gone in members[::7]:
        after = links(graph(parse_rule("random-regular-6"), tuple(m for m in members if m != gone)))
        kept = {link for link in before if gone not in link}
        assert kept <= after
        assert len(after - kept) <= 3


def test_small_world_adds_about_one_long_link_each_to_the_lattice():
    members = ids(100)
    near = graph(parse_rule("small-world-4"), members)
    for place, me in enumerate(members):
        assert {members[(place + hop) % 100] for hop in (-2, -1, 1, 2)} <= set(near[me])
    assert 0.6 <= sum(len(others) - 4 for others in near.values()) / 100 <= 1.4


# --- the explicit list ---------------------------------------------------------------------------


def test_an_edge_list_links_exactly_what_it_says():
    near = graph(parse_rule("edges:a--b,c--b,d--c"), ("a", "b", "c", "d"))
    assert near == {"a": ("b",), "b": ("a", "c"), "c": ("b", "d"), "d": ("c",)}


def test_an_edge_list_accepts_names_and_namesakes_share_links():
    names = {"01": "lab", "02": "desk", "03": "couch", "04": "desk"}
    near = graph(parse_rule("edges:lab--desk,desk--couch"), ("01", "02", "03", "04"), names)
    assert near["02"] == ("01", "03", "04")
    assert near["04"] == ("01", "02", "03")
    assert near["01"] == near["03"] == ("02", "04")
    assert_valid(near)


def test_an_id_takes_precedence_over_a_name():
    near = parse_rule("edges:a--b").neighbours("a", ("a", "b", "c"), {"c": "a"})
    assert near[0] == "b"


def test_members_around_a_hole_in_an_edge_list_close_it_as_a_ring():
    hub = edges([("hub", leaf) for leaf in "abcde"])
    assert graph(hub, tuple("abcde")) == graph(parse_rule("ring"), tuple("abcde"))
    without_bridge = graph(parse_rule(ISLANDS), tuple("abcfgh"))
    assert without_bridge["c"] == ("a", "b", "f")
    assert without_bridge["a"] == ("b", "c", "h")


@given(st.sets(st.sampled_from("abcdefgh"), min_size=1), st.sets(st.sampled_from("stuvw")))
def test_an_edge_list_stays_valid_with_absent_and_unlisted_members(listed, unlisted):
    assert_valid(graph(parse_rule(ISLANDS), tuple(sorted(listed | unlisted))))


# --- mistakes ------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("rnig", "'rnig': no such rule; did you mean 'ring'"),
        ("", "known: exponential"),
        ("random-x", "did you mean 'random'"),
        ("ring-3", "'ring' takes no parameter, 3 was given"),
        ("random-0", "draws is 0, must be from 1 to 1024"),
        ("random-regular-1", "degree is 1, must be from 2 to 64"),
        ("random-regular-999999999", "must be from 2 to 64"),
        ("small-world-3", "nearest is 3, must be even"),
        ("torus-1", "columns is 1, must be from 2"),
        ("random-regular-²", "no such rule"),
        ("edges:", "'' is not a link, expected A--B"),
        ("edges:a-b", "'a-b' is not a link"),
        ("edges:a--", "is not a link, expected two ids or names"),
        ("edges:a--b--c", "is not a link, expected two ids or names"),
        ("edges:a--a", "'a' is linked to itself"),
        ("edges:a--b,b--a", "the link b--a is listed twice"),
        ("edges:a--b,c--d", "'c' cannot be reached from 'a'"),
    ],
)
def test_an_invalid_rule_is_refused_with_the_value_and_the_bound(text, message):
    with pytest.raises(ConfigError) as caught:
        parse_rule(text)
    assert message in str(caught.value)


def test_an_empty_edge_list_is_refused():
    with pytest.raises(ConfigError, match="at least one link is needed"):
        edges([])


def test_the_list_of_known_rules_names_all_of_them():
    assert len(known()) == len(RULES) + 1
    assert all(any(text.startswith(name) for text in known()) for name in RULES)


def test_names_in_links_are_unicode_normalised():
    assert parse_rule("edges:ku\u0308che--b") == parse_rule("edges:k\u00fcche--b")
