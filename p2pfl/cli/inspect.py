"""`p2pfl peers`, `status` and `doctor`: inspect nodes without joining their swarm."""

from __future__ import annotations

import asyncio
import json
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

import click

import p2pfl
from p2pfl.cli.access import KEY_FIX, observer, observer_options
from p2pfl.cli.completion import swarms, tasks
from p2pfl.cli.node_news import kept_model_text
from p2pfl.cli.options import (
    F,
    FloatRange,
    combine,
    json_list_option,
    layout_of,
    running_node_argument,
)
from p2pfl.cli.output import echo, table_lines
from p2pfl.errors import NetworkError, StateError
from p2pfl.support import shell, system
from p2pfl.support.text import json_text, nfc, one_line
from p2pfl.support.units import list_text, size_text

if TYPE_CHECKING:
    from p2pfl.lan.credentials.certificates import Credentials
    from p2pfl.ports import PeerAnnouncement


_STATUS_TIMEOUT_S = 5.0
_MAX_INCOMPATIBLE = 5
_MALFORMED = ArithmeticError, AttributeError, LookupError, RecursionError, TypeError, ValueError


def _browse_options(min_s: float, default_s: float) -> Callable[[F], F]:
    """Return the options of a command that browses mDNS and checks compatibility."""
    return combine(
        click.option(
            "--swarm",
            metavar="NAME",
            type=nfc,
            shell_complete=swarms,
            help="Check compatibility with this swarm.",
        ),
        click.option(
            "--task",
            metavar="TASK",
            shell_complete=tasks,
            help="Check compatibility with this task's model.",
        ),
        observer_options,
        click.option(
            "--seconds",
            metavar="SECONDS",
            type=FloatRange(min_s, 60),
            default=default_s,
            show_default=True,
            help="How long to listen for nodes.",
        ),
    )


@click.command(
    epilog="\b\nExamples:\n  p2pfl peers --swarm kitchen --task digits\n"
    "  p2pfl peers --key-file swarm.key"
)
@_browse_options(0.2, 2.0)
@json_list_option
def peers(
    swarm: str | None,
    task: str | None,
    interfaces: tuple[str, ...],
    seconds: float,
    as_json: bool,
    **keys: str | None,
) -> None:
    """List the nodes that mDNS sees on this LAN now, and whether they are compatible.

    A closed swarm does not announce its name. Its nodes are compatible if you have its key on this
    device, or give it.
    """
    from p2pfl.cli.resolve import own_keys
    from p2pfl.lan.discovery.announcement import keyed_name
    from p2pfl.lan.discovery.mdns import browse

    layout = None if task is None else layout_of(task, swarm)
    credentials = observer(**keys)
    own = own_keys(swarm)

    async def row_of(seen: PeerAnnouncement) -> dict[str, str]:
        held = credentials or own.for_announced(seen)
        if held is None and swarm and seen.is_keyed:
            held = own.only()
        row = _peer(seen, swarm if held is None else keyed_name(held.tag), layout)
        if held and swarm and (why := await _key_or_name_differs(seen, swarm, held)):
            row["compatible"] = f"no: {why}"
        return row | {"swarm": own.swarm_name(seen) or row["swarm"]}

    async def look() -> list[dict[str, str]]:
        return await asyncio.gather(*map(row_of, await browse(seconds, interfaces)))

    rows = system.run(look())
    if as_json:
        echo(json.dumps(rows))
    elif rows:
        echo("\n".join(table_lines(rows)))
    else:
        echo(
            f"no node was seen within {seconds:g} s; is one running on this network? "
            "`p2pfl doctor` diagnoses network problems"
        )


async def _key_or_name_differs(seen: PeerAnnouncement, swarm: str, held: Credentials) -> str:
    """Describe a node that has only one of a closed swarm's key and name; empty for any other."""
    from p2pfl.core.membership.naming import name_tag
    from p2pfl.lan.discovery.announcement import keyed_name
    from p2pfl.lan.transport.status_request import request_statuses

    has_name, has_key = seen.name_tag == name_tag(swarm), seen.swarm == keyed_name(held.tag)
    if has_name == has_key:
        return ""
    if has_name:
        return "its swarm has this name, but another key; `p2pfl pair` joins the two"
    # only the node can tell its swarm's name
    replies = await request_statuses(seen.addresses, held)
    theirs = next((one.text("swarm") for one in replies if one.text("node") == seen.node), None)
    if theirs is None:
        return "it has this key, but another swarm name" if seen.name_tag else ""
    why = f"it has this key, but its swarm is named '{theirs}'"
    return "" if theirs == swarm else one_line(why)


