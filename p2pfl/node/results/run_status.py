"""The state of the run and its result, as the status tells them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from p2pfl.core.membership.peer_table import PeerTable
from p2pfl.core.results.roster import Roster, is_behind_old_host
from p2pfl.core.results.seal import Seal
from p2pfl.node.results.sealer import Sealer
from p2pfl.support.units import count_text, list_text

_MAIN_SCORES = {"auc": "AUC", "r2": "R²", "accuracy": "accuracy"}


def describe_run(sealer: Sealer) -> dict[str, Any]:
    """Return the entry `progress` of the status."""
    sealing, stored = sealer.sealing, sealer.results.sealed
    state, text = _state(sealer)
    result = None
    if (seal := sealing.ledger.result) is not None and stored is not None:
        result = {
            "id": seal.model_id,
            "sites": sorted(site.name for site in seal.candidate.sites),
            "score": score_text(seal),
            "ago_s": round(sealer.results.today() - stored.provenance.at, 3),
        }
    return {"state": state, "text": text, "members": sealing.members or None, "result": result}


def score_text(seal: Seal) -> str:
    """The main score of a seal over all sites that tell theirs; empty if none does."""
    rows = count_text(sum(receipt.test_rows for receipt in seal.receipts), "held-out row")
    for name, title in _MAIN_SCORES.items():
        if (value := seal.mean_score(name)) is not None:
            return f"{title} {value:.3f}, the sites' mean on {rows}"
    return "" if seal.loss is None else f"loss {seal.loss:.3g}, the sites' mean on {rows}"


def _state(sealer: Sealer) -> tuple[str, str]:
    sealing, roster = sealer.sealing, sealer.sealing.roster
    own = sealing.ledger.own
    if (final := sealing.final) is not None:
        text = f"the run has ended with model {final.model_id}"
        if lacking := sealer.departure.lacking(final):
            text += f"; passing it on to {list_text(lacking)}"
        return "ended", text
    if sealing.ending:
        text = f"ending, since {sealing.ending}"
        if late := sealing.overdue():
            text += f"; waiting for {_names(late)} to sign"
        return "ending", text
    if own.is_urgent:
        return "waiting", "asked for the end; in robust mode more than half of the sites must"
    if roster.missing and own.ending and not sealing.members:
        return "waiting", f"waiting for {_names(roster.missing)}, to end the run"
    if roster.missing and sealing.members and sealing.waiting_left_s > 0:
        minutes = f"{sealer.config.stop.wait_minutes:g} min"
        return "waiting", f"waiting for {_names(roster.missing)}, {minutes} at most"
    if (short := sealing.members - len(roster.sites)) > 0:
        here = list_text(sorted(site.name for site in roster.sites)) or "none"
        text = f"waiting for {count_text(short, 'more site')}; here: {here}"
        is_known = sealing.pace.is_settled(sealer.state.own_steps)  # statements have arrived
        return "waiting", text + _unable(roster, sealer.peers) * is_known
    if sealing.is_held_up:
        return "waiting", f"training, but sealing nothing until {_names(roster.awaited)} can again"
    if sealing.members:
        return "training", f"training at {count_text(len(roster.sites), 'site')} until no gain"
    return "training", "training until stopped; --members or `p2pfl finish` gives the run an end"


def _unable(roster: Roster, peers: PeerTable) -> str:
    cut_off = [node for node in roster.unable if is_behind_old_host(node, peers)]
    if cut_off:
        host = peers.peer(peers.reachability.indirect[cut_off[0]].via).name
        return f". Sealed models do not pass {host}: upgrade p2pfl there"
    if roster.unable:
        return f". Not counted: {_names(roster.unable)} (an earlier p2pfl, or a training loop)"
    return ""


def _names(names: Mapping[str, str]) -> str:
    return list_text(sorted(names.values()))
