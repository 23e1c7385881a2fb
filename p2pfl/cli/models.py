"""`p2pfl models` lists the models that a node has kept."""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import asdict, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from p2pfl.cli.completion import state_dirs
from p2pfl.cli.options import F, UserPath, json_option
from p2pfl.cli.output import echo, table_lines
from p2pfl.cli.targets import Local, Target, target_argument
from p2pfl.core.generations import generation_of, steps_of
from p2pfl.errors import ConfigError
from p2pfl.support.text import one_line
from p2pfl.support.units import count_text, list_text, size_text

if TYPE_CHECKING:
    from p2pfl.core.results.listing import Listed, Listing
    from p2pfl.core.results.provenance import Provenance, Sealed
    from p2pfl.storage.checkpoint_file import CheckpointFile

_OTHER_ROWS = " *"


def saved_node_argument(
    name: str, metavar: str = "NAME|STATE_DIR", *, must_run: bool = False
) -> Callable[[F], F]:
    """An argument that names a node of this device; the command gets the path of its state."""

    def resolved(ctx: click.Context, _: click.Parameter, given: str | None) -> Path | None:
        if given is None or ctx.resilient_parsing:
            return None if given is None else Path(given)
        from p2pfl.cli.resolve import path_of

        return path_of(given, must_run=must_run)

    return click.argument(
        name,
        metavar=metavar,
        type=UserPath(path_type=str),
        callback=resolved,
        shell_complete=state_dirs,
    )


state_dir_argument = saved_node_argument("state_dir")
model_option = click.option(
    "--model",
    metavar="run-N|sealed|best|shared|latest|ID",
    help="One of `p2pfl models`. Default: the swarm's result.",
)


@click.command(
    epilog="""\b
Examples:
  p2pfl models laptop
  p2pfl models 192.168.1.5:4000
  p2pfl export laptop m.safetensors --model best
"""
)
@target_argument
@json_option
def models(target: Target, as_json: bool) -> None:
    """List the models that a node has kept, newest first.

    `run-1`, `run-2` and so on are the results of the swarm's runs. `sealed` is the newest model
    that the sites have signed, `mean` this node's estimate of the swarm's model, `shared` the last
    mean of all members, `latest` this node's own model, and `best` the swarm's best while that is
    served, or else the best on its own test data. The others are a history that thins out with age,
    those that a restore or a peer's model has replaced, and one that teaches absent members'
    classes.
    """
    from p2pfl.storage.kept_models import choose_model, warn_of_damage

    listing = target.listing()
    if not listing.models:
        if isinstance(target, Local):
            choose_model(target.state_dir)  # raises, with the reason
        raise ConfigError(f"{target.word} has saved no model yet; `p2pfl export` has it save one")
    warn_of_damage(listing)
    if as_json:
        entries = [_entry(model, listing) for model in listing.models]
        echo(json.dumps({"default": listing.default, "models": entries}))
        return
    for line in table_lines([row for model in listing.models for row in _rows(model, listing)]):
        echo(line)
    if any(_is_of_other_rows(model, listing) for model in listing.models):
        echo(f"{_OTHER_ROWS.strip()} on other test data than 'best', so not to be compared with it")
    for name, model in listing.results().items():
        if model.provenance.sealed and (shortfall := model.provenance.sealed.shortfall):
            echo(one_line(f"the result of {name} is partial, as {shortfall}"))
    nbytes = size_text(sum(model.nbytes for model in listing.models))
    name, reason, _ = listing.choose()
    if listing.damaged_result():
        echo(f"{nbytes} in all; export needs --model, as the damaged file may hold the result")
    else:
        echo(f"{nbytes} in all; export takes '{name}', as {reason}")


def _names(model: Listed, listing: Listing) -> list[str]:
    return [name for name, named in listing.named().items() if named is model]


def _entry(model: Listed, listing: Listing) -> dict[str, Any]:
    from p2pfl.core.results.provenance import REPLACED
    from p2pfl.storage.provenance_text import time_text

    age, sealed = model.provenance.age, model.provenance.sealed
    provenance = asdict(model.provenance)
    provenance |= {"age": steps_of(age), "generation": generation_of(age)}
    provenance["at"] = model.provenance.date
    del provenance["clock_at"], provenance["score_history"], provenance["origin"]
    provenance["data_mark"] = provenance.pop("node_state")["data_mark"]
    provenance["is_replaced"] = model.reason == REPLACED
    provenance["retired"] = model.provenance.retired
    provenance["denied_trainers"] = model.provenance.denied_trainers
    provenance["sealed"] = sealed and _seal_entry(sealed)
    return {
        "id": model.id,
        "names": _names(model, listing),
        "trained_at": time_text(provenance.pop("at")),
        **provenance,
        "file": str(model.path),
        "file_bytes": model.nbytes,
    }


