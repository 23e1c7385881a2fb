"""One text to join: whole or not at all, to one swarm and one model."""

from __future__ import annotations

from pathlib import Path

import pytest

from p2pfl.config import DeviceConfig
from p2pfl.core.parameters import Entry, Layout
from p2pfl.errors import ConfigError
from p2pfl.lan.credentials.invitation import INVITATION_FILE, Access, Invitation
from p2pfl.lan.credentials.keys import INVITATION, SwarmKey, encode
from tests.platforms import has_mode

LAYOUT = Layout((Entry("w", (3, 2)),))
KEY = SwarmKey(b"k" * 16)
KEYED = Access(KEY, tag=KEY.tag)
STRICT = Access(cert=Path("me.crt"), tag="ab" * 8)
OPEN = Access()


def to(access: Access, *addresses: str) -> Invitation:
    return Invitation.to("küche", LAYOUT, access, addresses)


@pytest.mark.parametrize("access", [OPEN, KEYED, STRICT])
def test_an_invitation_round_trips_and_its_file_is_private(access: Access, tmp_path: Path) -> None:
    made = to(access, "[::1]:1", *(f"10.0.0.{n}:4000" for n in range(9)))
    assert made.addresses == ("[::1]:1", "10.0.0.0:4000", "10.0.0.1:4000"), "three suffice"
    made.keep(tmp_path)
    file = tmp_path / INVITATION_FILE
    assert has_mode(file, 0o600)
    assert Invitation.parse(str(file)) == Invitation.parse(made.text.lower()) == made
    assert (made.key, made.tag) == (access.swarm_key, None if access is KEYED else access.tag)
    assert KEY.secret.hex() not in repr(made)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (to(KEYED).text[:-6], "a letter is wrong, swapped or missing"),
        (to(KEYED).text.replace("p2pfl-invite", "p2pfl-invit"), "does not begin with"),
        (KEY.text, "swarm key given .*, expected: invitation"),
        (encode(INVITATION, b""), "another version of p2pfl"),
        (encode(INVITATION, b"\x95\xa1x\xa1x\x01\xc4\x00\x90"), "another version of p2pfl"),
    ],
)
def test_a_broken_text_is_reported_in_one_sentence(text: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        Invitation.parse(text)


def test_a_node_that_joins_gets_the_swarms_name_key_and_addresses() -> None:
    config = DeviceConfig(task="digits", peers=("10.0.0.9:1",))
    invitation = to(KEYED, "10.0.0.1:4000")
    joined = invitation.apply_to(config)
    assert (joined.swarm, joined.peers) == ("küche", ("10.0.0.9:1", "10.0.0.1:4000"))
    assert invitation.access(OPEN) == invitation.access(KEYED) == KEYED
    assert to(OPEN).access(OPEN) == OPEN
    with pytest.raises(ConfigError, match=r"to swarm 'küche', but swarm is 'attic'; leave --swarm"):
        invitation.apply_to(DeviceConfig(task="digits", swarm="attic"))


def test_an_invitation_to_a_strict_swarm_needs_its_certificate() -> None:
    assert to(STRICT).access(STRICT) is STRICT
    with pytest.raises(ConfigError, match=r"`p2pfl id --swarm küche`.*`p2pfl cert issue`.*--cert"):
        to(STRICT).access(OPEN)
    foreign = Access(cert=Path("me.crt"), tag="cd" * 8)
    for invitation in (to(STRICT), to(KEYED), to(OPEN)):
        with pytest.raises(ConfigError, match="belong to different swarms"):
            invitation.access(foreign)


def test_a_model_mismatch_is_reported_with_both_sizes() -> None:
    to(OPEN).check_model(LAYOUT)
    with pytest.raises(ConfigError, match=r"another model, of 6 values .*, than this task, of 9"):
        to(OPEN).check_model(Layout((Entry("w", (3, 3)),)))
