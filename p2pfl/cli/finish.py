"""`p2pfl finish`: ends a swarm's run from any one of its nodes."""

from __future__ import annotations

import threading
import time
from pathlib import Path
from typing import TYPE_CHECKING

import click

from p2pfl.cli.models import state_dir_argument
from p2pfl.cli.options import quiet_option
from p2pfl.cli.output import echo
from p2pfl.errors import StateError

if TYPE_CHECKING:
    from p2pfl.core.results.provenance import Sealed

_POLL_S = 0.25
_PATIENCE_S = 60.0


@click.command(
    epilog="""\b
Example:
  p2pfl finish north
  p2pfl report north --out report.html
"""
)
@state_dir_argument
@quiet_option
def finish(state_dir: Path, quiet: bool) -> None:
    """End the run now: all sites seal one model, and their nodes stop.

    Any running node of the swarm will do, also a member without data. Sites that are away are not
    waited for; the result is then the best model that they had signed.
    """
    from p2pfl.lan.storage import state_files

    if not _is_running(state_dir):
        raise StateError(_why_not_running(state_dir))
    try:
        is_taken = state_files.ask_node(state_dir / state_files.FINISH_REQUEST)
    except OSError as error:
        raise StateError(f"cannot write to {state_dir}: {error.strerror}") from None
    if not is_taken:
        raise StateError(
            f"the node of {state_dir} takes no part in sealing, as with an earlier p2pfl, a "
            "training loop, a roster, --no-seal or kept_models_bytes = 0; give another, or use "
            "Ctrl-C"
        )
    if not quiet:
        echo("the sites are sealing their last model; Ctrl-C does not stop that")
    result = _await_result(state_dir)
    if not quiet:
        echo(f"the run has ended with model {result.model_id}")


def _await_result(state_dir: Path) -> Sealed:
    """Raises `StateError` if the node stops without one, or it takes too long."""
    gives_up_at = time.monotonic() + _PATIENCE_S
    while time.monotonic() < gives_up_at:
        is_running = _is_running(state_dir)
        if (result := _final(state_dir)) is not None:
            return result
        if not is_running:
            raise StateError(f"the node of {state_dir} stopped before the end; start it again")
        threading.Event().wait(_POLL_S)
    raise StateError(
        f"the run has not ended after {_PATIENCE_S:.0f} s, but will; `p2pfl status {state_dir}` "
        "says for whom it waits"
    )


def _final(state_dir: Path) -> Sealed | None:
    """The seal with which the node's run has ended."""
    from p2pfl.core.results.provenance import SEALED
    from p2pfl.lan.storage.kept_models import list_models

    listing = list_models(state_dir)
    sealed = listing.sealed.provenance.sealed if listing.sealed else None
    return sealed if sealed and sealed.is_final and listing.default == SEALED else None


def _is_running(state_dir: Path) -> bool:
    from p2pfl.lan.storage.identity import is_in_use

    try:
        return is_in_use(state_dir)
    except OSError:
        return False


def _why_not_running(state_dir: Path) -> str:
    if (result := _final(state_dir)) is not None:
        return f"the run of {state_dir} has ended already, with model {result.model_id}"
    return f"no node runs in {state_dir}; give the name or state directory of one that does"
