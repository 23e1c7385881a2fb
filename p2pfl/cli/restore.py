"""`p2pfl restore`: continues a swarm from a kept model, or has it begin anew."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from p2pfl.cli.costs import announce_costs
from p2pfl.cli.models import describe_provenance
from p2pfl.cli.options import json_option, quiet_option
from p2pfl.cli.output import echo
from p2pfl.cli.targets import Local, Target, target_argument
from p2pfl.core.generations import GENERATION_MAX, generation_of, steps_of
from p2pfl.support.text import one_line
from p2pfl.support.units import list_text

if TYPE_CHECKING:
    from p2pfl.core.results.provenance import Provenance

_SHOWN = 20


@click.command(
    epilog="""\b
Examples:
  p2pfl models laptop
  p2pfl restore laptop 3fa91c
  p2pfl restore laptop initial
  p2pfl restore 192.168.1.5:4000 best
"""
)
@target_argument
@click.argument("model", metavar="sealed|best|shared|initial|ID")
@json_option
@quiet_option
def restore(target: Target, model: str, as_json: bool, quiet: bool) -> None:
    """Continue the swarm from a model that a node has kept, or begin anew.

    First stop or deny the member that has spoilt the model, or it does so again. All others take
    the model over, so one node is enough, and it may run. `initial` begins anew from the initial
    weights, at a running node. Each node keeps the model that is replaced. No privacy budget begins
    anew, so a swarm that has spent its own cannot train the initial weights.

    With --fault-model byzantine no node trusts a single one: stop them all, and restore on each.
    """
    from p2pfl.cli.resolve import is_running
    from p2pfl.cli.restore_scores import doubts, score_entries, score_lines
    from p2pfl.core.results.listing import model_id
    from p2pfl.fleet.restore_rules import INITIAL

    model = INITIAL if model.lower() == INITIAL else model
    stopped = (
        target.state_dir if isinstance(target, Local) and not is_running(target.state_dir) else None
    )
    announces = model == INITIAL and stopped is None and not as_json
    costs = announce_costs(target, INITIAL) if announces else []
    restored, replaced, answer = (
        _at_stopped_node(stopped, model) if stopped else _at_running_node(target, model)
    )
    undo = replaced and model_id(replaced)
    warnings = [] if model == INITIAL else doubts(restored, replaced, target.listing())
    if not costs:  # else they were announced before the restore
        warnings += answer["doubts"]
    if as_json:
        facts = {"model": model, "age": steps_of(restored.age), "replaced": undo}
        reach = {key: answer[key] for key in ("told", "pending", "indirect") if key in answer}
        echo(json.dumps(facts | score_entries(restored, replaced) | reach | {"warnings": warnings}))
        return
    if not quiet:
        has_score = restored.sealed is not None
        what = describe_provenance(model.lower(), restored, has_score=has_score)
        echo(
            "the swarm begins anew from the initial weights"
            if model == INITIAL
            else f"restored {what}"
        )
        scores = [] if model == INITIAL else score_lines(restored, replaced)
        for line in (*scores, *_next_steps(stopped, answer)):
            echo(line)
        if undo is not None:
            echo(f"to undo this: p2pfl restore {target.word} {undo}")
    for warning in (*warnings, *_unconfirmed(answer)):
        echo(f"warning: {warning}", err=True)


def _at_running_node(
    target: Target, model: str
) -> tuple[Provenance, Provenance | None, Mapping[str, Any]]:
    from p2pfl.storage import provenance_text, state_files

    fix = "stop it, restore, and start it again"
    answer = target.ask(state_files.RESTORE_REQUEST, model, fix)
    texts = answer["provenances"]
    restored, replaced = (provenance_text.decode({provenance_text.KEY: one}) for one in texts)
    return restored, replaced, answer


def _at_stopped_node(
    state_dir: Path, model: str
) -> tuple[Provenance, Provenance | None, Mapping[str, Any]]:
    from p2pfl.storage.kept_models import list_models
    from p2pfl.storage.restore import restore as restore_model

    ages = [one.provenance.age for one in list_models(state_dir).models]
    found, replaced = restore_model(state_dir, model)
    doubts = []
    if generation_of(max(ages, default=0)) >= GENERATION_MAX:
        doubts = [
            "this swarm's count of restores is used up, so no other node takes this model over; "
            "stop them all, and restore on each"
        ]
    return found.saved.provenance, replaced, {"doubts": doubts}


def _next_steps(stopped: Path | None, answer: Mapping[str, Any]) -> Iterator[str]:
    if stopped is not None:
        yield f"{_how_to_go_on(stopped)}: the other nodes then take this model over"
        return
    if answer["told"]:
        yield one_line(f"taken over by {list_text(answer['told'], _SHOWN)}")
    if answer["indirect"]:
        yield one_line(f"a relay passes it on to {list_text(answer['indirect'], _SHOWN)}")
    yield "members that are away take it over when they return"


def _unconfirmed(answer: Mapping[str, Any]) -> Iterator[str]:
    if names := list_text(answer.get("pending", []), _SHOWN):
        yield one_line(
            f"not yet confirmed by {names}; leave this node running, and it passes it on"
        )


def _how_to_go_on(state_dir: Path) -> str:
    """Sites whose run has ended take no model, so they have to begin the next one."""
    from p2pfl.storage.kept_models import list_models

    newest = list_models(state_dir).sealed
    seal = newest.provenance.sealed.seal if newest and newest.provenance.sealed else None
    if seal is None or not seal.is_complete:
        return "start the node as before"
    return "the run has ended, so start every site with --next-run"
