from __future__ import annotations

import pytest

from p2pfl.core.events import Exchanged
from p2pfl.core.wire.messages import Reason
from p2pfl.dashboard.wording import describe_change, describe_exchange, merge


def exchanged(outcome: str, role: str = "initiator", **more: float) -> Exchanged:
    return Exchanged(1.0, "b" * 32, role, outcome, **more)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("event", "sentence"),
    [
        (
            exchanged("flow", weight=0.42, staleness=1.3, distance=2.1),
            "mixed with weight 0.42: 1.3 cycles old, 2.1 away",
        ),
        (
            exchanged("flow", weight=0.5, staleness=1.0, distance=0.01234),
            "mixed with weight 0.5: 1.0 cycle old, 0.0123 away",
        ),
        (exchanged("busy"), "the peer was busy; will retry"),
        (exchanged("busy", "responder"), "this node was busy; the peer will retry"),
        (
            exchanged("rejected: distance", "responder"),
            "refused: the model exceeds this node's distance limit",
        ),
        (
            exchanged("rejected: distance", "responder", distance=5.1, reach=3.0),
            "refused: 5.1 away, the limit is 3",
        ),
        (
            exchanged("rejected: clip", distance=0.52, reach=0.5),
            "refused: the reply exceeded the agreed clipping bound (0.52, at most 0.5)",
        ),
        (exchanged("refused: distance"), "it refused: our model exceeds its distance limit"),
        (exchanged("refused: something new"), "it refused: something new"),
        (exchanged("something new"), "something new"),
    ],
)
def test_an_exchange_is_described_in_one_sentence(event: Exchanged, sentence: str) -> None:
    assert describe_exchange(event) == sentence


@pytest.mark.parametrize("whose", ["refused: ", "rejected: "])
def test_every_reason_is_described_in_one_short_line(whose: str) -> None:
    for reason in Reason:
        message = describe_exchange(exchanged(f"{whose}{reason}"))
        assert "\n" not in message
        assert 10 < len(message) < 90


def test_a_model_that_was_taken_at_either_end_counts_as_accepted() -> None:
    taken, refused = (
        ("flow", "swap", "catch-up", "caught-up"),
        ("busy", "timeout", "rejected: norm"),
    )
    for outcome in (*taken, *refused):
        assert merge(1.0, exchanged(outcome))["is_accepted"] == (outcome in taken)


def test_membership_changes_use_short_ids() -> None:
    assert describe_change("no answer") == "it does not answer"
    assert describe_change(f"suspected by {'b' * 32}") == "bbbbbbbb suspects it"
    assert describe_change(f"dead to {'c' * 32}") == "cccccccc says that it is dead"
    assert describe_change("something new") == "something new"
