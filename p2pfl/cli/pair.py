"""`p2pfl pair` and `p2pfl lock-out`: add a device to a closed swarm, or take one out."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import click

from p2pfl.cli.completion import state_dirs
from p2pfl.cli.options import json_option, quiet_option
from p2pfl.cli.output import echo
from p2pfl.cli.retire import report
from p2pfl.cli.targets import Local, running_node
from p2pfl.errors import StateError
from p2pfl.storage.state_files import KEYS_REQUEST
from p2pfl.support.text import one_line
from p2pfl.support.units import list_text

at_option = click.option(
    "--at",
    metavar="NAME|STATE_DIR",
    shell_complete=state_dirs,
    help="A running node of this device. Default: the only one.",
)


@click.command(
    epilog="""\b
Examples:
  p2pfl pair
  p2pfl pair --at anna --json
"""
)
@at_option
@json_option
def pair(at: str | None, as_json: bool) -> None:
    """Print a code with which one more device joins the swarm of a running node.

    Give it to that device with `p2pfl node TASK --join CODE`, or in Python with join=CODE. It is
    good once, for ten minutes, while this node runs. Whoever uses it first becomes a member, so
    keep it to yourself until then.

    With `p2pfl watch --join CODE`, the device becomes a desk, which runs no node.
    """
    answer = _ask(running_node(at), verb="pair")
    if as_json:
        echo(json.dumps(answer))
        return
    echo(answer["code"])
    echo(f"good once, for ten minutes. On the device that joins '{answer['swarm']}':", err=True)
    echo(f"  p2pfl node TASK --join {answer['code']}", err=True)
    for address in (addresses := answer["addresses"][:1]):
        echo(f"where mDNS does not reach, add --peer {address}", err=True)
    watch = " ".join(("p2pfl", "watch", *addresses, "--join", answer["code"]))
    echo(f"or on a desk, which runs no node:\n  {watch}", err=True)


@click.command(
    "lock-out",
    epilog="""\b
Examples:
  p2pfl lock-out laptop
  p2pfl lock-out laptop 3fa91c07 --at anna
  p2pfl lock-out laptop --keep clara          the laptop has paired clara
  p2pfl lock-out                              only changes the key
""",
)
@click.argument("members", metavar="[MEMBER]...", nargs=-1)
@click.option(
    "--keep",
    metavar="MEMBER",
    multiple=True,
    help="A member that stays, although the lost device has admitted it. Repeatable.",
)
@at_option
@json_option
@quiet_option
def lock_out(
    members: tuple[str, ...], keep: tuple[str, ...], at: str | None, as_json: bool, quiet: bool
) -> None:
    """Lock a lost device out, by changing the swarm's key while it trains.

    MEMBER is its name or id, as `p2pfl status` shows them. All other members get the new key, those
    that are away when they return. What the device has taught stays in the model, and nobody waits
    for it, so a run with --members ends. Old key files, invitations and codes admit no new device.

    Devices that joined with a code of the lost one are locked out too, and so are those that they
    have paired. On a terminal it first shows who will get the key, and asks. A thief may have added
    members with the key itself; name those too.
    """
    state_dir, shown = running_node(at), None
    if sys.stdin and sys.stdin.isatty() and sys.stderr.isatty():
        plan = _ask(state_dir, verb="foresee", members=members, keep=keep)
        for line in _plan(plan):
            echo(one_line(line), err=True)
        click.confirm("Change the key?", abort=True, err=True)
        members = tuple(one["node"] for one in plan["locked_out"])
        shown = [one["node"] for one in plan["members"]]
    answer = _change_key(state_dir, members, keep, shown)
    report(answer, _outcome(answer), _doubts(answer), as_json=as_json, quiet=quiet)


def _ask(state_dir: Path, **question: object) -> dict[str, Any]:
    return Local(state_dir).ask(KEYS_REQUEST, json.dumps(question))


def _change_key(
    state_dir: Path, members: Sequence[str], keep: Sequence[str], shown: list[str] | None
) -> dict[str, Any]:
    """Ask for the lock-out. If no answer comes, the node's saved ring shows whether it was done."""
    from p2pfl.access.files import node_ring
    from p2pfl.cli.resolve import is_running, path_text

    before = node_ring(state_dir)
    try:
        return _ask(state_dir, verb="lock-out", members=members, keep=keep, shown=shown)
    except StateError:
        now = node_ring(state_dir)
        if before is None or now is None or now.key == before.key:
            raise
    lost = [
        {"node": node, "name": one.name}
        for node, one in now.locked_out.items()
        if node not in before.locked_out
    ]
    done = f"{_names(lost)} is locked out" if lost else "nobody further is locked out"
    state = "has given no answer" if is_running(state_dir) else "has stopped"
    raise StateError(
        f"the node of {state_dir} has the new key {now.key.tag}, and {done}; but the node {state}, "
        "so other members may still have the old key. They get the new one while it runs, and "
        f"`p2pfl status {path_text(state_dir)}` names them until then"
    )


