"""Commands and options of 0.1: hidden from help and completion, and run by their successors."""

from __future__ import annotations

import copy
import re
import shutil
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import click

from p2pfl.compat.notice import deprecated
from p2pfl.config.old_keys import PAGE_ADDRESS, VALUES
from p2pfl.errors import ConfigError

COMMANDS: Mapping[str, str] = {"admit": "cert issue", "run-key": "key"}

_RUN = {"--run": "swarm"}
OPTIONS: Mapping[str, Mapping[str, str]] = {
    "node": {**_RUN, "--run-cert": "swarm_cert", "--trust": "fault_model"},
    **dict.fromkeys(("id", "evidence", "peers", "watch", "doctor"), _RUN),
}
"""By command: old option -> the parameter that it sets."""


def old_command(root: click.Group, ctx: click.Context, name: str) -> click.Command | None:
    """The command that had this name in 0.1; None if there was none."""
    if name not in COMMANDS:
        return None
    command: Any = root
    for word in COMMANDS[name].split():
        command = command.get_command(ctx, word)
    old: click.Command = copy.copy(command)
    old.name = name
    old.hidden = True
    old.callback = _with_notice(command.callback, name, COMMANDS[name])
    if isinstance(old, click.Group):
        old.commands = {**old.commands, "split": _split(old.commands["new"])}
    return old


def _with_notice(callback: Callable[..., Any], old: str, new: str) -> Callable[..., Any]:
    def run(**params: Any) -> Any:
        deprecated(f"`p2pfl {old}`", f"use `p2pfl {new}`")
        return callback(**params)

    return run


def _split(new: click.Command) -> click.Command:
    """`run-key split`, which is `key new --strict` with the certificate also named run.crt."""

    @click.command(help="The same as `p2pfl key new --strict`.")
    @click.option("--out", required=True, type=click.Path(file_okay=False, path_type=Path))
    @click.option("--json", "as_json", is_flag=True)
    @click.pass_context
    def split(ctx: click.Context, out: Path, as_json: bool) -> None:
        ctx.invoke(new, strict=True, out=out, as_json=as_json)
        try:
            shutil.copy(out / "swarm.crt", out / "run.crt")
        except OSError as error:
            raise ConfigError(f"{out / 'run.crt'}: {error.strerror}; use swarm.crt") from None

    return split


def with_old_options(name: str, command: click.Command) -> click.Command:
    """Add a command's old options to it, unless it has them."""
    present = {flag for param in command.params for flag in param.opts}
    if name == "deny" and "--key-file" not in present:
        _add_deny_of_0_1(command)
    for flag, parameter in OPTIONS.get(name, {}).items():
        if flag not in present:
            command.params.append(_old_option(flag, parameter))
    return command


def _add_deny_of_0_1(command: click.Command) -> None:
    """With `--key-file`, which 0.1 required, `deny` is `cert revoke`."""
    current = command.callback
    assert current is not None

    def run(key_file: str | None, out: Path | None, **params: Any) -> Any:
        if key_file is None and out is None:
            return current(**params)
        if key_file is None or params["at"] is not None:
            raise ConfigError(
                "`p2pfl deny` needs no key or file, since it asks a running node; to revoke a "
                "certificate, use `p2pfl cert revoke`"
            )
        ctx = click.get_current_context()
        root: Any = ctx.find_root().command
        revoke = root.get_command(ctx, "cert").get_command(ctx, "revoke")
        given = {"node_id": params["member"], "key_file": key_file, "as_json": params["as_json"]}
        try:
            ctx.invoke(revoke, **given, out=out or Path("denied.jsonl"))
        except ConfigError as error:  # most likely it got the swarm's key, as other commands do
            raise ConfigError(
                "to deny a member, leave out --key-file, since the command asks a running node; "
                f"with it, a certificate is revoked as by `p2pfl cert revoke`, but {error}"
            ) from None
        deprecated("`p2pfl deny --key-file`", "use `p2pfl cert revoke`")
        return None

    command.params += [
        click.Option(["--key-file"], hidden=True),
        click.Option(["--out"], hidden=True, type=click.Path(dir_okay=False, path_type=Path)),
    ]
    command.callback = run


def _old_option(flag: str, parameter: str) -> click.Option:
    new_flag = f"--{parameter.replace('_', '-')}"

    def forward(ctx: click.Context, _: click.Parameter, value: str | None) -> None:
        if value is None:
            return
        current = VALUES.get(("node", parameter), {}).get(value, value)
        if not ctx.resilient_parsing:
            deprecated(flag, f"use {new_flag}" if current == value else f"use {new_flag} {current}")
        # as a default, the value passes the new option's checks, and the new option wins over it
        ctx.default_map = {**(ctx.default_map or {}), parameter: current}

    return click.Option([flag], hidden=True, expose_value=False, is_eager=True, callback=forward)


def without_page_value(words: list[str]) -> list[str]:
    """Translate `node --page VALUE`; today `--page` is a switch.

    Raises:
        ConfigError: the value is an address.
    """
    if words[:1] != ["node"]:
        return words
    current: list[str] = []
    for word in words:
        if word.startswith("--page="):
            current.append(_page_switch(word.removeprefix("--page=")))
        elif current[-1:] == ["--page"] and re.fullmatch(r"|off|[^-].*:\d+|:\d+", word):
            current[-1] = _page_switch(word)
        else:
            current.append(word)
    return current


def _page_switch(value: str) -> str:
    if value not in ("", "off"):
        raise ConfigError(f"--page {value}: {PAGE_ADDRESS}")
    return "--no-page" if value == "off" else "--page"
