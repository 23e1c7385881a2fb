"""The state of the run and its result, as the status tells them."""

from __future__ import annotations

import math
from collections.abc import Mapping
from itertools import islice
from typing import Any

from p2pfl.core.membership.peer_table import PeerTable
from p2pfl.core.results.provenance import name_of_run
from p2pfl.core.results.seal import SITES_MAX, Receipt, Seal
from p2pfl.gossip.rules.pace import cycle_floor_s
from p2pfl.results.seals.rules.phases import TRAINS, Phase
from p2pfl.results.seals.rules.roster import Roster, is_cut_off
from p2pfl.results.seals.sealer import Sealer
from p2pfl.runtime.stop import limit_s
from p2pfl.support.text import printable
from p2pfl.support.units import count_text, list_text, size_text
from p2pfl.support.wall_clock import elapsed_s

_MAIN_SCORES = {"auc": "AUC", "r2": "R²", "accuracy": "accuracy"}
_PERCENT_STEP = 5
"""A terminal prints each new text of the run, once that has stood for a few seconds."""


def describe_run(sealer: Sealer, uptime_s: float) -> dict[str, Any]:
    """Return the entry `progress` of the status."""
    sealing, stored = sealer.sealing, sealer.results.sealed
    state, text = _state(sealer)
    if fault := sealer.results.disk_fault:
        text += f"; the model is not stored, since {fault}"
    result = None
    if (seal := sealing.ledger.result) is not None and stored is not None:
        result = describe_result(seal)
        # a signer has the time by its own clock, but a newcomer has only fetched the model then
        at = stored.provenance.date if sealer.me in seal.signers else seal.candidate.at
        result["ago_s"] = round(elapsed_s(at, sealer.results.today()), 3)
    final = sealer.final
    is_host = not sealing.ledger.own.has_data
    return {
        "state": state,
        "text": text,
        "outlook": _outlook(sealer, uptime_s),
        "members": sealing.members or None,
        "run": sealing.ledger.own.run,
        "is_partial": bool(final and final.is_partial) if is_host else sealer.departure.is_partial,
        "had_ended": sealer.departure.had_ended,
        "result": result,
    }


def describe_result(seal: Seal) -> dict[str, Any]:
    """Return what the status tells of a seal."""
    return {
        "id": seal.model_id,
        "name": name_of_run(seal.candidate.run),
        "sites": sorted(site.name for site in seal.candidate.sites),
        "trained_by": sorted(set(seal.trainers.values())),
        "retired": seal.retired,
        "score": score_text(seal),
        "is_final": seal.is_final,
        "is_partial": seal.is_partial,
        "shortfall": seal.shortfall if seal.is_final else "",
    }


def score_text(seal: Seal) -> str:
    """The main score of a seal over all sites that tell theirs; empty if none does."""
    for name, title in _MAIN_SCORES.items():
        if (value := seal.mean_score(name)) is not None:
            scored = [one for one in seal.receipts if any(m.name == name for m in one.scores)]
            return f"{title} {value:.3f}, {_whose_mean(seal, scored)}"
    scored = [one for one in seal.receipts if one.loss is not None]
    return "" if seal.loss is None else f"loss {seal.loss:.3g}, {_whose_mean(seal, scored)}"


def _whose_mean(seal: Seal, scored: list[Receipt]) -> str:
    """Name the rows behind a score; a site with few rows of a class, for one, gives no AUC.

    They are not added up, since the sites may have one test set.
    """
    counts = sorted(one.test_rows for one in scored)
    rows = count_text(counts[-1], "held-out row")
    if counts[0] < counts[-1]:
        rows = f"{counts[0]:,} to {rows}"
    if len(scored) > 1:
        rows += " each"
    if len(scored) == len(seal.receipts):
        return f"the sites' mean on {rows}"
    mean = "the mean " if len(scored) > 1 else ""
    return f"{mean}on {rows} of {list_text(sorted(one.name for one in scored))}"