def _names(rows: Sequence[Mapping[str, str]]) -> str:
    return list_text([f"{one['name']} ({one['node'][:8]})" for one in rows], len(rows))


def _plan(plan: Mapping[str, Any]) -> Iterator[str]:
    if plan["locked_out"]:
        yield f"to be locked out: {_names(plan['locked_out'])}"
    if admitted := plan.get("admitted"):
        yield f"a lost device has admitted {_names(admitted)}; `--keep NAME` keeps one of yours"
    if plan["locked_out"] and plan["run_members"]:
        yield _end_of_run(plan)
    yield "the new key goes to:" if plan["members"] else "no other member gets the new key"
    for one in plan["members"]:
        yield f"  {one['name']} ({one['node'][:8]}), {one['state']}"
    if plan["members"]:
        yield "if you do not know one of them, answer no, and name it too"
    yield from _exceptions(plan)


def _outcome(answer: Mapping[str, Any]) -> Iterator[str]:
    has_taught = any(not one["state"].endswith("desk") for one in answer["locked_out"])
    if lost := answer["locked_out"]:
        yield f"locked out: {_names(lost)}{'; what it has taught stays in the model' * has_taught}"
    yield f"the swarm has the new key {answer['tag']}"
    if answer["confirmed"]:
        yield f"confirmed by {_names(answer['confirmed'])}"
    if desks := answer.get("desks"):  # the node may have been started before an upgrade
        yield f"desks get it with their next command: {_names(desks)}"
    yield (
        "old key files, invitations and certificates of `p2pfl page --prometheus` admit nobody "
        "new; `p2pfl invite` prints the current key"
    )
    if answer["locked_out"] and answer["run_members"]:
        yield _end_of_run(answer)
    elif has_taught:
        yield "nobody waits for it; its classes are kept for a week, or until `p2pfl retire`"


def _end_of_run(answer: Mapping[str, Any]) -> str:
    return f"this run is for {answer['run_members']} sites, and ends without one that is locked out"


def _doubts(answer: Mapping[str, Any]) -> Iterator[str]:
    if admitted := answer.get("admitted"):
        yield (
            f"a lost device had admitted {_names(admitted)}; to bring back one that is yours, pair "
            "it again, and for a node first delete identity.json in its state directory"
        )
    unable = {one["node"] for one in answer["unable"]}
    if pending := [one for one in answer["unconfirmed"] if one["node"] not in unable]:
        yield (
            f"not yet confirmed by {_names(pending)}; each gets the key from any member that has "
            "it, and `p2pfl status` names it until then"
        )
    yield from _exceptions(answer)


def _exceptions(answer: Mapping[str, Any]) -> Iterator[str]:
    if answer["unable"]:
        yield (
            f"{_names(answer['unable'])} cannot take a new key in robust mode, and stays with "
            "whoever has the old one; start it with a new invitation"
        )
    for one in answer["left_out"]:
        why = one["state"] if one["state"] in ("denied", "retired") else "not on the list"
        yield f"no key goes to {_names([one])}, which is {why}; `p2pfl pair` adds it again"
    if answer["on_this_device"]:
        yield (
            f"{_names(answer['on_this_device'])} has the mark of your own account on this device, "
            "where it could read the new key; only its id is locked out. If it runs elsewhere, "
            "from a copy of this disk, name the other nodes of that device too"
        )
