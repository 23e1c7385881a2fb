"""`p2pfl retire`, `deny` and `allow`: decide about a member, for the whole swarm."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

import click

from p2pfl.cli.completion import state_dirs
from p2pfl.cli.costs import announce_costs
from p2pfl.cli.options import combine, json_option, quiet_option
from p2pfl.cli.output import echo
from p2pfl.errors import ConfigError, StateError
from p2pfl.support import shell
from p2pfl.support.text import one_line
from p2pfl.support.units import list_text

_SHOWN = 20

at_option = click.option(
    "--at",
    metavar="NAME|STATE_DIR",
    shell_complete=state_dirs,
    help="A running node of this device. Default: the only one.",
)
_member_options = combine(
    click.argument("member", metavar="MEMBER"), at_option, json_option, quiet_option
)


@click.command(
    epilog="""\b
Examples:
  p2pfl retire old-laptop
  p2pfl retire 3fa91c07 --at north
"""
)
@_member_options
def retire(member: str, at: str | None, as_json: bool, quiet: bool) -> None:
    """Have the swarm stop waiting for a device that has gone for good.

    MEMBER is its name or id, as `p2pfl status` shows them. All members learn of it, also those that
    return later, and none keeps that device's classes any longer. A run with --members then ends.
    If the device comes back, it is a member again; `p2pfl deny` keeps it out.
    """
    from p2pfl.storage.state_files import RETIRE_REQUEST

    state_dir = running_node(at)
    costs = announce_costs(state_dir, f"retire {member}", as_json=as_json)
    answer = ask_node(state_dir / RETIRE_REQUEST, member) | {"warnings": costs}
    outcome = [f"{_named(answer)} is retired", *_losses(answer), *_reached(answer)]
    if_unable = "so the wait goes on at {}, which may hold up seals"
    _print(answer, outcome, _doubts(answer, if_unable), as_json=as_json, quiet=quiet)


@click.command(
    epilog="""\b
Examples:
  p2pfl deny clara
  p2pfl deny 3fa91c07 --at north
"""
)
@_member_options
def deny(member: str, at: str | None, as_json: bool, quiet: bool) -> None:
    """Shut a device out of the whole swarm, until `p2pfl allow` lets it in.

    MEMBER is its name or id, as `p2pfl status` shows them. All members learn of it, also those that
    return later. They refuse that device, and do not wait for it. A run with --members then ends.
    Classes that only this device had fade. `p2pfl restore` goes back to a model from before its
    training.

    The device keeps the swarm's key, which admits it under a new id. For a lost device, use
    `p2pfl lock-out`, which changes the key and keeps its classes.

    A private swarm stops training once it has fewer members than privacy.members.
    """
    from p2pfl.storage.state_files import DENY_REQUEST

    state_dir = running_node(at)
    costs = announce_costs(state_dir, f"deny {member}", as_json=as_json)
    answer = ask_node(state_dir / DENY_REQUEST, f"deny {member}") | {"warnings": costs}
    outcome = [
        f"{_named(answer)} is denied; to undo this: p2pfl allow {answer['node'][:8]}",
        "what it has taught stays in the model, unless you go back with `p2pfl restore`",
        *_losses(answer),
        *_reached(answer),
        *_way_back_in(answer, at),
    ]
    if_unable = (
        "so the device can still reach the swarm's model through {}; "
        f"restart there with --deny {answer['node']}"
    )
    doubts = list(_doubts(answer, if_unable))
    if names := list_text(answer["cut_off"], _SHOWN):
        doubts.append(f"it was the only way to {names}; repeat the command there")
    _print(answer, outcome, doubts, as_json=as_json, quiet=quiet)


@click.command(
    epilog="""\b
Examples:
  p2pfl allow clara
  p2pfl allow 3fa91c07 --at north
