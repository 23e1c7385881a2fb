"""A leading `~` is the home directory in every path that a user gives."""

import click
import pytest

from p2pfl.build import config_from_options
from p2pfl.cli import cli
from p2pfl.cli.options import UserPath
from p2pfl.config import DeviceConfig, TableConfig
from p2pfl.errors import ConfigError
from p2pfl.support.files import user_path
from tests.cli.commands import output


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


def commands(group):
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        yield from commands(command) if isinstance(command, click.Group) else [command]


def test_every_path_of_every_command_has_the_one_type():
    keys = {*DeviceConfig.model_fields, *TableConfig.model_fields}
    plain = [
        f"{command.name} {param.opts[0]}"
        for command in commands(cli)
        for param in command.params
        if isinstance(param.type, click.Path) or param.metavar in ("FILE", "DIR")
        if not isinstance(param.type, UserPath)
        if isinstance(param.type, click.Path) or param.name not in keys
    ]
    assert plain == []


def test_a_command_expands_a_tilde_that_the_shell_has_left(home):
    output("key", "new", "--out=~/swarm.key")
    assert (home / "swarm.key").is_file()
    assert "tag" in output("key", "show", "--key-file=~/swarm.key")
