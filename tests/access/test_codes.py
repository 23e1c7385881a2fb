"""Pairing codes, as people type them."""

from __future__ import annotations

import os
from dataclasses import replace

import pytest

from p2pfl.access import codes
from p2pfl.access.holder import RefusedError
from p2pfl.errors import ConfigError
from p2pfl.lan.credentials.invitation import Invitation
from p2pfl.lan.credentials.keys import LETTERS, SwarmKey
from tests.access.devices import KEY
from tests.cli.commands import written
from tests.platforms import needs_posix

CODE = "0XVW-XF5C-SKNW-4"
OTHER = SwarmKey(bytes(16))
INVITATION = Invitation("shop", "ab" * 8, 7, KEY, None, ("10.0.0.1:4000",))


def test_a_code_gives_the_same_key_in_every_release():
    assert codes.key_of(CODE).tag == "5264486f25d19613"


@pytest.mark.parametrize(
    "typed", [CODE.lower(), "OXVW XF5C SKNW 4", "0XVW–XF5C—SKNW‑4", f" “{CODE}”.\r\n"]
)
def test_case_dashes_and_lookalikes_do_not_matter(typed):
    assert codes.read_join(typed) == codes.key_of(CODE)


def test_every_wrong_swapped_or_missing_letter_is_noticed():
    letters = CODE.replace("-", "")
    places = range(len(letters))
    typos = {letters[:at] + other + letters[at + 1 :] for at in places for other in [*LETTERS, ""]}
    typos |= {letters[:at] + letters[at : at + 2][::-1] + letters[at + 2 :] for at in places}
    for typo in typos - {letters}:
        with pytest.raises(ConfigError, match="wrong, swapped or missing") as caught:
            codes.read_join(typo)
        assert typo not in str(caught.value)


FRAMES = [
    "{}",
    "({})",
    "[{}]",
    "**{}**",
    "_{}_,",
    "«{}»!",
    "Here it is: {}, see you soon. Run p2pfl invite for a new one",
    "p2pfl node my-own-first-task.py --join {} --name boris",
    '{{"code": "{}", "valid_s": 600.0}}',
    "# from anna\n> {0}\n> on the second: --join {0}\n",
]


@pytest.mark.parametrize("frame", FRAMES)
@pytest.mark.parametrize("is_in_file", [False, True])
def test_text_around_a_code_or_an_invitation_is_ignored(frame, is_in_file, tmp_path):
    def given(secret):
        text = frame.format(secret)
        return str(written(tmp_path / "p2pfl-invite.txt", text)) if is_in_file else text

    assert codes.read_join(given(CODE)).tag == "5264486f25d19613"
    assert codes.read_join(given(INVITATION.text)) == INVITATION
    assert SwarmKey.parse(frame.format(KEY.text)) == KEY


@needs_posix
@pytest.mark.parametrize("text", [CODE, INVITATION.text])
def test_a_pipe_gives_what_its_text_gives(text):
    reader, writer = os.pipe()
    os.write(writer, text.encode())
    os.close(writer)
    try:
        assert codes.read_join(f"/dev/fd/{reader}") == codes.read_join(text)
    finally:
        os.close(reader)


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ("invitaton.txt", "--join invitaton.txt: no such file"),
        ("./notes", "it is a folder"),
        ("invitation", "is no file, and the pairing code has a wrong"),
        ("x", "is no file, and holds neither a code"),
        ("mail.txt", "mail.txt holds neither a code"),
        (f"use {CODE[:-1]}5, please", "wrong, swapped or missing letter"),
        (f"{CODE} or 0000-0000-0000-0", "2 pairing codes"),
        (f"use {INVITATION.text[:-5]}, please", "a letter is wrong"),
        (f"{INVITATION.text}\n> {replace(INVITATION, key=OTHER).text}", "2 different ones"),
        (f"it is {KEY.text}", "swarm key given"),
    ],
)
def test_a_refusal_names_what_was_given(given, message, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "notes").mkdir()
    written(tmp_path / "mail.txt", "I will send you the code in a minute or two.")
    with pytest.raises(ConfigError, match=message):
        codes.read_join(given)


def test_a_key_that_was_appended_to_a_key_file_is_not_passed_over(tmp_path):
    with pytest.raises(ConfigError, match="2 different ones"):
        SwarmKey.load(written(tmp_path / "swarm.key", f"{KEY.text}\n{OTHER.text}\n"))
    assert SwarmKey.load(written(tmp_path / "swarm.key", f"# {KEY.text}\n{OTHER.text}")) == OTHER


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