def _seal_entry(sealed: Sealed) -> dict[str, Any]:
    seal = sealed.seal
    return {
        "model_id": sealed.model_id,
        "is_final": sealed.is_final,
        "is_partial": bool(sealed.shortfall),
        "shortfall": sealed.shortfall,
        "signed_by": seal.signers if seal else {},
    }


def _rows(model: Listed, listing: Listing) -> list[dict[str, str]]:
    """One for each model of a file; a checkpoint may have the swarm's and the own."""
    from p2pfl.core.results.provenance import LATEST, MEAN

    names = _names(model, listing)
    if not model.provenance.has_mean:
        return [_row(model, names, listing)]
    own = replace(model, provenance=model.provenance.of_model(LATEST))
    of_mean = sorted(name for name in names if name != LATEST)
    return [_row(replace(model, id=MEAN), of_mean, listing), _row(own, [LATEST], listing)]


def _row(model: Listed, names: list[str], listing: Listing) -> dict[str, str]:
    from p2pfl.core.results.provenance import REPLACED

    provenance, results = model.provenance, listing.results()
    shown = ", ".join(name for name in names if name not in results)
    result = next((name for name in names if name in results), "")
    is_partial = result and provenance.sealed is not None and provenance.sealed.shortfall
    return {
        "id": model.id,
        "name": f"{shown} (replaced)".strip() if model.reason == REPLACED else shown,
        "result": f"{result} (partial)" if is_partial else result,
        "run": str(provenance.run),
        "time": f"{datetime.fromtimestamp(provenance.date, UTC).astimezone():%Y-%m-%d %H:%M:%S}",
        "age": f"{steps_of(provenance.age):,}",
        "score here": _score_text(provenance) + _OTHER_ROWS * _is_of_other_rows(model, listing),
        "trained by": _trained_by(provenance),
    }


def _is_of_other_rows(model: Listed, listing: Listing) -> bool:
    """Whether its score is known to be of other test data than that of the best model."""
    score, newest = model.provenance.score, listing.best and listing.best.provenance.score
    if not (score and newest):
        return False
    are_named = score.test_set and newest.test_set  # p2pfl up to 0.14 did not name its test data
    return score.test_set != newest.test_set if are_named else score.samples != newest.samples


def _score_text(provenance: Provenance) -> str:
    score = provenance.score
    if score is None:
        return "-"
    return str(score) if score.is_exact else f"- ({score})"


def _trained_by(provenance: Provenance) -> str:
    """Also name the denied, or an operator would take a model from after the denial for clean."""
    if not (denied := provenance.denied_trainers):
        return _contributors(provenance)
    text = _contributors(provenance) if provenance.contributors else "this node"
    when = "earlier" if provenance.knows_trainers else "perhaps"
    # of the other excluded, a model stores only that nobody waited for them
    denials = {one.node for one in provenance.node_state.denials if not one.is_lifted}
    how = "denied" if denied.keys() <= denials else "denied or locked out"
    return one_line(f"{text}; {when} also by {list_text(sorted(denied.values()), 5)} ({how})")


def _contributors(provenance: Provenance) -> str:
    from p2pfl.core.results.provenance import contributors_text

    if not provenance.contributors:
        return "-"
    text = one_line(contributors_text(provenance))
    if provenance.steps_apart:
        return f"{text}, then {count_text(provenance.steps_apart, 'step')} without some of them"
    return text


def describe_model(found: CheckpointFile) -> str:
    """Say which model was chosen, how good it is, and who trained it."""
    from p2pfl.storage.checkpoint_file import CHOSEN_AS

    return describe_provenance(found.about[CHOSEN_AS], found.saved.provenance)


def describe_provenance(name: str, provenance: Provenance, *, has_score: bool = True) -> str:
    """As `describe_model`, for the model of this name."""
    from p2pfl.cli.model_score import score_text

    parts = [f"model '{name}'"]
    if provenance.sealed is not None:
        kind = "final" if provenance.sealed.is_final else "sealed"
        if provenance.sealed.shortfall:
            kind = "partial"
        parts = [f"{kind} model {provenance.sealed.model_id}"]
    if has_score and (score := score_text(provenance)):
        parts.append(score)
    if provenance.contributors or provenance.denied_trainers:
        parts.append(f"trained by {_trained_by(provenance)}")
    if provenance.retired:
        parts.append(one_line(f"retired: {list_text(provenance.retired, 5)}"))
    return ", ".join(parts)


