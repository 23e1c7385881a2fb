"""A site of a study with secure sums: its roster comes from a roll call, which its node runs.

The node is a roster node from its first packet on, so it sends nothing of its rows while the sites
still look for each other. It answers no question before every other site's digits were typed here.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from p2pfl.build.role import Job
from p2pfl.config import DeviceConfig
from p2pfl.core.replication.documents import Document
from p2pfl.core.replication.reader import Reader
from p2pfl.errors import ConfigError, StateError, SumError
from p2pfl.lan.credentials.invitation import Access
from p2pfl.node import Node
from p2pfl.products.roster.ledger import LedgerFiles, user_ledgers
from p2pfl.products.roster.questions_folder import ROLL_CALL, Command, QuestionsFolder
from p2pfl.products.roster.site import RosterSite
from p2pfl.products.sums.rules.archive import model_of, pack, unpack
from p2pfl.products.sums.rules.question import Plan, Question, Roster
from p2pfl.products.sums.rules.roll_call import ROLL, Roll, RollCall, Standing
from p2pfl.products.sums.rules.succession import SUCCEEDS, has_same_sites, statement
from p2pfl.products.tables.sums.listed import is_affordable, parse_listed
from p2pfl.storage.protection import Protected, RosterStart, protect, unapproved

_POLL_S = 0.2
_RETRY_S = 5.0
_SYNC_S = 1.0
"""People wait at the telephone, so documents are synced this often until the roll call ends."""


@dataclass(frozen=True)
class StudyTerms:
    """What a study says of its secure sums.

    Attributes:
        digest, name: of the study.
        sites: their names.
        questions: those that are approved with the study; see `tables/sums/listed.py`.
        epsilon: the study's, although this site may have a smaller one.
        has_roster_file: this site was given `--roster`, and needs no roll call.
    """

    digest: str
    name: str
    sites: tuple[str, ...]
    colluding: int = 1
    questions: tuple[str, ...] = ()
    epsilon: float | None = None
    has_roster_file: bool = False


def saved_roll(folder: QuestionsFolder) -> Roll | None:
    """Return what a site has saved of its roll call, or raise `StateError` if that is damaged."""
    if ROLL_CALL not in folder.names():
        return None
    file = str(folder.path / ROLL_CALL)
    try:
        return model_of(Roll, unpack(folder.read(ROLL_CALL), file), file)
    except StateError as error:
        raise StateError(
            f"{error}; without the file, all sites have to start the roll call again"
        ) from None


class StudySite(RosterSite):
    """Takes the roster from a roll call, and asks the questions that the study lists.

    Raises:
        ConfigError: the table, a question or an option cannot be used.
    """

    _roll_call: RollCall | None = None
    _standing: Standing | None = None

    def __init__(
        self, config: DeviceConfig, access: Access, state_dir: Path, terms: StudyTerms
    ) -> None:
        # Until the ids are known, the names stand in for them.
        by_name = Roster({name: name for name in terms.sites}, terms.colluding)
        super().__init__(config, access, state_dir, None if terms.has_roster_file else by_name)
        if self.rows is None:
            raise ConfigError("a site of a study needs its table")
        self._terms = terms
        self._listed = parse_listed(terms.questions, self.rows.spec, terms.epsilon)
        self._is_busy = asyncio.Lock()

    def services(self, node: Node, path: Path) -> dict[str, Job]:
        """Return the jobs of a roster node, and the roll call."""
        jobs = super().services(node, path)
        if self._roll_call is not None:
            jobs["roll call"] = partial(self._follow_roll_call, node)
        return jobs

    def _approval_text(self) -> str:
        if not self._listed or self.config.approve_all:
            return super()._approval_text()
        return "a question waits for you if the study does not list it, or after a warning"

    def _questions(self) -> list[Question]:
        return [one.question for one in self._listed]

    def _open(self, me: str) -> Protected:
        if self._file is not None:
            return super()._open(me)
        self._roll_call = RollCall(
            swarm=self.config.swarm,
            me=me,
            name=self.config.name,
            sites=self._terms.sites,
            saved=saved_roll(self._folder),
            save=lambda roll: self._folder.write(ROLL_CALL, pack(roll.model_dump())),
            random_bytes=os.urandom,
        )
        self._standing = self._roll_call.standing()
        if (names := self._roll_call.names) is not None:
            self.roster = Roster(names, self._terms.colluding)
            return super()._open(me)
        start = RosterStart(None, None)
        protected = protect(
            self._state_dir, self.config, self._access, self._budget, start, self.accepted
        )
        self._folder.open()
        ledger = LedgerFiles(self._folder, me).own()
        has_exact_answers = ledger is not None and ledger.is_exact
        self._save_first_status(self.config.name, has_exact_answers=has_exact_answers)
        return protected

    def _earlier_rosters(self, me: str) -> dict[str, dict[str, str]]:
        """Return this site's rosters with the study's names, by the id that it had in each."""
        return {
            node: one.sites
            for node, one in user_ledgers().items()
            if node != me
            and one.sites.get(node) == self.config.name
            and set(one.sites.values()) == set(self._terms.sites)
        }

    def _can_pay_again(self) -> bool:
        if self._budget is None or (epsilon := self.config.privacy.epsilon) is None:
            return True
        return is_affordable(self._listed, epsilon - self._budget.budget.spent)

    def _news(self) -> dict[str, Any]:
        return super()._news() | {
            "study": self._terms.digest,
            "study_name": self._terms.name,
            "study_epsilon": self._terms.epsilon,
            "roll_call": self._standing,
            "can_ask_again": self.sums.overview.has_ended_listed and self._can_pay_again(),
            "listed_lines": list(self._terms.questions),
        }

    def _plan(self, question: Question) -> Plan:
        assert self.rows is not None
        return self.rows.plan(question, self.roster, self._terms.digest)

    async def _carry_out(self, command: Command | None) -> int:
        roll_call = self._roll_call
        if roll_call is None or command is None:
            return await super()._carry_out(command)
        if command.verb == "confirm":
            await self._in_roll_call(partial(roll_call.confirm, command.site, command.digits))
        elif command.verb == "call-again":
            await self._in_roll_call(roll_call.start_again)
        elif self.sums.roster is None:
            assert self._standing is not None
            raise SumError(f"no question is answered before the roll call. {self._standing.text}")
        else:
            return await super()._carry_out(command)
        return 0

    async def _in_roll_call(self, step: Callable[[], None]) -> bytes:
        """Take a step, which may write, off the event loop; return what is then to be published."""
        assert self._roll_call is not None
        async with self._is_busy:
            try:
                await asyncio.to_thread(step)
            except OSError as error:
                text = f"the state directory cannot be written: {error.strerror}"
                self._standing = Standing(stage="stopped", text=f"The roll call waits: {text}.")
                raise SumError(text) from None
            self._standing = self._roll_call.standing()
            return self._roll_call.document()

    async def _follow_roll_call(self, node: Node) -> None:
        """Go on after its end too, since slower sites still need this site's secret."""
        assert self._roll_call is not None
        store = node.documents.store
        earlier = await asyncio.to_thread(self._earlier_rosters, node.id)
        while True:
            entries: list[Document] = list(store.named(ROLL).values())
            try:
                own = await self._in_roll_call(partial(self._roll_call.advance, entries))
            except SumError:
                await asyncio.sleep(_RETRY_S)
                continue
            store.publish(SUCCEEDS, statement(node.id, earlier), node.clock())
            store.publish(ROLL, own, node.clock())
            if (names := self._roll_call.names) is not None:
                await self._take_roster(node, names, list(earlier.values()))
            elif self.sums.roster is None:
                node.documents.hurry(_SYNC_S)
            await asyncio.sleep(_POLL_S)

    async def _take_roster(
        self, node: Node, names: dict[str, str], earlier: list[dict[str, str]]
    ) -> None:
        """Begin to answer questions.

        Raises:
            ProtectionError: the rows are bound to other sites, which stops the node.
        """
        if self.sums.roster is None:
            self.roster = Roster(names, self._terms.colluding)
            stated = Reader(SUCCEEDS).read(node.documents.store)
            same_sites = [one for one in earlier if has_same_sites(one, names, stated)]
            await asyncio.to_thread(self._guarded, partial(self._take_seat, node.id, same_sites))
        elif names != self.roster.names:
            raise unapproved(
                "the roll call has given another roster than this site's rows are bound to"
            )
