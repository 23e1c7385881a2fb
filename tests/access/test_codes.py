"""Pairing codes, as people type them."""

from __future__ import annotations

import pytest

from p2pfl.access import codes
from p2pfl.access.holder import RefusedError
from p2pfl.errors import ConfigError
from p2pfl.lan.credentials.keys import LETTERS, SwarmKey
from tests.access.devices import KEY

CODE = "0XVW-XF5C-SKNW-4"


def test_a_code_gives_the_same_key_in_every_release():
    assert codes.key_of(CODE).tag == "5264486f25d19613"


@pytest.mark.parametrize(
    "typed", [CODE.lower(), "OXVW XF5C SKNW 4", "0XVW–XF5C—SKNW‑4", f" “{CODE}”.\r\n"]
)
def test_case_dashes_and_lookalikes_do_not_matter(typed):
    assert codes.is_code(typed) and codes.key_of(typed) == codes.key_of(CODE)


def test_every_wrong_swapped_or_missing_letter_is_noticed():
    letters = CODE.replace("-", "")
    places = range(len(letters))
    typos = {letters[:at] + other + letters[at + 1 :] for at in places for other in [*LETTERS, ""]}
    typos |= {letters[:at] + letters[at : at + 2][::-1] + letters[at + 2 :] for at in places}
    for typo in typos - {letters}:
        assert codes.is_code(typo)
        with pytest.raises(ConfigError, match="wrong, swapped or missing") as caught:
            codes.key_of(typo)
        assert typo not in str(caught.value)


def test_a_file_or_an_invitation_is_no_code(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "invitation").touch()
    texts = ["invitation", "kitchen.invite", "/run/secrets/x", "p2pfl-invite-A", KEY.text]
    assert not any(map(codes.is_code, texts))


def test_a_code_is_good_for_one_device_which_may_ask_again():
    given = codes.GivenCodes()
    given.add(KEY)
    given.use(KEY.tag, "boris")
    given.use(KEY.tag, "boris")
    with pytest.raises(RefusedError, match="used"):
        given.use(KEY.tag, "clara")


@pytest.mark.parametrize("later", [(601, 0), (0, 601)], ids=["clock set back", "device slept"])
def test_a_code_expires_by_either_clock(monkeypatch, later):
    given = codes.GivenCodes()
    monkeypatch.setattr(codes, "_now", lambda: (0, 0))
    given.add(KEY)
    monkeypatch.setattr(codes, "_now", lambda: later)
    with pytest.raises(RefusedError, match="expired"):
        given.use(KEY.tag, "boris")


def test_only_the_latest_codes_are_kept():
    given = codes.GivenCodes()
    given.add(KEY)
    for _ in range(codes.CODES_KEPT):
        given.add(SwarmKey.new())
    assert given.find(KEY.tag) is None