def check_trained(state_dir: Path, found: CheckpointFile, choice: str | None) -> None:
    """Stop at an untrained model, which looks like any other; warn of one that was asked for.

    Raises:
        ConfigError: it is untrained, and `choice` is None.
    """
    from p2pfl.core.results.provenance import REPLACED
    from p2pfl.fleet.restore_rules import is_untrained
    from p2pfl.storage.kept_models import list_models

    if not is_untrained(found.saved.age):
        return
    text = "this model is untrained, as the swarm has taken no step on it"
    for model in list_models(state_dir).models:  # the newest first
        if model.reason == REPLACED and not is_untrained(model.provenance.age):
            text += f"; --model {model.id} takes the last trained one that was replaced"
            break
    if choice is None:
        name = found.about["chosen_as"]
        raise ConfigError(f"{text}; let it train, or take it all the same with --model {name}")
    echo(f"warning: {text}", err=True)


def _trained_on_without(provenance: Provenance, latest: Provenance | None) -> list[str]:
    """Name the denied and the retired trainers of a model that has trained on without them.

    Args:
        latest: of the node's checkpoint, since a sealed model does not store who was denied.
    """
    seal = provenance.sealed.seal if provenance.sealed else None
    state = (latest if seal and latest else provenance).node_state
    trainers, together = tuple(provenance.trained_by), provenance.contributors
    names = {node: provenance.trained_by.get(node, node[:8]) for node in state.excluded}
    names |= {one.node: one.name for one in state.retirements if not one.has_returned}
    names |= {one.node: one.name for one in state.denials if not one.is_lifted}
    if seal is not None:  # its contributors are all who have ever trained it
        names |= seal.retired_by_id
        together = {n: s for n, s in seal.candidate.roster.items() if n not in seal.retired_by_id}
    elif provenance.has_drifted:
        together = {}
    is_known = bool(trainers) and provenance.run == 1
    return sorted(
        f"{name} ({node[:8]})"
        for node, name in names.items()
        if node not in together and (node.startswith(trainers) or not is_known)
    )


def choice_notes(state_dir: Path, found: CheckpointFile, choice: str | None) -> list[str]:
    """Say what the user should know about a chosen model and its alternatives."""
    from p2pfl.core.results.score import figure_of
    from p2pfl.results.score_watch import least_fall
    from p2pfl.storage.kept_models import is_picked_privately, list_models

    if is_picked_privately(found):
        return ["private test data picked this model: epsilon does not cover that, so keep it here"]
    listing = list_models(state_dir)
    sealed = found.saved.provenance.sealed
    notes = []
    if sealed is not None and sealed.shortfall:
        notes.append(one_line(f"this result is partial, as {sealed.shortfall}"))
    newest = listing.latest.provenance if listing.latest else None
    if names := list_text(_trained_on_without(found.saved.provenance, newest), 5):
        why = "since the others have trained on without them"
        notes.append(one_line(f"it may lack the classes that only {names} had, {why}"))
    if choice is not None or listing.latest is None:
        return notes
    chosen, latest = found.saved.provenance, listing.latest.provenance
    if sealed is not None and sealed.is_final:
        if latest.run > chosen.run:
            notes.append(f"this is the result of run {chosen.run}; run {latest.run} has none yet")
        return notes
    if sealed is not None and sealed.is_interim:
        notes.append("the run has not ended, so its result may be another model")
    if chosen.steps_apart:
        notes.append("it may have forgotten what only the missing members knew")
        if listing.shared is not None:
            notes[-1] += (
                f"; --model shared takes the last of all, age "
                f"{steps_of(listing.shared.provenance.age)}"
            )
    elif latest.steps_apart and latest.age > chosen.age:
        notes.append(
            f"the latest has {count_text(latest.steps_apart, 'more step')}, but without some of "
            f"them, and may have forgotten what they knew; --model {latest.present} takes it"
        )
    best, score = listing.best and listing.best.provenance.score, chosen.score
    is_rival = best and score and best.is_comparable(score) and not score.beats(best)
    if best and score and is_rival and figure_of(best) - figure_of(score) > least_fall(best):
        notes.append(f"--model best has {best} on this node's test data")
    return notes