def _peer(seen: PeerAnnouncement, swarm: str | None, layout: str | None) -> dict[str, str]:
    from p2pfl.core.wire import wire
    from p2pfl.lan.discovery.announcement import incompatibility, is_keyed

    mismatch = incompatibility(seen, swarm, layout, str(wire.VERSION))
    if mismatch is None and swarm is None and is_keyed(seen.swarm):
        mismatch = "its swarm is closed; `p2pfl pair` at a member admits this device, or a --cert"
    return {
        "name": seen.name or "?",
        "node": (seen.node or "?")[:8],
        "address": seen.addresses[0] if seen.addresses else "?",
        "swarm": seen.swarm or "?",
        "model": seen.layout or "?",
        "protocol": seen.version or "?",
        "compatible": "yes" if mismatch is None else f"no: {mismatch}",
    }


@click.command(
    epilog="\b\nExample, on each of two devices that do not see each other:\n"
    "  p2pfl doctor --swarm kitchen\nAt a site that is about to join others:\n"
    "  p2pfl doctor --join p2pfl-invite-...    before joining"
)
@_browse_options(0.5, 3.0)
@click.option(
    "--port",
    metavar="PORT",
    type=click.IntRange(1, 65_535),
    help="Port of the node on this device.",
)
@click.option(
    "--peer",
    "peers",
    multiple=True,
    metavar="HOST:PORT",
    help="Try this node too, through the proxy if there is one. Repeatable.",
)
@click.option("--join", metavar="TEXT", help="Try the nodes of an invitation, with its key.")
@click.option("--json", "as_json", is_flag=True, help="Print one JSON list of findings.")
def doctor(task: str | None, as_json: bool, join: str | None, **options: Any) -> None:
    """Explain why two nodes do not see each other, and what to do about it.

    Checks interfaces, multicast, mDNS, ports, the nodes nearby, the proxy and the way to other
    sites, and, with a key, the clocks that certificates depend on. Exit code 1 if anything is
    wrong.
    """
    from p2pfl.cli.resolve import own_keys
    from p2pfl.core.wire import wire
    from p2pfl.lan import addresses
    from p2pfl.lan.credentials.certificates import Credentials
    from p2pfl.lan.credentials.invitation import Invitation
    from p2pfl.lan.discovery.diagnostics import diagnose, exit_code, render

    keys = {name: options.pop(name) for name in ("key", "key_file", "cert", "state_dir")}
    credentials = observer(**keys)
    if join is not None:
        invitation = Invitation.parse(join)
        options["swarm"] = options["swarm"] or invitation.swarm
        options["peers"] += invitation.addresses
        if credentials is None and invitation.key is not None:
            credentials = Credentials.observer(invitation.key)
    options["peers"] = [addresses.join(*addresses.parse(peer)) for peer in options["peers"]]
    if credentials is None and join is None:
        own = own_keys(options["swarm"])
        port = options["port"] and addresses.join("127.0.0.1", options["port"])
        at = port or next(iter(options["peers"]), None)
        credentials = system.run(own.for_address(at)) if at else own.only()
    layout = None if task is None else layout_of(task, options["swarm"])
    version = str(wire.VERSION)
    diagnosis = diagnose(**options, layout=layout, version=version, credentials=credentials)
    findings = system.run(diagnosis)
    echo(json.dumps([asdict(finding) for finding in findings]) if as_json else render(findings))
    sys.exit(exit_code(findings))