def _state(sealer: Sealer) -> tuple[str, str]:
    sealing, roster = sealer.sealing, sealer.sealing.roster
    own = sealing.ledger.own
    if (final := sealer.final) is not None:
        return "ended", _ended(sealer, final)
    if sealing.phase is Phase.TOO_MANY:
        return "training", f"training, but sealing nothing: there are over {SITES_MAX} sites"
    if sealing.phase is Phase.ENDING:
        return "ending", "; ".join([f"ending, since {sealing.ending}", *_holding_up(sealer)])
    if own.is_urgent and own.is_asking and sealing.ledger.is_robust:
        return "waiting", "asked for the end; in robust mode more than half of the sites must"
    if sealing.attendance.doubled:
        return "waiting", _doubled(sealer)
    if sealing.phase is Phase.GATHERING:
        return "waiting", _gathering(sealer) + other_run_text(sealer)
    if roster.missing and sealing.members:
        return "waiting", _awaiting(sealer)
    if roster.missing and own.is_asking:
        return "waiting", f"waiting for {_names(roster.missing)}, to end the run"
    if sealing.phase is Phase.AWAITING:
        absent = _names(roster.awaited)
        return "waiting", f"training; the result is not updated until {absent} can train again"
    if len(roster.sites) < sealing.members:  # as when a site has been restarted with --no-seal
        return "waiting", _gathering(sealer)
    if sealing.members:
        until = "no gain" if sealer.learner.budget is None else "half have spent their budgets"
        return "training", f"training at {count_text(len(roster.sites), 'site')} until {until}"
    text = "training until stopped; --members or `p2pfl finish` gives the run an end"
    return "training", text + other_run_text(sealer)


def _holding_up(sealer: Sealer) -> list[str]:
    """Say what an end that takes unusually long is waiting for."""
    sealing = sealer.sealing
    if not (sealing.situation.can_store and (late := sealing.overdue())):
        return []
    opened = sealing.open_proposal()
    if stalled := sealing.attendance.stalled:
        return [f"waiting for {_names(stalled)} to answer again, or the result may be partial"]
    if sealer.averaging.is_busy:
        copies = (_copying(sealer, model) for model in sealer.averaging.sources())
        return ["averaging the sites' models", *islice(filter(None, copies), 1)]
    models = [seal.candidate.model for seal in sealing.seals.better()]
    models += [opened[1].base] if opened else []
    copying = next(filter(None, (_copying(sealer, model) for model in reversed(models))), "")
    others = {node: name for node, name in late.items() if node != sealer.me}
    texts = [f"waiting for {_names(others)} to sign" if others else "", copying]
    return [text for text in texts if text] or ["this site has yet to sign"]


def _copying(sealer: Sealer, model: bytes) -> str:
    """Say how far a model has come on its way to this node, or to the slowest that gets it here."""
    copies, peers = sealer.copies, sealer.peers
    outgoing = {peer: one for peer, one in copies.outgoing(model).items() if peers.is_member(peer)}
    if (incoming := copies.incoming(model)) is not None:
        text, (share, is_unsteady) = "fetching the model", incoming
    elif outgoing:
        peer = min(outgoing, key=lambda one: outgoing[one][0])
        text = f"copying the model to {printable(peers.peer(peer).name)}"
        share, is_unsteady = outgoing[peer]
    else:
        return ""
    percent = int(100 * share) // _PERCENT_STEP * _PERCENT_STEP
    text += f", {percent}% of {size_text(4 * copies.layout.size)} so far"
    return f"{text}, over a link that loses packets or stalls" if is_unsteady else text


def _outlook(sealer: Sealer, uptime_s: float) -> str:
    """Say how long the run may still take; empty if nothing is known of that."""
    sealing = sealer.sealing
    if not (sealing.members and sealing.ledger.own.has_data and sealing.phase in TRAINS):
        return ""
    most_s = limit_s(sealer.config.stop) - uptime_s
    expected_s, condition = _expected_end(sealer)
    parts = []
    if expected_s < most_s:
        parts.append(f"about {rough_time(expected_s)}, {condition}")
    if most_s < math.inf:
        parts.append(f"at most {rough_time(most_s)}, by the time limit")
    return f"time left: {'; '.join(parts)}" if parts else ""


