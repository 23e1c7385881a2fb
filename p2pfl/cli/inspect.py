"""`p2pfl peers`, `status` and `doctor`: looking, without taking part."""

from __future__ import annotations

import asyncio
import json
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict
from typing import TYPE_CHECKING, Any, TypeVar

import click

import p2pfl
from p2pfl.cli.completion import runs, tasks
from p2pfl.cli.options import FloatRange
from p2pfl.cli.output import echo
from p2pfl.cli.trust import looking, observer
from p2pfl.errors import NetworkError
from p2pfl.text import json_text, nfc, one_line
from p2pfl.units import size_text

if TYPE_CHECKING:
    from p2pfl.ports import PeerAnnouncement

_F = TypeVar("_F", bound=Callable[..., Any])
_STATUS_TIMEOUT_S = 5.0
_SHOWN = 5
_NO_STATUS = ArithmeticError, AttributeError, LookupError, RecursionError, TypeError, ValueError


def _comparing(least_s: float, default_s: float) -> Callable[[_F], _F]:
    """The options of a command that listens to mDNS for some time, and says who fits."""
    options = (
        click.option(
            "--swarm",
            metavar="NAME",
            type=nfc,
            shell_complete=runs,
            help="Say whether they fit this swarm.",
        ),
        click.option(
            "--task",
            metavar="TASK",
            shell_complete=tasks,
            help="Say whether they fit this task's model.",
        ),
        looking,
        click.option(
            "--seconds",
            metavar="SECONDS",
            type=FloatRange(least_s, 60),
            default=default_s,
            show_default=True,
            help="How long to listen for nodes.",
        ),
    )

    def add(command: _F) -> _F:
        for option in reversed(options):
            command = option(command)
        return command

    return add


def _layout(task: str | None, swarm: str | None) -> str | None:
    if task is None:
        return None
    from p2pfl.learning.task import build_learner, find_task

    learner = build_learner(find_task(task, allow_code=True), swarm=swarm or "default", seed=0)
    return learner.layout.digest


@click.command(
    epilog="\b\nExamples:\n  p2pfl peers --swarm kitchen --task digits\n"
    "  p2pfl peers --key-file swarm.key"
)
@_comparing(0.2, 2.0)
@click.option("--json", "as_json", is_flag=True, help="Print one JSON list.")
def peers(
    swarm: str | None,
    task: str | None,
    interfaces: tuple[str, ...],
    seconds: float,
    as_json: bool,
    **keys: str | None,
) -> None:
    """List the nodes that mDNS sees on this LAN now, and whether they fit.

    A swarm with a key does not tell its name here: with a key, nodes fit whose swarm has the same.
    """
    from p2pfl.lan.mdns import browse, keyed_name

    layout = _layout(task, swarm)
    credentials = observer(**keys)
    swarm = swarm if credentials is None else keyed_name(credentials.tag)
    rows = [_peer(seen, swarm, layout) for seen in asyncio.run(browse(seconds, interfaces))]
    if as_json:
        echo(json.dumps(rows))
    elif rows:
        echo("\n".join(_table(rows)))
    else:
        echo(
            f"no node was seen within {seconds:g} s; is one running on this network? "
            "`p2pfl doctor` finds out what is in the way"
        )


def _peer(seen: PeerAnnouncement, swarm: str | None, layout: str | None) -> dict[str, str]:
    from p2pfl.core import wire
    from p2pfl.lan.mdns import incompatibility, is_keyed

    why_not = incompatibility(seen, swarm, layout, str(wire.VERSION))
    if why_not is None and swarm is None and is_keyed(seen.swarm):
        why_not = "its swarm has a key; give it with --key-file, in a strict swarm with --cert"
    return {
        "name": seen.name or "?",
        "node": (seen.node or "?")[:8],
        "address": seen.addresses[0] if seen.addresses else "?",
        "swarm": seen.swarm or "?",
        "model": seen.layout or "?",
        "protocol": seen.version or "?",
        "compatible": "yes" if why_not is None else f"no: {why_not}",
    }


@click.command(
    epilog="\b\nExample, on each of two devices that do not see each other:\n"
    "  p2pfl doctor --swarm kitchen"
)
@_comparing(0.5, 3.0)
@click.option(
    "--port",
    metavar="PORT",
    type=click.IntRange(1, 65_535),
    help="Port of the node on this device.",
)
@click.option("--json", "as_json", is_flag=True, help="Print one JSON list of findings.")
def doctor(task: str | None, as_json: bool, **options: Any) -> None:
    """Explain why two nodes do not see each other, and what to do about it.

    Looks at interfaces, multicast, mDNS, ports, the nodes nearby and, with a key, at the clocks
    that certificates depend on. Exit code 1 if anything is wrong.
    """
    from p2pfl.core import wire
    from p2pfl.lan.diagnostics import diagnose, exit_code, render

    keys = {name: options.pop(name) for name in ("key", "key_file", "cert", "state_dir")}
    layout, version = _layout(task, options["swarm"]), str(wire.VERSION)
    looked = diagnose(**options, layout=layout, version=version, credentials=observer(**keys))
    findings = asyncio.run(looked)
    echo(json.dumps([asdict(finding) for finding in findings]) if as_json else render(findings))
    sys.exit(exit_code(findings))