@click.command(
    epilog="\b\nExamples:\n  p2pfl status\n  p2pfl status north\n"
    "  p2pfl status http://192.168.1.5:4000\n"
    "  p2pfl status --json | jq .accuracy\n  p2pfl status --key-file swarm.key"
)
@running_node_argument
@observer_options
@click.option("--json", "as_json", is_flag=True, help="Print the raw JSON, one line for each node.")
def status(
    which: str | None, interfaces: tuple[str, ...], as_json: bool, **keys: str | None
) -> None:
    """Show what one node is doing, or list this device's nodes and studies.

    Without a name, the list is followed by every node that mDNS finds; --json prints only those.
    Nodes of a closed swarm reply only if you have its key on this device, or give it.
    """
    from p2pfl.cli.own_nodes import own_node_lines
    from p2pfl.cli.resolve import credentials_for

    credentials = credentials_for(which, **keys)
    own = own_node_lines() if which is None and credentials is None and not as_json else []
    if own:
        echo("\n".join([*own, ""]))
    try:
        _print_statuses(which, interfaces, credentials, as_json=as_json)
    except NetworkError as error:
        if not own:
            raise
        echo(f"On the network, {one_line(str(error))}")


def _print_statuses(
    which: str | None, interfaces: Sequence[str], credentials: Credentials | None, *, as_json: bool
) -> None:
    from p2pfl.cli.resolve import find_running
    from p2pfl.lan.transport.status_request import request_statuses

    answers = []
    for accepted, seen in system.run(find_running(which, interfaces, credentials)):
        addresses = [one.addresses[0] for one in seen]
        answers += system.run(request_statuses(addresses, accepted, _STATUS_TIMEOUT_S))
    # mDNS lists a crashed node for minutes
    failed = [answer for answer in answers if answer.outcome != "node"]
    if len(failed) == len(answers):
        first = failed[0]
        raise NetworkError(f"{first}; {KEY_FIX if first.outcome == 'keyed' else first.fix}")
    for answer in answers:
        if answer in failed:
            echo(f"p2pfl: {one_line(str(answer))}", err=True)
        else:
            found = _with_own_path(answer.status, which)
            echo(json_text(found) if as_json else format_status(found))


def _with_own_path(status: Mapping[str, Any], which: str | None) -> Mapping[str, Any]:
    """Complete the command that brings a replaced model back, if the node is of this device.

    The node itself leaves its path out, since members read its status.
    """
    from p2pfl.cli.resolve import own_state_dirs, path_text, state_dir_of
    from p2pfl.storage.identity import node_of

    if not (replaced := status.get("replaced")):
        return status
    named = state_dir_of(which, must_run=True, quiet=True) if which else None
    for state_dir in [named] if named else own_state_dirs():
        with suppress(StateError, *_MALFORMED):
            if node_of(state_dir) == status["node"]:
                model = shell.quote(replaced["model"])
                command = f"p2pfl restore {path_text(state_dir.absolute())} {model}"
                text = replaced["text"].partition(replaced["command"])[0] + command
                return {**status, "replaced": {**replaced, "command": command, "text": text}}
    return status


def format_status(status: Mapping[str, Any]) -> str:
    """Format a node's status as aligned lines, sanitising untrusted text.

    Raises:
        NetworkError: the status has an unknown format.
    """
    try:
        return "\n".join([*map(one_line, _lines(status)), ""])
    except _MALFORMED as error:
        raise NetworkError(
            f"the node's status has a format unknown to p2pfl {p2pfl.__version__} "
            f"({type(error).__name__}: {error}); --json prints it unchanged"
        ) from None


