"""When a site may leave, and what it says then: not before the others have its model."""

from __future__ import annotations

import math

from p2pfl.config import NodeConfig
from p2pfl.core.membership.peer_table import PeerTable
from p2pfl.core.results.seal import SITES_MAX, Seal
from p2pfl.results.seals.rules.phases import TRAINS, Phase
from p2pfl.results.seals.rules.roster import can_seal
from p2pfl.results.seals.rules.sealing import Sealing

_PARTING_S = 1.0
"""For this node's last statement to spread."""
_GREETING_S = 5.0
"""A node that is started after the end stays so long, for a site that still lacks the result."""
_LAST_SEAL_S = 15.0
_UNOBTAINABLE_S = 60.0


class Departure:
    """Decides when, and with which words, a node with data ends.

    Args:
        is_spent: its privacy budget paid for no step when it was started.

    Attributes:
        is_stopping: a stop condition of this node holds.
        disk_fault: see `ResultStore`.
    """

    def __init__(
        self, sealing: Sealing, peers: PeerTable, config: NodeConfig, now: float, *, is_spent: bool
    ) -> None:
        self.is_stopping = False
        self.disk_fault = ""
        self._sealing = sealing
        self._peers = peers
        self._wait_s = 60 * config.stop.wait_minutes
        self._shares_stats = config.shares_stats
        self._is_spent = is_spent
        self._started_at = now
        self._own_reason = ""
        self._stopped_at = math.inf
        self._last_seal_s = _LAST_SEAL_S
        self._ended_at = math.inf
        self._leaves_at = math.inf

    @property
    def had_ended(self) -> bool:
        """Whether the run had ended before this node was started."""
        return self._sealing.phase is Phase.HANDING_OUT

    @property
    def halts_training(self) -> bool:
        """Whether further steps could no longer enter the result."""
        return self.is_stopping or self._sealing.phase not in TRAINS

    @property
    def is_parting(self) -> bool:
        """Whether it is about to go, and would miss the seal of what it signed now."""
        return self._leaves_at < math.inf

    @property
    def is_partial(self) -> bool:
        """Whether this site ends without the complete result that its run was to have."""
        sealing, ledger = self._sealing, self._sealing.ledger
        if sealing.final is not None:
            return sealing.final.is_partial or ledger.me not in ledger.holders(sealing.final)
        return self.is_stopping and bool(sealing.members or self.disk_fault)

    def on_stop(self, reason: str, now: float) -> bool:
        """A stop condition holds; return whether the node stays until `reason` says otherwise.

        It ends a run that has an end. Otherwise the node leaves alone, after one last seal.
        """
        sealing = self._sealing
        if not sealing.ledger.own.has_data:
            return False
        if self.is_stopping:
            return True
        if sealing.members:
            told = reason if self._shares_stats else "a stop condition holds"  # it may name a score
            sealing.finish(f"at {sealing.ledger.own.name}, {told}")
        elif sealing.final is None and not sealing.ask_for_seal():
            return False
        self.is_stopping = True
        self._own_reason = reason
        self._stopped_at = now
        return True

    def on_averaging(self) -> None:
        """Allow the last seal twice the time, since the models travel both ways for it."""
        if self.is_stopping:
            self._last_seal_s = 2 * _LAST_SEAL_S

    def lacking(self, seal: Seal) -> list[str]:
        """The names of those who are still to get a seal's model."""
        ledger, peers = self._sealing.ledger, self._peers
        holders = ledger.holders(seal)
        present = ledger.present()
        lacking = {
            node: one.name
            for node, one in present.items()
            if can_seal(node, peers)
            and (
                one.layout == seal.candidate.layout or ledger.has_stored(node, seal.candidate.model)
            )
            and (node in seal.candidate.named or not (one.has_data and seal.is_final))
        }
        hosts = (node for node, one in present.items() if not one.has_data)
        if seal.is_final and not any(node in holders for node in hosts):
            lacking |= self._absent_without(seal)
        return sorted({name for node, name in lacking.items() if node not in (*holders, ledger.me)})

    def _absent_without(self, final: Seal) -> dict[str, str]:
        """The sites that may come back for the result, where no host keeps it for them."""
        statements = self._sealing.ledger.statements
        signers = {site.node: site.name for site in final.candidate.sites}
        if self.had_ended:
            return {node: name for node, name in final.sites.items() if node not in signers}
        crashed = (node for node in signers if not self._peers.has_left(node))
        return {node: signers[node] for node in crashed if node in statements}

    def reason(self, now: float, *, is_heard: bool = False) -> str:
        """Why the node ends now; empty while it stays.

        Args:
            is_heard: its last statement is known to have spread.
        """
        final = self._sealing.final
        if not self._sealing.ledger.own.has_data:
            return ""
        if final is not None:
            self._ended_at = min(self._ended_at, now)
            reason = self._after_end(final, now)
        else:
            self._ended_at = math.inf
            reason = self._after_stop(now)
            if reason and self.disk_fault:
                reason += f"; the last model is not stored, since {self.disk_fault}"
        self._leaves_at = min(self._leaves_at, now + _PARTING_S) if reason else math.inf
        return reason if is_heard or now >= self._leaves_at else ""

    def _after_stop(self, now: float) -> str:
        sealing, result = self._sealing, self._sealing.ledger.result
        if not self.is_stopping or sealing.phase is Phase.ENDING:
            return ""
        if sealing.phase is Phase.TOO_MANY:
            return f"{self._own_reason}; no model is sealed, as there are over {SITES_MAX} sites"
        is_late = now >= self._stopped_at + self._last_seal_s
        if sealing.members:  # as in robust mode, where one site's request ends nothing
            return f"{self._own_reason}, but the run has not ended" if is_late else ""
        is_sealed = sealing.has_wanted_seal and not sealing.seals.better()
        is_spread = is_sealed and result is not None and not self.lacking(result)
        return self._own_reason if is_spread or is_late else ""

    def _after_end(self, final: Seal, now: float) -> str:
        from p2pfl.results.seals.rules import wording  # a swarm without an end never needs it

        ledger = self._sealing.ledger
        if ledger.me not in ledger.holders(final):
            return self._without_model(final, now)
        if self.had_ended:
            is_needed = self.lacking(final) and not self.is_stopping
            has_greeted = now - self._started_at >= _GREETING_S
            if is_needed or not has_greeted:
                return ""
            advice = wording.SPENT if self._is_spent else "to train on, add --next-run"
            return f"{wording.ending(final)}. {self._unused_data(final)}; {advice}"
        if self.lacking(final) and self._sealing.waited_s(self._ended_at, now) < self._wait_s:
            return ""
        return wording.ending(final)

    def _unused_data(self, final: Seal) -> str:
        """Tell a site that was started again that it has not trained, whatever it was given."""
        ledger = self._sealing.ledger
        then = next((one.rows for one in final.receipts if one.node == ledger.me), 0)
        unused = "any new rows, columns or classes are"
        if then and ledger.own.rows not in (0, then):
            unused = f"the new data ({ledger.own.rows:,} rows to train on, {then:,} then) are"
        return f"Nothing was trained now, so {unused} unused"

    def _without_model(self, final: Seal, now: float) -> str:
        if now - max(self._ended_at, self._sealing.situation.copied_at) <= _UNOBTAINABLE_S:
            return ""
        why = "ask another site to start its node again, and then start this one"
        if self.disk_fault:
            return (
                f"the final model {final.model_id} is not stored, since {self.disk_fault}, and "
                "start this node again while that of another site runs"
            )
        if final.candidate.layout != self._sealing.ledger.own.layout:
            why = "its spec is another now, so ask another site for an export"
        return f"this site could not get model {final.model_id}, with which the others ended; {why}"
