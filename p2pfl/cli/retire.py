"""`p2pfl retire`: has a swarm stop waiting for a device that has gone for good."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import click

from p2pfl.cli.completion import state_dirs
from p2pfl.cli.options import json_option, quiet_option
from p2pfl.cli.output import echo
from p2pfl.errors import ConfigError, StateError
from p2pfl.support.text import one_line
from p2pfl.support.units import list_text

_SHOWN = 20


@click.command(
    epilog="""\b
Examples:
  p2pfl retire old-laptop
  p2pfl retire 3fa91c07 --at north
"""
)
@click.argument("member", metavar="MEMBER")
@click.option(
    "--at",
    metavar="NAME|STATE_DIR",
    shell_complete=state_dirs,
    help="A running node of this device. Default: the only one.",
)
@json_option
@quiet_option
def retire(member: str, at: str | None, as_json: bool, quiet: bool) -> None:
    """Have the swarm stop waiting for a device that has gone for good.

    MEMBER is its name or id, as `p2pfl status` shows them. All members learn of it, also those that
    return later, and none keeps that device's classes any longer. A run with --members then ends.
    If the device comes back, it is a member again; --deny keeps it out.
    """
    from p2pfl.lan.storage import state_files

    state_dir = _running_node(at)
    try:
        answer = state_files.ask_question(state_dir / state_files.RETIRE_REQUEST, member)
    except OSError as error:
        raise StateError(f"cannot write to {state_dir}: {error.strerror}") from None
    if answer is None:
        raise StateError(
            f"the node of {state_dir} does not answer, as with an earlier p2pfl; upgrade and "
            "restart it, or give another with --at"
        )
    if as_json:
        echo(json.dumps(answer))
        return
    for line in () if quiet else _outcome(answer):
        echo(one_line(line))
    for line in _doubts(answer):
        echo(one_line(line), err=True)


def _running_node(at: str | None) -> Path:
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


def _outcome(answer: Mapping[str, Any]) -> Iterator[str]:
    name, classes = answer["name"], answer["fading_classes"]
    yield f"{name} ({answer['node'][:8]}) is retired"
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
    if answer["told"]:
        yield f"confirmed by {list_text(answer['told'], _SHOWN)}"
    yield "members that are away learn of it when they return"


def _classes(classes: list[int | str]) -> str:
    return list_text([repr(one) for one in classes], _SHOWN)


def _doubts(answer: Mapping[str, Any]) -> Iterator[str]:
    if names := list_text(answer["unable"], _SHOWN):
        yield (
            f"an earlier p2pfl cannot follow, so the wait goes on at {names}, which may hold up "
            "seals; upgrade there, and at any relay on the way"
        )
    if names := list_text(answer["pending"], _SHOWN):
        yield f"not yet confirmed by {names}; leave this node running, and it passes it on"
    if names := list_text(answer["indirect"], _SHOWN):
        yield f"a relay passes it on to {names}; the same command there says who can follow"
