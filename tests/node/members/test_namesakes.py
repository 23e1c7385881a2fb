"""A newcomer takes the place of an absent namesake only if nothing speaks against that."""

import pytest

from p2pfl.node.members.namesakes import replaced_members

OLD = bytes([0, 5, 9])


def replaced(absent="a", present="n", together=(), new=OLD, old=OLD):
    """All have the same name; `together` lists the pairs that were members at the same time."""
    return replaced_members(
        dict.fromkeys(absent, "pi"),
        dict.fromkeys(present, "pi") | {"z": "laptop"},
        were_together=lambda *pair: "".join(sorted(pair)) in together,
        levels_of=lambda node: new if node in present else old,
    )


@pytest.mark.parametrize(
    "facts", [{}, {"new": bytes([1, 4, 10])}, {"old": b""}, {"new": None}, {"absent": "ab"}]
)
def test_a_namesake_replaces_a_member_if_their_classes_are_alike_or_cannot_be_compared(facts):
    assert replaced(**facts) == set(facts.get("absent", "a"))


@pytest.mark.parametrize(
    "facts",
    [
        {"new": bytes([9, 5, 0])},
        {"new": bytes([9, 5, 9])},
        {"new": b""},
        {"present": "no"},
        {"together": ["an"]},
        {"absent": "ab", "together": ["ab"]},
        {"present": ""},
    ],
)
def test_other_classes_or_a_name_that_several_devices_have_speak_against_it(facts):
    assert replaced(**facts) == set()
