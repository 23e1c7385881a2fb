"""Which sites make up a run, who of them is here, and how long the others are waited for.

In a run with an end, the sites are fixed when `members` of them are first here together. Each then
states them, until a seal records them. A later comer is added by the first seal that it signs with
all the others, and a node with a new id may replace an absent site (`node/members/namesakes.py`).
Where a study lists the names, the sites have met only when each name is here exactly once.

A run without an end consists of the sites of its newest seal, and drops one after a day, or as soon
as it is excluded (`node/members/record.py`).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping

from p2pfl.core.membership.peer_table import PeerTable
from p2pfl.core.results.provenance import DAY_S
from p2pfl.core.results.seal import SITES_MAX, Seal
from p2pfl.node.members.namesakes import replaced_members
from p2pfl.results.seals.rules.ledger import StatementLedger
from p2pfl.results.seals.rules.roster import Roster, roll_call
from p2pfl.results.seals.rules.silence import Silence
from p2pfl.support.wall_clock import elapsed_s


class RunAttendance:
    """Follows the sites of one node's run; call `observe` whenever the ledger has changed.

    Args:
        listed: the names that its sites must have; empty if any will do.
        wait_s: how long a run with an end waits for an absent site.
        now: monotonic seconds.
        result_at: Unix seconds at which the node's result was stored.
        levels_of: see `replaced_members`.

    Attributes:
        members: how many sites the run is to have; 0 if it has no end.
        sites: names by id of the run's sites, as far as they are known.
        roster: sorts them, and whoever else is here.
        silent: members that count as away, since they never answer.
        apart: further such members; see `Planned`.
        stalled: names by id of the missing sites that an end still waits for; see `Silence`.
    """

    def __init__(
        self,
        ledger: StatementLedger,
        peers: PeerTable,
        listed: tuple[str, ...],
        is_excluded: Callable[[str], bool],
        *,
        wait_s: float,
        now: float,
        result_at: float,
        levels_of: Callable[[str], bytes | None] = lambda _: None,
    ) -> None:
        self.listed = listed
        self.members = ledger.own.members
        self.sites: dict[str, str] = {}
        self.roster = Roster((), {}, {}, {})
        self.silent: set[str] = set()
        self.apart: frozenset[str] = frozenset()
        self.stalled: dict[str, str] = {}
        self._silence = Silence(peers, wait_s)
        self._ledger = ledger
        self._peers = peers
        self._is_excluded = is_excluded
        # a study's sites have approved who has each name, whatever its data are
        self._levels_of = (lambda _: None) if listed else levels_of
        self._wait_s = wait_s
        self._now = self._all_here_at = now
        self._result_at = result_at
        self._trained_together_at = math.inf

    def observe(
        self, best: Seal | None, now: float, today: float, sites: Mapping[str, str] | None = None
    ) -> None:
        """Call the roll, given the best seal of the run, and its sites if they have plans."""
        ledger = self._ledger
        self._now = now
        if self._trained_together_at == math.inf and self._result_at < math.inf:
            # only the time before this start is taken from the calendar, which may jump
            self._trained_together_at = now - elapsed_s(self._result_at, today)
        if not ledger.is_robust:  # a site that has forgotten --members keeps the run's end
            stated = max(one.members for one in ledger.present().values())
            self.members = stated or (best.candidate.members if best else 0)
        if sites is None and self.members:
            sites = self._fixed_sites(best)
        elif sites is None:
            recent = self._recent_sites(best).items()
            sites = {node: name for node, name in recent if not self._is_excluded(node)}
        self.sites = dict(sites)
        others = self._peers.trainers()
        apart = {n for n in others if ledger.is_of_other_run(n) or not ledger.is_member(n)}
        behind = {node for node, one in ledger.statements.items() if one.run < ledger.own.run}
        excluded = self.silent | self.apart | apart | behind
        self.roster = roll_call(
            ledger.me, ledger.statements, self._peers, self.sites, excluded, self._levels_of
        )
        self.stalled = {
            node: self.roster.missing[node]
            for node in sorted(self._silence.awaited(self.roster.missing, now) - excluded)
            if not (self._is_excluded(node) or ledger.is_of_other_run(node))
        }
        if not self.roster.missing:
            self._all_here_at = now
        if not self.roster.awaited and best is not None:
            self._trained_together_at = now

    @property
    def has_met(self) -> bool:
        """Whether a run with an end has got all its sites."""
        return self._are_all(self.sites.values())

    @property
    def lacking(self) -> list[str]:
        """The listed names that no site here has."""
        return self.lacking_in(self.roster.names)

    @property
    def doubled(self) -> list[str]:
        """The listed names that several sites here have; nobody can know which is the right one."""
        return self._doubled_in(self.roster.names)

    @property
    def is_held_up(self) -> bool:
        """Whether some site keeps the others from sealing."""
        return bool(self.roster.awaited or self.doubled) and not self.may_seal

    @property
    def waiting_left_s(self) -> float:
        """How much longer a run with an end waits for its missing sites."""
        return self._all_here_at + self._wait_s - self._now

    @property
    def waits_in_vain(self) -> bool:
        """Whether only excluded sites are missing; but no single site may end a study that way."""
        missing = self.roster.missing
        return bool(missing) and not self.listed and all(map(self._is_excluded, missing))

    @property
    def is_complete(self) -> bool:
        """Whether nobody is away or doubled, and nobody is paused who is still waited for."""
        if self.roster.missing or self.doubled:
            return False
        return not self.roster.paused or self._has_waited_a_day()

    @property
    def may_seal(self) -> bool:
        """Whether a new seal would lose nothing that is still waited for."""
        if (self.members and self.roster.missing) or self.doubled:
            return False
        return self.roster.has_quorum or self._has_waited_a_day()

    @property
    def has_given_up(self) -> bool:
        """Whether a run without an end goes on without its missing sites."""
        return not self.members and self._has_waited_a_day()

    def met(self) -> dict[str, str]:
        """Return the names by id of the sites that were first here together; empty until then."""
        ledger = self._ledger
        stating = [ledger.own] if ledger.is_robust else ledger.present().values()
        met = {
            site.node: site.name
            for one in stating
            if self._are_listed([site.name for site in one.met])
            for site in one.met
            if one.epoch == ledger.own.epoch and not ledger.is_of_other_run(site.node)
        }
        if len(met) < self.members <= len(self.roster.sites) and self._are_listed(
            self.roster.names
        ):
            met = {site.node: site.name for site in self.roster.sites}
        return dict(sorted(met.items())[:SITES_MAX]) if len(met) >= self.members > 0 else {}

    def lacking_in(self, given: Collection[str]) -> list[str]:
        """Return the listed names that are not given, which a count could not tell."""
        return sorted(name for name in self.listed if name not in given)

    def _doubled_in(self, given: Collection[str]) -> list[str]:
        return sorted(name for name in self.listed if list(given).count(name) > 1)

    def _are_listed(self, given: Collection[str]) -> bool:
        return not (self.lacking_in(given) or self._doubled_in(given))

    def _are_all(self, given: Collection[str]) -> bool:
        return len(given) >= self.members and not self.lacking_in(given)

    def _fixed_sites(self, best: Seal | None) -> dict[str, str]:
        sealed = best.sites if best is not None else {}
        return sealed if self._are_all(sealed.values()) else self.met() or sealed

    def _recent_sites(self, best: Seal | None) -> dict[str, str]:
        ledger = self._ledger
        if best is not None:
            return best.sites if best.is_final else best.candidate.roster
        if not ledger.own.ending:
            return {}
        # An end before the first seal is owed to all who have trained this model; an absent name
        # counts once.
        alike = (item for item in ledger.of_epoch().items() if item[1].layout == ledger.own.layout)
        sites = {node: one.name for node, one in alike if one.has_data}
        here = {node: sites[node] for node in ledger.present() if node in sites}
        absent = {node: name for node, name in sites.items() if node not in here}
        if not absent:
            return here
        replaced = replaced_members(
            absent, here, were_together=lambda *_: False, levels_of=self._levels_of
        )
        away = {name: node for node, name in absent.items() if node not in replaced}
        return here | {node: name for name, node in away.items()}

    def _has_waited_a_day(self) -> bool:
        # a statement expires a day after its author was last heard of, by the calendar
        was_heard = not self._ledger.statements.keys().isdisjoint(self.roster.missing)
        return self._now - self._trained_together_at > DAY_S and not was_heard
