"""The claims about one secure sum, each with a control."""

from __future__ import annotations

import math

import numpy as np
import pytest

from p2pfl.errors import ConfigError, SumError
from p2pfl.products.sums.rules.protocol import LIMIT, UNIT, Party, decode, encode, public_key
from p2pfl.products.sums.rules.question import SUMS_MAX, VALUES_MAX, Noised, Roster
from p2pfl.products.sums.rules.session import Session
from tests.products.sums import in_memory

SIZE = 4096
ZEROS = np.zeros(SIZE)


def once(value):
    return (yield value)


def is_uniform(words):
    """Whether the bytes pass a chi-squared test, at five deviations."""
    counts = np.bincount(np.ascontiguousarray(words).view(np.uint8), minlength=256)
    return ((counts - counts.mean()) ** 2 / counts.mean()).sum() < 255 + 5 * math.sqrt(2 * 255)


def without_masks_of(colluders, site, answer):
    """What colluding sites make of an answer together."""
    words = next(iter(colluders.values())).unseal(site, answer)
    for name, party in colluders.items():
        mask = party.mask(site, len(words))
        words = words - mask if site < name else words + mask
    return words


def made(secrets, question=b"q", keys=None):
    roster = Roster({site: site for site in secrets})
    keys = {site: public_key(secret) for site, secret in secrets.items()} | (keys or {})
    return {site: Party(site, roster, question, secrets[site], keys) for site in secrets}


SECRETS = {site: site.encode() * 32 for site in "abcd"}


@pytest.mark.parametrize("sites", [3, 4, 32])
def test_the_total_is_exact_on_the_grid_even_at_the_limit(sites):
    vectors = np.random.default_rng(sites).integers(-(2**40), 2**40, (sites, 5)) * UNIT
    vectors[:, :2] = LIMIT - 1, 1 - LIMIT
    outcome = in_memory.run([once(vector) for vector in vectors])
    assert all((result == vectors.sum(0)).all() for result in outcome.results)


@pytest.mark.parametrize("value", [LIMIT, -LIMIT, 1e308, math.inf, math.nan])
def test_a_value_that_could_wrap_around_is_refused(value):
    with pytest.raises(SumError, match=r"not finite, or beyond 2\^30"):
        encode(np.array([0.0, value]))


@pytest.mark.parametrize("size", [0, VALUES_MAX + 1])
def test_a_vector_has_to_fit_in_a_document(size):
    with pytest.raises(SumError, match="expected 1 to 60,000"):
        encode(np.zeros(size))


def test_two_of_four_who_remove_their_masks_see_only_the_total_of_the_others():
    sites = made(SECRETS)
    colluders = {name: sites[name] for name in "bd"}
    a = without_masks_of(colluders, "a", sites["a"].answer(ZEROS + 1))
    c = without_masks_of(colluders, "c", sites["c"].answer(ZEROS + 2))
    assert is_uniform(a)
    assert is_uniform(c)
    assert (decode((a + c).tobytes()) == 3).all()


def test_all_others_together_see_the_vector_of_a_site():
    sites = made(SECRETS)
    answer = sites.pop("a").answer(ZEROS + 7)
    assert (decode(without_masks_of(sites, "a", answer).tobytes()) == 7).all()


def test_with_one_answer_missing_the_rest_add_up_to_noise():
    sites = made(SECRETS)
    opened = [sites["a"].unseal(site, party.answer(ZEROS)) for site, party in sites.items()]
    assert is_uniform(sum(opened[:-1]))
    assert not is_uniform(sum(opened))


def test_a_site_that_copies_the_key_of_another_cancels_no_masks():
    # a and c share one secret with b, whose masks with them have opposite signs
    sites = made(SECRETS, keys={"c": public_key(SECRETS["a"])})
    assert is_uniform(without_masks_of({"d": sites["d"]}, "b", sites["b"].answer(ZEROS)))


def test_whoever_has_only_the_public_keys_opens_nothing():
    answer = made(SECRETS)["a"].answer(ZEROS)
    keys = {site: public_key(secret) for site, secret in SECRETS.items()}
    host = made(SECRETS | {"b": bytes(32)}, keys=keys)["b"]
    with pytest.raises(SumError, match="the answer of a does not open"):
        host.unseal("a", answer)