"""
)
@_member_options
def allow(member: str, at: str | None, as_json: bool, quiet: bool) -> None:
    """Let a device in again that `p2pfl deny` has shut out.

    MEMBER is its name or id. All members learn of it, and the device reconnects by itself. It
    brings the model that it has trained meanwhile. A node's own --deny and revocations still hold.
    """
    from p2pfl.storage.state_files import DENY_REQUEST

    answer = ask_node(running_node(at) / DENY_REQUEST, f"allow {member}")
    outcome = [f"{_named(answer)} is allowed, except by nodes that have it in their own --deny"]
    if not answer["was_denied"]:
        outcome.append("this node knew of no denial; an earlier one elsewhere is lifted too")
    if answer["spreads"]:
        outcome += _reached(answer)
        doubts = list(_doubts(answer, "so if {} got --deny, restart there without it"))
    else:
        doubts = ["no decision travels in this swarm's mode; repeat the command at each node"]
    _print(answer, outcome, doubts, as_json=as_json, quiet=quiet)


def ask_node(request: Path, question: str) -> dict[str, Any]:
    """Ask the node in whose state directory `request` lies, and return its answer."""
    from p2pfl.storage.state_files import answer_of

    fix = "restart it, or give another with --at"
    return answer_of(request, question, fix)


def _print(
    answer: Mapping[str, Any],
    outcome: Iterable[str],
    doubts: Iterable[str],
    *,
    as_json: bool,
    quiet: bool,
) -> None:
    if as_json:
        echo(json.dumps(answer))
        return
    for line in () if quiet else outcome:
        echo(one_line(line))
    for line in doubts:
        echo(one_line(line), err=True)


def running_node(at: str | None) -> Path:
    """Return the state directory of the running node that `--at` names, or of the only one."""
    from p2pfl.cli.resolve import is_running, own_state_dirs, path_of, path_text

    given = own_state_dirs() if at is None else [path_of(at, must_run=True)]
    running = [one for one in given if is_running(one)]
    if len(running) > 1:
        paths = " or ".join(map(path_text, running))
        raise ConfigError(f"{len(running)} nodes run on this device; give --at with {paths}")
    if not running:
        where = "on this device" if at is None else f"in {given[0]}"
        raise StateError(
            f"no node was found running {where}; give --at with the name or state directory of "
            "a member that runs"
        )
    return running[0]


def _named(answer: Mapping[str, Any]) -> str:
    return f"{answer['name']} ({answer['node'][:8]})"


def _losses(answer: Mapping[str, Any]) -> Iterator[str]:
    classes = answer["fading_classes"]
    if classes is None:
        yield "its classes are not known here; whatever only its data taught may now fade"
    elif classes:
        yield f"these classes may now fade, as it had most of their rows: {_classes(classes)}"
    else:
        yield "the others have rows of all its classes; what was special about its data may fade"
    if answer["run_members"]:
        yield (
            f"this run needs {answer['run_members']} sites; if it was one of them, the run ends "
            "now with a partial result"
        )


def _way_back_in(answer: Mapping[str, Any], at: str | None) -> Iterator[str]:
    """Say what a denial, which binds only an id, leaves open to the device."""
    match answer.get("access"):
        case "keyed":
            where = "" if at is None else f" --at {shell.quote(at)}"
            yield (
                "the swarm's key still admits that device under a new id; if it is lost, change "
                f"the key with `p2pfl lock-out {answer['node'][:8]}{where}`"
            )
        case "strict":
            yield (
                "its certificate stays valid, and any member can allow it; if it is lost, run "
                f"`p2pfl cert revoke {answer['node']} --key-file admission.key`"
            )
        case "open":
            yield "this swarm is open, so that device can join again under a new id"


def _reached(answer: Mapping[str, Any]) -> Iterator[str]:
    if answer["told"]:
        yield f"confirmed by {list_text(answer['told'], _SHOWN)}"
    yield "members that are away learn of it when they return"


def _classes(classes: list[int | str]) -> str:
    return list_text([repr(one) for one in classes], _SHOWN)


def _doubts(answer: Mapping[str, Any], if_unable: str) -> Iterator[str]:
    """Say who may not know; `if_unable` has `{}` for the members that cannot follow."""
    if names := list_text(answer["unable"], _SHOWN):
        yield f"another mode cannot follow, {if_unable.format(names)}"
    if names := list_text(answer["pending"], _SHOWN):
        yield f"not yet confirmed by {names}; leave this node running, and it passes it on"
    if names := list_text(answer["indirect"], _SHOWN):
        yield f"a relay passes it on to {names}; the same command there says who can follow"
