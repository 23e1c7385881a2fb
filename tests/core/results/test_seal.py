"""What makes a seal hold, and which of two is the result."""

from dataclasses import replace
from itertools import pairwise

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.core.generations import age_of, is_behind
from p2pfl.core.results.seal import Candidate, Receipt, Seal, Site, model_digest, pack, unpack_seal
from p2pfl.errors import WireError
from p2pfl.results.seals.rules.plateau import PATIENCE_STEPS, Plateau
from p2pfl.results.seals.rules.statement import Statement, shifted, unpack_statement
from p2pfl.sim.host import SimSigner

LAYOUT = "0" * 16
ANNA, BEN = "a" * 32, "b" * 32
IS_SIGNED = SimSigner(ANNA, b"secret").is_signed


def seal_of(loss=1.0, nodes=(ANNA, BEN), **changes):
    sites = tuple(Site(node, node[0], 100) for node in nodes)
    candidate = Candidate("s", LAYOUT, 1, 1, 1, 500, bytes(32), sites, (), 2, "", 0.0)
    candidate = replace(candidate, **changes)

    def receipt(node):
        one = Receipt(node, node[0], candidate.digest, bytes(32), 100, 20, loss, (), (), b"", b"")
        return replace(one, proof=SimSigner(node, b"secret").sign(one.signed_bytes()))

    return Seal(candidate, tuple(map(receipt, nodes)))


def test_a_seal_holds_after_it_was_stored_or_sent():
    seal = seal_of(loss=-0.5)
    statement = Statement("a", LAYOUT, has_data=True, result=seal)
    assert unpack_statement(pack(statement)) == statement
    assert unpack_seal(pack(seal)).defect(IS_SIGNED) == ""


def test_nothing_in_a_seal_can_be_changed_or_left_out():
    seal = seal_of()
    anna, ben = seal.receipts
    changed = {
        "lacks the receipt of b": replace(seal, receipts=(anna,)),
        "none of its sites": replace(
            seal, receipts=(anna, ben, *seal_of(nodes=["c" * 32]).receipts)
        ),
        "one twice": replace(seal, receipts=(anna, ben, ben)),
        "signature of b": replace(seal, receipts=(anna, replace(ben, loss=0.1))),
        "signature of a": replace(seal, receipts=(replace(anna, proof=ben.proof), ben)),
        "lacks the receipt of a": replace(seal, candidate=replace(seal.candidate, ending="now")),
    }
    for defect, forged in changed.items():
        assert defect in forged.defect(IS_SIGNED)


@given(st.data())
def test_a_damaged_statement_is_parsed_or_refused(data):
    packed = bytearray(pack(Statement("a", LAYOUT, has_data=True, result=seal_of())))
    packed[data.draw(st.integers(0, len(packed) - 1))] = data.draw(st.integers(0, 255))
    try:
        result = unpack_statement(bytes(packed)).result
    except WireError:
        return
    assert result is None or result.defect(IS_SIGNED) or result == seal_of()


def test_seals_rank_by_run_generation_end_era_company_and_loss():
    rising = [
        seal_of(0.1, nodes=(ANNA,)),
        seal_of(0.9, number=9),
        seal_of(0.8),
        seal_of(2.0, era=2),
        seal_of(3.0, ending="finish"),
        seal_of(4.0, age=age_of(1, 5)),
        seal_of(5.0, run=2),
    ]
    assert all(lower.rank < higher.rank for lower, higher in pairwise(rising))


@pytest.mark.parametrize(("members", "losses"), [(0, (0.1, 0.9)), (2, (None, None))])
def test_without_an_end_or_without_losses_the_newest_wins(members, losses):
    older, newer = (seal_of(loss, number=at, members=members) for at, loss in enumerate(losses))
    assert newer.rank > older.rank


def test_a_models_digest_tells_one_bit_and_another_layout():
    weights = np.zeros(3, np.float32)
    others = model_digest(LAYOUT, -weights), model_digest("1" * 16, weights)
    assert model_digest(LAYOUT, weights) not in others


@pytest.mark.parametrize(("at", "nbytes"), [(2, 8), (0, 7), (2**62, 4)])
def test_a_shift_that_does_not_fit_changes_nothing(at, nbytes):
    assert not shifted(np.zeros(3, np.float32), at, b"\x3f" * nbytes).any()


def test_a_plateau_needs_steps_and_several_seals_without_a_gain():
    plateau = Plateau(0)
    for at in range(10):
        plateau.record(1 - at / 100, at * PATIENCE_STEPS, now=0.0)
        assert not plateau.is_reached
    reached = []
    for at in range(10, 16):
        plateau.record(0.909, at * PATIENCE_STEPS, now=0.0)
        reached.append(plateau.is_reached)
    assert reached == [False] * 4 + [True] * 2


def test_a_later_generation_is_ahead_at_any_age_and_within_one_the_steps_count():
    assert is_behind(age_of(1, 10**9), age_of(2, 1), 0.0)
    assert not is_behind(age_of(2, 1), age_of(1, 10**9), 1.0)
    assert is_behind(age_of(2, 9), age_of(2, 100), 0.1)
    assert not is_behind(age_of(2, 11), age_of(2, 100), 0.1)
