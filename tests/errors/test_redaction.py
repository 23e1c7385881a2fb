"""No error repeats a key, an invitation or a password."""

import logging
import sys

import pytest

import p2pfl
from p2pfl.cli import main
from p2pfl.errors import ConfigError
from p2pfl.errors.redaction import redacted
from p2pfl.lan.credentials.invitation import Invitation
from p2pfl.lan.credentials.keys import ADMISSION, SwarmKey, encode
from p2pfl.learning.task import find_task

KEY = SwarmKey(bytes(range(40, 56)))
INVITATION = Invitation("s", "ab" * 8, 650, KEY, None, ("127.0.0.1:4000",)).text
SECRETS = [KEY.text, encode(ADMISSION, bytes(range(90, 106))), INVITATION]


def shows(text, secret):
    groups = [group for group in secret.split("-")[2:] if len(group) == 4]
    return any(group in text.upper() for group in groups)


@pytest.mark.parametrize("secret", SECRETS)
@pytest.mark.parametrize(
    "typed",
    [
        str,
        str.lower,
        lambda text: text.replace("-", ""),
        lambda text: text.replace("-", " "),
        lambda text: text.replace("-", "\N{EN DASH}"),
        lambda text: repr(f"{text[:32]}\n  {text[32:]}"),
        lambda text: f"{text[:28]}...{text[-12:]}",
        lambda text: text[3:],
    ],
)
def test_a_secret_is_hidden_however_it_was_typed(secret, typed):
    text = redacted(f"no task '{typed(secret)}': give another")
    assert not shows(text, secret)
    assert text.endswith("': give another")


@pytest.mark.parametrize(
    "text",
    ["expected p2pfl-run-...", "p2pfl run demo", "p2pfl invite --json", "node 3F2A-77B0-C1D4-9E55"],
)
def test_other_text_stays(text):
    assert redacted(text) == text


def test_the_password_of_a_url_is_hidden():
    assert redacted("http://anna:p@ss@proxy:80/") == "http://anna:[hidden]@proxy:80/"


@pytest.mark.parametrize(
    "header",
    [
        "Proxy-Authorization: Basic {}",
        "<CIMultiDictProxy('Proxy-Authorization': 'Basic {}')>",
        "(b'authorization', b'Bearer {}')",
    ],
)
def test_the_login_in_a_header_is_hidden(header):
    assert redacted(header.format("YW5uYTptYWRlLXVw+/==")) == header.format("[hidden]")


@pytest.fixture
def run(capsys, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr(logging, "basicConfig", lambda **_: None)
    monkeypatch.setattr(sys.modules["p2pfl.cli"], "prepare_streams", lambda: None)

    def run(*args):
        with pytest.raises(SystemExit) as exit_:
            main(list(args))
        assert exit_.value.code == 2
        return "".join(capsys.readouterr())

    return run


def test_no_command_repeats_a_secret_in_the_wrong_place(run, tmp_path):
    misplaced = [
        ["init", f"{INVITATION}.py"],
        ["node", "digits", "--join", INVITATION[:37], INVITATION[37:]],
        [INVITATION],
        ["node", "digits", INVITATION[:30], INVITATION[30:]],
        ["key", "new", "--key", INVITATION],
        ["node", "--mdns", f"--{INVITATION[:30]}"],
        ["node", "digits", INVITATION],
        ["node", "--config", INVITATION],
        ["node", "digits", "--set", INVITATION],
        ["export", INVITATION, "a.npz"],
        ["export", "a", "a.npz", "--steps", INVITATION],
        ["peek", INVITATION],
        ["run", INVITATION],
        ["replay", INVITATION],
    ]
    for args in misplaced:
        assert not shows(run(*args), INVITATION), args
    assert not list(tmp_path.iterdir())


def test_an_invitation_in_place_of_the_task_names_the_option(run):
    assert "after 'node' holds an invitation; give it with --join" in run("node", INVITATION)


def test_a_suggested_command_hides_its_key(run, tmp_path):
    (tmp_path / "t.py").write_text("")
    (tmp_path / "node.toml").write_text('task = "t.py"')
    text = run("node", "--config", "node.toml", "--key", KEY.text)
    assert "--allow-code" in text
    assert not shows(text, KEY.text)


@pytest.mark.parametrize("option", ["swarm", "name", "state_dir", "peers"])
def test_a_key_never_becomes_a_name_or_a_path(option):
    with pytest.raises(ConfigError, match=f"{option} holds a swarm key"):
        p2pfl.join(**{option: KEY.text})


def test_an_exception_holds_no_secret():
    with pytest.raises(ConfigError) as error:
        find_task(INVITATION)
    assert not shows(repr(error.value), INVITATION)
