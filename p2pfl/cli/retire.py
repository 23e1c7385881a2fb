"""`p2pfl retire`, `deny` and `allow`: decide about a member, for the whole swarm."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import click

from p2pfl.cli.costs import announce_costs
from p2pfl.cli.options import combine, json_option, quiet_option
from p2pfl.cli.output import echo
from p2pfl.cli.targets import Local, Target, target_option
from p2pfl.support.text import one_line
from p2pfl.support.units import list_text

_SHOWN = 20

_member_options = combine(
    click.argument("member", metavar="MEMBER"), target_option, json_option, quiet_option
)


@click.command(
    epilog="""\b
Examples:
  p2pfl retire old-laptop
  p2pfl retire 3fa91c07 --at north
"""
)
@_member_options
def retire(target: Target, member: str, as_json: bool, quiet: bool) -> None:
    """Have the swarm stop waiting for a device that has gone for good.

    MEMBER is its name or id, as `p2pfl status` shows them. All members learn of it, also those that
    return later, and none keeps that device's classes any longer. A run with --members then ends.
    If the device comes back, it is a member again; `p2pfl deny` keeps it out.
    """
    from p2pfl.storage.state_files import RETIRE_REQUEST

    costs = announce_costs(target, f"retire {member}", as_json=as_json)
    answer = target.ask(RETIRE_REQUEST, member) | {"warnings": costs}
    outcome = [f"{_named(answer)} is retired", *_losses(answer), *reached(answer)]
    if_unable = "so the wait goes on at {}, which may hold up seals"
    report(answer, outcome, unreached(answer, if_unable), as_json=as_json, quiet=quiet)


@click.command(
    epilog="""\b
Examples:
  p2pfl deny clara
  p2pfl deny 3fa91c07 --at north
"""
)
@_member_options
def deny(target: Target, member: str, as_json: bool, quiet: bool) -> None:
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

    costs = announce_costs(target, f"deny {member}", as_json=as_json)
    answer = target.ask(DENY_REQUEST, f"deny {member}") | {"warnings": costs}
    outcome = [
        f"{_named(answer)} is denied; to undo this: p2pfl allow {answer['node'][:8]}",
        "what it has taught stays in the model, unless you go back with `p2pfl restore`",
        *_losses(answer),
        *reached(answer),
        *_way_back_in(answer, target),
    ]
    if_unable = (
        "so the device can still reach the swarm's model through {}; "
        f"restart there with --deny {answer['node']}"
    )
    doubts = list(unreached(answer, if_unable))
    if names := list_text(answer["cut_off"], _SHOWN):
        doubts.append(f"it was the only way to {names}; repeat the command there")
    report(answer, outcome, doubts, as_json=as_json, quiet=quiet)


@click.command(
    epilog="""\b
Examples:
  p2pfl allow clara
  p2pfl allow 3fa91c07 --at north
"""
)
@_member_options
def allow(target: Target, member: str, as_json: bool, quiet: bool) -> None:
    """Let a device in again that `p2pfl deny` has shut out.

    MEMBER is its name or id. All members learn of it, and the device reconnects by itself. It
    brings the model that it has trained meanwhile. A node's own --deny and revocations still hold.
    """
    from p2pfl.storage.state_files import DENY_REQUEST

    answer = target.ask(DENY_REQUEST, f"allow {member}")
    outcome = [f"{_named(answer)} is allowed, except by nodes that have it in their own --deny"]
    if not answer["was_denied"]:
        outcome.append("this node knew of no denial; an earlier one elsewhere is lifted too")
    if answer["spreads"]:
        outcome += reached(answer)
        doubts = list(unreached(answer, "so if {} got --deny, restart there without it"))
    else:
        doubts = ["no decision travels in this swarm's mode; repeat the command at each node"]
    report(answer, outcome, doubts, as_json=as_json, quiet=quiet)


def report(
    answer: Mapping[str, Any],
    outcome: Iterable[str],
    doubts: Iterable[str],
    *,
    as_json: bool,
    quiet: bool,
) -> None:
    """Print a node's answer to a decision, and the doubts about it on standard error."""
    if as_json:
        echo(json.dumps(answer))
        return
    for line in () if quiet else outcome:
        echo(one_line(line))
    for line in doubts:
        echo(one_line(line), err=True)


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


def _way_back_in(answer: Mapping[str, Any], target: Target) -> Iterator[str]:
    """Say what a denial, which binds only an id, leaves open to the device."""
    match answer.get("access"):
        case "keyed":
            command = f"p2pfl lock-out {answer['node'][:8]}"
            is_here = isinstance(target, Local)
            how = (
                f"`{command} --at {target.word}`"
                if is_here
                else f"`{command}` on a member's device"
            )
            yield (
                "the swarm's key still admits that device under a new id; if it is lost, change "
                f"the key with {how}"
            )
        case "strict":
            yield (
                "its certificate stays valid, and any member can allow it; if it is lost, run "
                f"`p2pfl cert revoke {answer['node']} --key-file admission.key`"
            )
        case "open":
            yield "this swarm is open, so that device can join again under a new id"


def reached(answer: Mapping[str, Any]) -> Iterator[str]:
    """Say who has a decision, and who will get it."""
    if answer["told"]:
        yield f"confirmed by {list_text(answer['told'], _SHOWN)}"
    yield "members that are away learn of it when they return"


def _classes(classes: list[int | str]) -> str:
    return list_text([repr(one) for one in classes], _SHOWN)


def unreached(
    answer: Mapping[str, Any], if_unable: str, unable: str = "another mode"
) -> Iterator[str]:
    """Say who may not know; `if_unable` has `{}` for the members that cannot follow."""
    if names := list_text(answer["unable"], _SHOWN):
        yield f"{unable} cannot follow, {if_unable.format(names)}"
    if names := list_text(answer["pending"], _SHOWN):
        yield f"not yet confirmed by {names}; leave this node running, and it passes it on"
    if names := list_text(answer["indirect"], _SHOWN):
        yield f"a relay passes it on to {names}; the same command there says who can follow"
