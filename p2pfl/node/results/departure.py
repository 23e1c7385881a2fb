"""When a node may leave: not before the others have the model that it leaves with."""

from __future__ import annotations

import math

from p2pfl.config import NodeConfig
from p2pfl.core.membership.peer_table import PeerTable
from p2pfl.core.results.roster import can_seal
from p2pfl.core.results.seal import Seal
from p2pfl.core.results.sealing import Sealing
from p2pfl.support.units import list_text

_PARTING_S = 1.0
"""For this node's last statement to spread."""
_GREETING_S = 5.0
"""A node that is started after the end stays so long, for a site that still lacks the result."""
_LAST_SEAL_S = 15.0
_UNOBTAINABLE_S = 60.0


class Departure:
    """Decides when, and with which words, a node with data ends.

    Attributes:
        is_stopping: a stop condition of this node holds.
    """

    def __init__(self, sealing: Sealing, peers: PeerTable, config: NodeConfig, now: float) -> None:
        self.is_stopping = False
        self._sealing = sealing
        self._peers = peers
        self._wait_s = 60 * config.stop.wait_minutes
        self._shares_stats = config.shares_stats
        self._started_at = now
        self._had_ended = sealing.final is not None
        self._own_reason = ""
        self._stops_at = math.inf
        self._ended_at = math.inf
        self._leaves_at = math.inf
        self._received = 0
        self._received_at = now

    @property
    def halts_training(self) -> bool:
        """Whether further steps could no longer enter the result."""
        sealing = self._sealing
        return self.is_stopping or bool(sealing.ending) or sealing.final is not None

    @property
    def is_parting(self) -> bool:
        """Whether it is about to go, and would miss the seal of what it signed now."""
        return self._leaves_at < math.inf

    def on_stop(self, reason: str, now: float) -> bool:
        """A stop condition holds; return whether the node stays until `reason` says otherwise.

        It ends a run that has an end. Otherwise the node leaves alone, after one last seal.
        """
        sealing = self._sealing
        if not sealing.ledger.own.has_data:
            return False
        if self.is_stopping or sealing.final is not None:
            return True
        if sealing.members:
            told = reason if self._shares_stats else "a stop condition holds"  # it may name a score
            sealing.finish(f"at {sealing.ledger.own.name}, {told}")
        elif not sealing.ask_for_seal():
            return False
        self.is_stopping = True
        self._own_reason = reason
        self._stops_at = now + _LAST_SEAL_S
        return True

    def lacking(self, seal: Seal) -> list[str]:
        """The names of those who are still to get a seal's model."""
        ledger, peers = self._sealing.ledger, self._peers
        holders = ledger.holders(seal)
        others = {n: one for n, one in ledger.statements.items() if n not in (*holders, ledger.me)}
        fitting = (node for node, one in others.items() if one.layout == seal.candidate.layout)
        lacking = [node for node in fitting if peers.is_member(node) and can_seal(node, peers)]
        is_kept = any(peers.is_member(n) and not ledger.statements[n].has_data for n in holders)
        if seal.is_final and not (is_kept or self._had_ended):
            signers = (site.node for site in seal.candidate.sites if site.node in others)
            lacking += [node for node in signers if not peers.has_left(node)]
        return sorted({others[node].name for node in lacking})

    def reason(self, received_values: int, now: float) -> str:
        """Why the node ends now; empty while it stays."""
        if received_values != self._received:
            self._received = received_values
            self._received_at = now
        final = self._sealing.final
        if not self._sealing.ledger.own.has_data:
            return ""
        if final is not None:
            self._ended_at = min(self._ended_at, now)
            reason = self._after_end(final, now)
        else:
            self._ended_at = math.inf
            self._had_ended = False
            reason = self._after_stop(now)
        self._leaves_at = min(self._leaves_at, now + _PARTING_S) if reason else math.inf
        return reason if now >= self._leaves_at else ""

    def _after_stop(self, now: float) -> str:
        sealing, result = self._sealing, self._sealing.ledger.result
        if sealing.ending:
            return ""
        is_sealed = sealing.has_wanted_seal and not (sealing.members or sealing.better_seals())
        is_spread = is_sealed and result is not None and not self.lacking(result)
        return self._own_reason if is_spread or now >= self._stops_at else ""

    def _after_end(self, final: Seal, now: float) -> str:
        ledger, candidate = self._sealing.ledger, final.candidate
        sites = list_text(sorted(site.name for site in candidate.sites))
        ended = f"the run has ended with model {final.model_id} of {sites}: {candidate.ending}"
        next_run = f"to train on, start every site with --run-number {candidate.run + 1}"
        if ledger.me not in ledger.holders(final):
            if candidate.layout != ledger.own.layout:
                is_given_up = now - self._ended_at > 2 * _GREETING_S  # a new spec may yet fit
                return f"{ended}. It is not this site's model; {next_run}" * is_given_up
            is_given_up = now - max(self._ended_at, self._received_at) > _UNOBTAINABLE_S
            return (
                f"{ended}. This site could not get it; start it beside one that has" * is_given_up
            )
        if self.lacking(final) and now - self._ended_at < self._wait_s:
            return ""
        if ledger.me in (site.node for site in candidate.sites) and not self._had_ended:
            return ended
        return f"{ended}; {next_run}" if now - self._started_at >= _GREETING_S else ""