def _lines(status: Mapping[str, Any]) -> Iterator[str]:
    from p2pfl.cli.member_table import member_lines, share_text
    from p2pfl.dashboard.wording import result_line, run_line
    from p2pfl.lan.credentials.keys import group_digits

    initiated, answered = status["exchanges"]["initiator"], status["exchanges"]["responder"]
    accuracy = "" if status["accuracy"] is None else f"accuracy {status['accuracy']:.3f}, "
    accuracy += f"{status['test']}, " if status.get("test") else ""
    accuracy = accuracy and f"{accuracy.removesuffix(', ')}{kept_model_text(status)}, "
    unknown = "not trained yet" if status["state"] == "starting" else "loss not reported"
    loss = unknown if status["loss"] is None else f"loss {status['loss']:.4g}"
    access = "only members, over TLS" if status["is_keyed"] else "open: anybody may join"
    yield (
        f"node       {status['name']} ({status['node'][:8]}), swarm '{status['swarm']}', p2pfl "
        f"{status['version']}, up {status['uptime_s']:.0f} s, "
        f"start {status['incarnation']}"
    )
    if run := run_line(status):
        yield f"run        {run}"
    if result := result_line(status, status.get("serves")):
        yield f"result     {result}"
    yield f"id         {group_digits(status['node'])}"
    if status.get("privacy"):
        yield f"privacy    {status['privacy']['text']}"
    yield f"trust      {access}; fault model {status['fault_model']}"
    desks = [
        f"{name} ({one[:8]}{remark})"
        for kind, remark in (("desks", ""), ("locked_out_desks", ", locked out"))
        for one, name in (status.get("keys") or {}).get(kind, {}).items()
    ]
    if desks:
        yield f"desks      {list_text(desks, 12)}"
    yield (
        f"model      {status['parameters']:,} weights, structure {status['layout']}, "
        f"age {status['age']}"
    )
    if status["state"] == "no data":
        yield "training   none: this member has no data; it mixes and keeps the model"
    else:
        yield (
            f"training   {status['state']}: {accuracy}{loss}, cycle {status['cycles']} "
            f"({status['cycle_steps']} steps, {status['cycle_s']:.2f} s)"
        )
    if status.get("swarm_rate"):
        yield f"rate       {status['swarm_rate']['text'].removeprefix('is ')}"
    if (factor := status.get("momentum_factor") or 1) > 1:
        yield f"momentum   lengthens the steps up to {factor:.3g} times (train.momentum)"
    if status.get("weighting") and status["members"]:
        own = share_text(status)
        yield f"weighting  {status['weighting']['text']}{own and f'; this node has {own}'}"
    yield (
        f"exchanges  initiated {_outcomes(initiated)}; answered {_outcomes(answered)}; "
        f"staleness {status['staleness_cycles']:.2f} cycles"
    )
    yield f"traffic    {size_text(status['bytes_in'])} in, {size_text(status['bytes_out'])} out"
    if estimate := status.get("memory_estimate_bytes"):
        yield f"memory     about {size_text(estimate)} at the peak, plus batches and activations"
    if status.get("plan_left") is not None:
        yield f"data plan  {size_text(status['plan_left'])} left"
    for member in status["members"]:
        if member.get("link"):
            yield f"link       to {member.get('name') or member['node'][:8]}: {member['link']}"
    yield from (f"absence    {one['text']}" for one in status.get("kept_classes", ()))
    if status.get("replaced"):
        yield f"replaced   {status['replaced']['text']}"
    yield from (f"warning    {sentence}" for sentence in status.get("warnings", ()))
    yield from (f"throttled  {sentence}" for sentence in status.get("throttled", ()))
    if status.get("energy_j") is not None:
        yield f"energy     {status['energy_j']:,.0f} J by this whole machine"
    yield from member_lines(status)
    yield from _training_lines(status)
    others = list(status["incompatible"].items())
    yield from (f"left out   {address}: {why}" for address, why in others[-_MAX_INCOMPATIBLE:])
    if len(others) > _MAX_INCOMPATIBLE:
        yield f"left out   and {len(others) - _MAX_INCOMPATIBLE} more; --json lists all"
    for title, key in (("faults of", "refusals"), ("suspended", "suspended")):
        for peer, reasons in status[key].items():
            yield f"{title}  {peer[:40]}: {_counts(reasons)}"
    yield from (f"denied     {group_digits(node)}" for node in status["denied"])
    if status["faults"]:
        yield f"own faults {_counts(status['faults'])}"


def _training_lines(status: Mapping[str, Any]) -> Iterator[str]:
    """Set this node and its live members side by side, if any of those tells its figures."""
    from p2pfl.dashboard.view import format_value, reports

    columns = {"rate": "learning_rate", "loss": "loss", "update": "update_norm"}
    alive = {member["node"] for member in status["members"] if member["status"] == "alive"}
    others = [report for node, report in sorted(reports(status).items()) if node in alive]
    if any(report.get(key) is not None for report in others for key in columns.values()):
        yield ""
        yield from table_lines(
            [
                {"training": f"{format_value(one.get('name'), 'text')} ({one['node'][:8]})"}
                | {title: format_value(one.get(key), "number") for title, key in columns.items()}
                for one in (status, *others)
            ]
        )


def _outcomes(counts: Mapping[str, int]) -> str:
    return _counts({"mixed" if name == "flow" else name: count for name, count in counts.items()})


def _counts(counts: Mapping[str, int]) -> str:
    return ", ".join(f"{count} {name}" for name, count in counts.items()) or "none"
