"""Whether a node with a plan goes on with the run of its checkpoint, or begins the next one.

Whoever starts a script again after its end means it to train. A task's node may be restarted by a
service manager, and so needs `next_run`. That option leaves an unfinished run only for another
plan, since it may stay in a command that is repeated after a crash.
"""

from __future__ import annotations

import logging

import numpy as np

from p2pfl.config import StopConfig
from p2pfl.core.generations import generation_of
from p2pfl.core.parameters import Vector
from p2pfl.core.parameters.initial import beginning_of
from p2pfl.core.plan import Plan, check_size
from p2pfl.core.results.provenance import Provenance
from p2pfl.core.results.seal import Seal, model_digest
from p2pfl.epochs.rules.model.products import matrices_of
from p2pfl.epochs.rules.model.records import pack
from p2pfl.epochs.rules.model.replica import CommonReplica
from p2pfl.epochs.rules.model.snapshot import History, digest_of
from p2pfl.epochs.rules.plan.progress import DONE, Work, work_of
from p2pfl.epochs.rules.plan.remedies import Remedies
from p2pfl.epochs.rules.plan.saved import Saved
from p2pfl.epochs.rules.plan.seats import Seat
from p2pfl.epochs.rules.plan.shortfall import taken_up
from p2pfl.errors import ConfigError
from p2pfl.node.components import Components
from p2pfl.support.text import printable

log = logging.getLogger(__name__)


def next_run_option(node: Components) -> str:
    """Name `stop.next_run` as this node's user writes it."""
    return "join(next_run=True)" if node.learner.is_loop else "--next-run"


def own_seat(node: Components, plan: Plan) -> Seat:
    """Return the entry with which this node announces itself and its plan to the run."""
    name = printable(node.config.name)
    check_size(node.layout.size)
    rows = node.learner.samples if node.config.tells_samples else 0
    terms = plan.epochs, plan.epoch_batches, rows, plan.at_least
    seat = Seat(node.id, node.incarnation, "", name, *terms)
    pass_batches = 1 if plan.is_in_rounds else plan.pass_batches
    return seat._replace(pass_batches=pass_batches, meets_every=plan.meets_every)


def _work(saved: Saved, *newer: Seat) -> dict[str, Work]:
    return work_of({seat.key: seat for seat in (*saved.seats, *newer)}, saved.history.entries)


def starting_run(
    node: Components, seat: Seat, stop: StopConfig, saved: Saved, result: Provenance | None
) -> int:
    """Return the lowest number that the run may have, given the checkpoint and the newest seal.

    Raises:
        ConfigError: the plan has fewer epochs, so the batches so far would cut the run short.
    """
    run, before = saved.run, _work(saved).get(seat.key)
    is_same = before is not None and before.seat.plan == seat.plan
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
    elif seat.plan < before.seat.plan and seat.epochs < before.seat.epochs:
        raise ConfigError(
            f"run {run} was planned with {before.seat.plan:,} batches, but these epochs have "
            f"{seat.plan:,}; give the whole count and the same data to go on where it stopped, or "
            f"{next_run_option(node)} for a new run"
        )
    elif not is_same:
        log.warning(
            "run %d goes on with %d batches in place of %d, and its schedule from %.0f%%",
            run,
            seat.plan,
            before.seat.plan,
            100 * _work(saved, seat)[seat.key].reached / DONE,
        )
    elif stop.next_run:
        log.warning("run %d has not ended, so it goes on despite %s", run, next_run_option(node))
    return max(run, stop.run_number)


def first_remedies(node: Components, saved: Remedies, *, is_same_run: bool) -> Remedies:
    """Return the flags that a member begins with, given those in its checkpoint."""
    train, flags = node.config.train, saved if is_same_run else Remedies.NONE
    if train.freeze_batchnorm and not train.is_auto("freeze_batchnorm"):
        # the weights were fitted to the frozen statistics, so a further run keeps those
        return flags | Remedies.WANTS_FREEZING | saved & Remedies.FREEZE_BATCHNORM
    if train.freeze_batchnorm and Remedies.FREEZE_BATCHNORM in saved ^ flags:
        node.progress.warn_once(
            "the last run ended with BatchNorm frozen, and this one thaws it, which may cost "
            "accuracy; train.freeze_batchnorm = true keeps it frozen"
        )
    return flags


def first_replica(
    node: Components, weights: Vector, saved: Saved, ended: Seal | None
) -> CommonReplica:
    """Make these weights the common model.

    Args:
        saved: the run so far; empty for a new one.
        ended: the seal with which that has ended partial, if it has.
    """
    history = saved.history._replace(age=node.state.age)
    model = model_digest(node.layout.digest, weights)
    if ended is not None and saved.seats and ended.candidate.number >= history.attempt:
        entries = taken_up(_work(saved), history.entries, ended.signers)
        history = History(b"", ended.candidate.number + 1, history.age, entries)
    parts = node.layout.size - node.layout.trained_size, frozenset(matrices_of(node.layout))
    if history.origin and model == saved.model:
        return CommonReplica(history, weights, np.frombuffer(saved.carry, "<f4"), *parts)
    history = history._replace(loaded=beginning_of(node.layout, weights).loaded)
    facts = model, generation_of(history.age), history.attempt, sorted(history.entries)
    return CommonReplica(history._replace(origin=digest_of(pack(facts))), weights, None, *parts)
