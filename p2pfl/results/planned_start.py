"""Whether a node with a plan goes on with the run of its checkpoint, or begins the next one.

Whoever starts a script again after its end means it to train. A task's node may be restarted by a
service manager, and so needs `next_run`. That option leaves an unfinished run only for another
plan, since it may stay in a command that is repeated after a crash.
"""

from __future__ import annotations

import logging
from base64 import b64decode

from p2pfl.config import StopConfig
from p2pfl.core.results.provenance import Provenance
from p2pfl.errors import ConfigError
from p2pfl.node.components import Components
from p2pfl.results.rules.progress import run_of, unpack_entries
from p2pfl.results.rules.trainers import key_of

log = logging.getLogger(__name__)


def saved_map(saved: Provenance) -> bytes:
    """Return the packed map of a checkpoint; empty if it has none."""
    try:
        return b64decode(saved.progress)
    except ValueError:
        return b""


def next_run_option(node: Components) -> str:
    """Name `stop.next_run` as this node's user writes it."""
    return "join(next_run=True)" if node.learner.is_loop else "--next-run"


def starting_run(
    node: Components, stop: StopConfig, saved: bytes, result: Provenance | None
) -> int:
    """Return the lowest number that the run may have, given the saved map and the newest seal.

    Raises:
        ConfigError: the plan has shrunk, so the batches so far would cut the run short.
    """
    assert node.learner.plan is not None
    plan, run = node.learner.plan.batches, run_of(saved)
    before = unpack_entries(saved).get(key_of(node.id))
    is_same = before is not None and before.plan == plan
    sealed = result.sealed if result and result.run >= run else None
    if result and sealed and (sealed.is_final or sealed.is_interim):
        is_complete = sealed.is_final and not sealed.shortfall
        is_to_complete = is_same and result.run == run and not is_complete
        by_default = node.learner.is_loop and not is_to_complete
        run = result.run + (by_default if stop.next_run is None else stop.next_run)
    elif before is None or not before.batches or stop.run_number > run:
        pass
    elif stop.next_run and not is_same:
        run += 1
    elif plan < before.plan:
        raise ConfigError(
            f"run {run} was planned with {before.plan:,} batches, but these epochs have {plan:,}; "
            "give the whole count and the same data to go on where it stopped, or "
            f"{next_run_option(node)} for a new run"
        )
    elif not is_same:
        log.warning("run %d goes on with %d batches in place of %d", run, plan, before.plan)
    elif stop.next_run:
        log.warning("run %d has not ended, so it goes on despite %s", run, next_run_option(node))
    return max(run, stop.run_number)