@click.command(
    epilog="\b\nExamples:\n  p2pfl status\n  p2pfl status http://192.168.1.5:4000\n"
    "  p2pfl status --json | jq .accuracy\n  p2pfl status --key-file swarm.key"
)
@click.argument("url", required=False)
@looking
@click.option("--json", "as_json", is_flag=True, help="Print the raw JSON, one line for each node.")
def status(url: str | None, interfaces: tuple[str, ...], as_json: bool, **keys: str | None) -> None:
    """Show what one node is doing; without URL, every node that mDNS finds.

    Nodes of a swarm with a key tell only who has it.
    """
    from p2pfl.cli.resolve import address_of, nearby
    from p2pfl.lan.status_request import request_statuses

    credentials = observer(**keys)
    if url is not None:
        addresses = [address_of(url, credentials)]
    else:
        seen = asyncio.run(nearby(interfaces, credentials))
        addresses = [one.addresses[0] for one in seen]
    answers = asyncio.run(request_statuses(addresses, credentials, _STATUS_TIMEOUT_S))
    # mDNS remembers for minutes who died without a goodbye
    silent = [answer for answer in answers if answer.outcome != "node"]
    if len(silent) == len(answers):
        raise NetworkError(f"{silent[0]}; start a node there, or give the address that it prints")
    for answer in answers:
        if answer in silent:
            echo(f"p2pfl: {one_line(str(answer))}", err=True)
        else:
            echo(json_text(answer.status) if as_json else format_status(answer.status))


def format_status(found: Mapping[str, Any]) -> str:
    """One node's status as aligned lines; others chose some of its texts.

    Raises:
        NetworkError: it is not as this version knows it.
    """
    try:
        return "\n".join([*map(one_line, _lines(found)), ""])
    except _NO_STATUS as error:
        raise NetworkError(
            f"its status is not as this version ({p2pfl.__version__}) knows it "
            f"({type(error).__name__}: {error}); --json prints it as it is"
        ) from None


def _lines(found: Mapping[str, Any]) -> Iterator[str]:
    from p2pfl.lan.keys import group_digits

    asked, answered = found["exchanges"]["initiator"], found["exchanges"]["responder"]
    accuracy = "" if found["accuracy"] is None else f"accuracy {found['accuracy']:.3f}, "
    loss = "not trained yet" if found["loss"] is None else f"loss {found['loss']:.4g}"
    access = "only members, over TLS" if found["is_keyed"] else "open: anybody may join"
    yield (
        f"node       {found['name']} ({found['node'][:8]}), swarm '{found['swarm']}', p2pfl "
        f"{found['version']}, up {found['uptime_s']:.0f} s, start {found['incarnation']}"
    )
    yield f"id         {group_digits(found['node'])}"
    yield f"trust      {access}; {found['fault_model']}"
    yield (
        f"model      {found['parameters']:,} weights, layout {found['layout']}, age {found['age']}"
    )
    yield (
        f"training   {found['state']}: {accuracy}{loss}, cycle {found['cycles']} "
        f"({found['cycle_steps']} steps, {found['cycle_s']:.2f} s)"
    )
    yield (
        f"exchanges  asked {_counts(asked)}; answered {_counts(answered)}; "
        f"staleness {found['staleness_cycles']:.2f} cycles"
    )
    yield f"traffic    {size_text(found['bytes_in'])} in, {size_text(found['bytes_out'])} out"
    yield from (f"warning    {sentence}" for sentence in found.get("warnings", ()))
    yield from (f"throttled    {sentence}" for sentence in found.get("throttled", ()))
    if found.get("energy_j") is not None:
        yield f"energy     {found['energy_j']:,.0f} J by this whole machine"
    if found["members"]:
        yield ""
        yield from _table([_member(member, found["neighbours"]) for member in found["members"]])
    others = list(found["incompatible"].items())
    yield from (f"left out   {address}: {why}" for address, why in others[-_SHOWN:])
    if len(others) > _SHOWN:
        yield f"left out   and {len(others) - _SHOWN} more; --json lists all"
    for title, key in (("faults of", "refusals"), ("suspended", "suspended")):
        for peer, reasons in found[key].items():
            yield f"{title}  {peer[:40]}: {_counts(reasons)}"
    yield from (f"denied     {group_digits(node)}" for node in found["denied"])
    if found["faults"]:
        yield f"own faults {_counts(found['faults'])}"


def _member(member: Mapping[str, Any], neighbours: Sequence[str]) -> dict[str, str]:
    return {
        "member": f"{member.get('name') or '?'} ({member['node'][:8]})",
        "address": (member["addresses"] or ["?"])[0],
        "status": member["status"],
        "own steps": f"{member['own_steps']:,}",
        "heard": f"{member['heard_ago_s']:.1f} s ago",
        "neighbour": "yes" if member["node"] in neighbours else "",
    }


def _counts(counts: Mapping[str, int]) -> str:
    return ", ".join(f"{count} {name}" for name, count in counts.items()) or "none"


def _table(rows: Sequence[Mapping[str, str]]) -> Iterator[str]:
    """Aligned columns, below their names."""
    cells = [list(rows[0]), *([one_line(cell) for cell in row.values()] for row in rows)]
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    for line in cells:
        yield "  ".join(map(str.ljust, line, widths)).rstrip()