def test_old_foreign_reflected_and_damaged_answers_name_their_site():
    sites = made(SECRETS)
    old = {site: party.answer(ZEROS) for site, party in sites.items()}
    total = sites["a"].total(old)
    other_question = made(SECRETS, b"other")["c"]
    other_roster = made({site: SECRETS[site] for site in "abc"})["c"]
    for party in (*sites.values(), other_question, other_roster):
        party.advance(total)
    answers = {site: party.answer(ZEROS) for site, party in sites.items()}
    assert sites["a"].total(answers) == total
    good = answers["c"]
    for wrong in (
        old["c"],
        other_question.answer(ZEROS),
        other_roster.answer(ZEROS),
        answers["a"],
        answers["b"],
        b"",
        good[:-1],
        bytes([good[0] ^ 1]) + good[1:],
        good[:-1] + bytes([good[-1] ^ 1]),
    ):
        with pytest.raises(SumError, match="the answer of c does not open"):
            sites["a"].total(answers | {"c": wrong})
    with pytest.raises(SumError, match="c sent 7 values, expected 4,096"):
        sites["a"].total(answers | {"c": sites["c"].answer(np.zeros(7))})


@pytest.mark.parametrize("is_shown_another", [True, False])
def test_masks_cancel_only_between_sites_that_saw_the_same_totals(is_shown_another):
    sites = made(SECRETS)
    sites["a"].advance(b"one")
    sites["b"].advance(b"another" if is_shown_another else b"one")
    assert is_uniform(sites["a"].mask("b", SIZE) - sites["b"].mask("a", SIZE)) == is_shown_another


def test_each_sum_has_masks_and_noise_of_its_own_though_the_totals_are_equal():
    party = made(SECRETS)["a"]
    seen = set()
    for _ in range(3):
        seen |= {party.mask("b", 4).tobytes(), party.noise_source(ZEROS)(32)}
        party.advance(bytes(8))
    assert len(seen) == 6


def test_two_answers_to_one_sum_share_no_key_stream_and_no_noise():
    party = made(SECRETS)["a"]
    first, second = (np.frombuffer(party.answer(ZEROS + x)[-8 * SIZE :], "u1") for x in (0, 1))
    assert is_uniform(first ^ second)
    assert party.noise_source(ZEROS)(32) == party.noise_source(ZEROS.copy())(32)
    assert party.noise_source(ZEROS)(32) != party.noise_source(ZEROS + 1)(32)


@pytest.mark.parametrize("key", [b"", bytes(31), bytes(32), b"\1" + bytes(31)])
def test_an_invalid_key_names_its_site(key):
    with pytest.raises(SumError, match="c has published an invalid key"):
        made(SECRETS, keys={"c": key})


@pytest.mark.parametrize("colluding", [1, 3])
def test_without_the_shares_of_the_colluders_the_whole_noise_is_left(colluding):
    roster, sites = in_memory.parties(5, colluding)
    noised = Noised(np.zeros(20_000), sensitivity=2.0, sigma=3.0)
    answers = {
        site: Session(party, roster, once(noised), None).answer()
        if at >= colluding
        else party.answer(noised.vector)
        for at, (site, party) in enumerate(sites.items())
    }
    noise = decode(sites["site-00"].total(answers))
    assert noise.std() == pytest.approx(6.0, rel=0.02)
    assert abs(noise.mean()) < 0.15
    assert np.mean(abs(noise) > 12) == pytest.approx(0.0455, abs=0.005)


@pytest.mark.parametrize(
    ("releases", "second"),
    [
        ({(1.0, 3.0): 1}, Noised(ZEROS, 1.0, 3.0)),
        ({(1.0, 3.0): 2}, Noised(ZEROS, 1.0, 2.0)),
        ({(1.0, 3.0): 2}, ZEROS),
    ],
)
def test_a_program_gets_no_sum_that_was_not_charged(releases, second):
    def program():
        yield Noised(ZEROS, 1.0, 3.0)
        yield second

    roster, sites = in_memory.parties(3)
    session = Session(sites["site-00"], roster, program(), releases)
    session.answer()
    session.on_total(bytes(8 * SIZE))
    with pytest.raises(SumError, match="has not paid for"):
        session.answer()


def test_a_program_that_never_ends_is_stopped():
    def program():
        while True:
            yield np.zeros(1)

    roster, sites = in_memory.parties(3)
    session = Session(sites["site-00"], roster, program(), {})
    for _ in range(SUMS_MAX):
        session.on_total(bytes(8))
    with pytest.raises(SumError, match="no result after 1,000 sums"):
        session.answer()


@pytest.mark.parametrize(
    ("sites", "colluding", "text"),
    [(2, 1, "each would read"), (33, 1, "3 to 32"), (4, 0, "1 to 3"), (4, 4, "1 to 3")],
)
def test_a_roster_has_bounds(sites, colluding, text):
    with pytest.raises(ConfigError, match=text):
        Roster({str(at): str(at) for at in range(sites)}, colluding)