def _expected_end(sealer: Sealer) -> tuple[float, str]:
    """The seconds until the run ends by itself, and what that assumes."""
    sealing, budget = sealer.sealing, sealer.learner.budget
    if sealing.phase is not Phase.TRAINING:
        return math.inf, ""
    if budget is not None:
        planned_s = 3600 * budget.config.hours / budget.config.steps
        step_s = max(planned_s, cycle_floor_s(sealer.config, is_loop=sealer.learner.is_loop))
        return budget.steps_left * step_s, "if all sites keep the pace that is planned here"
    if (at := sealing.plateau.expected_at) is not None:
        return at - sealer.clock(), "unless the model improves further"
    return math.inf, ""


def rough_time(seconds: float) -> str:
    """Round a time that is left up to minutes or hours."""
    minutes = max(math.ceil(seconds / 60), 1)
    return f"{minutes} min" if minutes <= 120 else f"{math.ceil(minutes / 60)} hours"


def _ended(sealer: Sealer, final: Seal) -> str:
    text = f"the run has ended with model {final.model_id}"
    if final.is_partial:
        text = f"the result is partial, as {final.shortfall}; it is model {final.model_id}"
    if copying := _copying(sealer, final.candidate.model):
        return f"{text}; {copying}"
    if not (lacking := sealer.departure.lacking(final)) or sealer.hosting is not None:
        return text
    if sealer.departure.had_ended:
        return f"{text}; keeping it ready for {list_text(lacking)}, until Ctrl-C"
    return f"{text}; passing it on to {list_text(lacking)}"


def _gathering(sealer: Sealer) -> str:
    sealing, roster = sealer.sealing, sealer.sealing.roster
    here = list_text(roster.names) or "none"
    short = max(sealing.members - len(roster.sites), 1)
    awaited = list_text(sealing.attendance.lacking) or count_text(short, "more site")
    run = sealing.ledger.own.run
    text = f"waiting for {awaited}{f' to join run {run}' if run > 1 else ''}; here: {here}"
    if sealing.pace.is_settled(sealer.state.own_steps):  # by now all statements have arrived
        text += _unable(roster, sealer.peers)
    return text


def _doubled(sealer: Sealer) -> str:
    attendance = sealer.sealing.attendance
    text = f"waiting, since several nodes are called {list_text(attendance.doubled)}"
    if attendance.lacking:
        text += f" and none {list_text(attendance.lacking)}"
    return f"{text}; stop the one with the wrong name, and start it as its own site"


def _awaiting(sealer: Sealer) -> str:
    roster = sealer.sealing.roster
    text = f"waiting for {_names(roster.missing)}"
    if sealer.hosting is not None:
        return text
    text += f", {sealer.sealing.terms.wait_s / 60:g} min at most"
    if len(roster.sites) == 1 and sealer.is_alone_since_start:
        text += "; if the others have ended meanwhile, ask one of them to start its node again"
    return text


def other_run_text(sealer: Sealer) -> str:
    """Tell a site that has come too late why the others have no part in its run."""
    ledger = sealer.sealing.ledger
    if not (ledger.other_ends and ledger.own.has_data) or len(sealer.sealing.roster.sites) > 1:
        return ""
    names = _names(ledger.other_ends[-1].sites)
    return f". The run of {names} has ended without this site, so this is a new one"


def _unable(roster: Roster, peers: PeerTable) -> str:
    cut_off = [node for node in roster.unable if is_cut_off(node, peers)]
    if cut_off:
        host = peers.peer(peers.reachability.indirect[cut_off[0]].via).name
        return f". Sealed models do not pass {host}, which does not seal"
    if roster.unable:
        return f". Not counted: {_names(roster.unable)} (a training loop, or seal = false)"
    return ""


def _names(names: Mapping[str, str]) -> str:
    return list_text(sorted(names.values()))
