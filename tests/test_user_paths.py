"""A leading `~` is the home directory in every path that a user gives."""

import pytest

from p2pfl.build import config_from_options
from p2pfl.errors import ConfigError
from p2pfl.support.files import user_path


@pytest.fixture
def home(tmp_path, monkeypatch):
    for name in ("home", "here"):
        (tmp_path / name).mkdir()
    for variable in ("HOME", "USERPROFILE"):
        monkeypatch.setenv(variable, str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path / "here")
    return tmp_path / "home"


def configured(**options):
    return config_from_options({"task": "digits-numpy"} | options, where="test")


@pytest.mark.parametrize(
    "key", ["task", "state_dir", "key_file", "cert", "roster", "deny_list", "tensorboard"]
)
def test_a_configured_path_may_begin_with_a_tilde(home, key):
    assert getattr(configured(**{key: "~/x"}), key) == str(home / "x")


def test_a_name_or_a_plain_path_stays_as_it_is(home):
    config = configured(task="./digits", state_dir="a/~/b")
    assert (config.task, config.state_dir) == ("./digits", "a/~/b")


def test_a_folder_named_tilde_is_reached_with_a_dot(home):
    assert user_path(user_path("./~/x")) == home.parent / "here" / "~" / "x"


def test_a_node_does_not_begin_anew_beside_its_state_in_a_folder_named_tilde(home):
    (misplaced := home.parent / "here" / "~" / "kitchen").mkdir(parents=True)
    with pytest.raises(ConfigError, match=r"folder named ~; move .*kitchen there"):
        configured(state_dir="~/kitchen")
    misplaced.rename(home / "kitchen")
    assert configured(state_dir="~/kitchen").state_dir == str(home / "kitchen")
