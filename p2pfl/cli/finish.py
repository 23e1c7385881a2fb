"""`p2pfl finish`: ends a swarm's run from any one of its nodes."""

from __future__ import annotations

import os
import sys
import threading
import time
from pathlib import Path
from typing import TYPE_CHECKING

import click

from p2pfl.cli.models import saved_node_argument
from p2pfl.cli.options import PARTIAL, quiet_option
from p2pfl.cli.output import echo
from p2pfl.cli.resolve import credentials_for, find_running, is_running
from p2pfl.errors import P2pflError, StateError
from p2pfl.support import system
from p2pfl.support.text import one_line

if TYPE_CHECKING:
    from p2pfl.core.results.provenance import Sealed

_POLL_S = 0.25
_PATIENCE_S = 60.0
_STATUS_S = 5.0


@click.command(
    epilog="""\b
Example:
  p2pfl finish north
  p2pfl report north --out report.html
"""
)
@saved_node_argument("state_dir", must_run=True)
@quiet_option
def finish(state_dir: Path, quiet: bool) -> None:
    """End the run now: all sites seal one model, and their nodes stop.

    Any running node of the swarm will do, also a member without data. Sites that are away are not
    waited for; the result is then the best model that they had signed. The exit status is 3 if that
    result is partial.
    """
    from p2pfl.storage import state_files

    if not is_running(state_dir):
        raise StateError(_why_not_running(state_dir))
    before = _final(state_dir)
    try:
        is_taken = state_files.ask_node(state_dir / state_files.FINISH_REQUEST)
    except OSError as error:
        raise StateError(f"cannot write to {state_dir}: {error.strerror}") from None
    if not is_taken:
        raise StateError(
            f"the node of {state_dir} takes no part in sealing, as with a training loop without "
            "swarm.epochs, a roster, --no-seal or kept_models_bytes = 0; give another, or use "
            "Ctrl-C"
        )
    if not quiet:
        echo("the sites are sealing their last model; Ctrl-C does not stop that")
    result = _await_result(state_dir, before)
    if result.shortfall:
        echo(
            one_line(f"the result is partial, as {result.shortfall}; it is model {result.model_id}")
        )
        sys.exit(PARTIAL)
    if not quiet:
        echo(f"the run has ended with model {result.model_id}")


def _await_result(state_dir: Path, before: Sealed | None) -> Sealed:
    """Wait for the end of the node's present run; `before` may be that of an earlier one.

    Raises:
        StateError: the node stops without a result, or it takes too long.
    """
    gives_up_at = time.monotonic() + _PATIENCE_S
    while time.monotonic() < gives_up_at:
        was_running = is_running(state_dir)
        result = _final(state_dir)
        if result is not None and (result != before or _says_ended(state_dir)):
            return result
        if not was_running:
            raise StateError(f"the node of {state_dir} stopped before the end; start it again")
        threading.Event().wait(_POLL_S)
    raise StateError(
        f"the run has not ended after {_PATIENCE_S:.0f} s; the request stands, and `p2pfl status "
        f"{state_dir}` says what it waits for"
    )


def _final(state_dir: Path) -> Sealed | None:
    """The node's newest seal, if that has ended a run."""
    from p2pfl.storage.kept_models import list_models

    listing = list_models(state_dir)
    sealed = listing.sealed.provenance.sealed if listing.sealed else None
    return sealed if sealed and sealed.is_final else None


def _says_ended(state_dir: Path) -> bool:
    """Whether the node's status says that its run has ended; False if it does not answer."""
    from p2pfl.lan.transport.status_request import request_statuses

    try:
        credentials = credentials_for(str(state_dir))
        seen = system.run(find_running(str(state_dir), (), credentials))[0].nodes[0]
        (answer,) = system.run(request_statuses(seen.addresses[:1], credentials, _STATUS_S))
    except P2pflError:
        return False
    progress = answer.status.get("progress") if answer.outcome == "node" else None
    return isinstance(progress, dict) and progress.get("state") == "ended"


def _why_not_running(state_dir: Path) -> str:
    from p2pfl.access.files import desk_files
    from p2pfl.storage.identity import IDENTITY

    if desk_files() and not os.path.lexists(state_dir / IDENTITY):
        return (
            f"{state_dir} is no node of this device, and a desk cannot end a run; type this on a "
            "member's device"
        )
    if (result := _final(state_dir)) is not None and not result.shortfall:
        return f"the run of {state_dir} has ended already, with model {result.model_id}"
    return f"no node runs in {state_dir}; give the name or state directory of one that does"
