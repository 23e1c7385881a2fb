"""A node with `--roster`: a member without data, beside which a site answers questions.

The node itself never gets the rows, so none of its packets, routes or metrics can depend on them.
They are read here, and reach it only as the sealed answers that `sums/service.py` publishes.
"""

from __future__ import annotations

import asyncio
import logging
import os
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any

from p2pfl.build.role import Job, Role
from p2pfl.config import DeviceConfig, PrivacyConfig, TableConfig
from p2pfl.config.device import NO_TASK
from p2pfl.core.privacy.budget import NO_HASHES, Hashes
from p2pfl.core.replication.kinds import may_tell_of_data
from p2pfl.core.wire.introduction import NO_MODEL
from p2pfl.errors import ConfigError, P2pflError, StateError, SumError, TaskError
from p2pfl.lan.credentials.invitation import Access
from p2pfl.lan.credentials.keys import group_digits
from p2pfl.learning.no_data import NoData, opaque_layout
from p2pfl.node import Node
from p2pfl.ports import Learner
from p2pfl.product_loader import may_be_table
from p2pfl.products.roster.file import read_roster
from p2pfl.products.roster.ledger import LedgerFiles
from p2pfl.products.roster.questions_folder import Command, QuestionsFolder, Reply, Status
from p2pfl.products.roster.rows import RosterRows
from p2pfl.products.roster.view import roster_view
from p2pfl.products.sums.rules import wording
from p2pfl.products.sums.rules.accounts import Accounts
from p2pfl.products.sums.rules.messages import roster_digest
from p2pfl.products.sums.rules.protocol import digest
from p2pfl.products.sums.rules.question import Plan, Question, Roster
from p2pfl.products.sums.rules.respondent import Respondent
from p2pfl.products.sums.service import Sums
from p2pfl.storage.budget_file import BudgetFile
from p2pfl.storage.protection import Protected, RosterStart, protect

log = logging.getLogger(__name__)

_COMMANDS_S = 0.2
_REFRESH_S = 2.0


class RosterSite(Role):
    """Reads the roster and the table; nothing is written until `open`.

    Args:
        config: has a roster.
        access: to the swarm.
        state_dir: as far as it is known; it has the table's options of the last start.
        roster: is used in place of the file that `config` names.

    Attributes:
        config: with those options.
        rows: None without a table, where only `node.sum` is answered.

    Raises:
        ConfigError: the roster, the table or an option cannot be used.
    """

    keeps_models = False
    sums: Sums
    _folder: QuestionsFolder
    _status: Status
    _state_dir: Path
    _access: Access
    _budget: BudgetFile | None

    def __init__(
        self, config: DeviceConfig, access: Access, state_dir: Path, roster: Roster | None = None
    ) -> None:
        assert config.roster is not None
        file = Path(config.roster).expanduser()
        self._file = file if roster is None else None
        self.roster = roster or read_roster(file)
        _check_options(config, access)
        self.rows: RosterRows | None = None
        if config.task != NO_TASK:
            self.rows = RosterRows(config, state_dir)
            config = config.model_copy(update={"table": self.rows.options})
        recipe, label = (self.rows.recipe, self.rows.label) if self.rows else ("", "")
        super().__init__(config, _no_learner, recipe, label)

    def roster_view(self) -> Mapping[str, Any]:
        """What the dashboard shows of the questions."""
        return roster_view(self.sums)

    def node_config(self, config: DeviceConfig) -> DeviceConfig:
        """The configuration of the node, which has no budget, and no model to keep or seal."""
        return config.model_copy(update={"privacy": PrivacyConfig(), "seal": False})

    def open(
        self, path: Path, me: str, access: Access, budget: BudgetFile | None, stack: ExitStack
    ) -> Protected:
        """Check this start against the locked state directory, and load its questions.

        Raises:
            ConfigError: this node is not in the roster.
            StateError: a ledger is damaged, or the directory cannot be written.
            ProtectionError: the rows are bound to another roster, or see `protect`.
        """
        self._state_dir, self._access, self._budget = path, access, budget
        self._folder = QuestionsFolder(path)
        stack.callback(self._folder.close)
        self.sums = Sums(asyncio.to_thread, time.time)
        return self._guarded(partial(self._open, me))

    def services(self, node: Node, path: Path) -> dict[str, Job]:
        """What runs beside the node, by name."""
        node.documents.expect_other_layouts()
        return {
            "sums": partial(self.sums.run, node.documents),
            "commands": self._serve_commands,
            "rows": partial(self._keep_up, node),
        }

    def headline(self, status: Mapping[str, Any]) -> str:
        """Return the size of the roster."""
        return f"one of the {len(self.roster.names)} sites of a roster"

    def banner_lines(self, readers: str, *, verbose: bool) -> dict[str, str]:
        """What was read and who sees what, by the name of its line in the node's banner."""
        return {
            "table: ": "\n".join(self.rows.describe(verbose=verbose)) if self.rows else "",
            "model: ": "",
            "data:  ": f"no model, statistic or score is sent; {self._approval_text()}",
            "sums:  ": "\n".join(self._status.limits),
        }

    def _approval_text(self) -> str:
        if self.config.approve_all:
            return "--approve-all: a question waits for you only after a warning"
        return "each question waits for your approval"

    def _questions(self) -> list[Question]:
        """Those that are approved in advance."""
        return []

    def _guarded(self, step: Callable[[], Protected]) -> Protected:
        try:
            return step()
        except OSError as error:
            raise StateError(f"{error.filename or self._state_dir}: {error.strerror}") from None

    def _open(self, me: str) -> Protected:
        if me not in self.roster.names:
            raise ConfigError(
                f"--roster {self._file} does not list this node, {group_digits(me)}, of "
                f"{self._state_dir}; give the --state-dir for which `p2pfl id` printed this "
                "site's id"
            )
        return self._take_seat(me)

    def _take_seat(self, me: str, same_sites: Sequence[Mapping[str, str]] = ()) -> Protected:
        """Bind the rows to the roster, and begin to answer its questions.

        Args:
            same_sites: earlier rosters whose sites are those of this one, with other nodes.
        """
        config, budget = self.config, self._budget
        ledgers = LedgerFiles(self._folder, me)
        accounts = Accounts(
            self.roster,
            ledgers.own(),
            ledgers.save,
            others=ledgers.others,
            rows=self._hashes,
            budget=budget.budget if budget else None,
        )
        respondent = Respondent(
            me=me,
            swarm=config.swarm,
            spec=digest(self.rows.spec_json).hex() if self.rows else "",
            planner=self._plan,
            archive=self._folder.archive,
            accounts=accounts,
            random_bytes=os.urandom,
            approves_all=config.approve_all,
            listed=self._questions(),
        )
        has_answered = any(record.keys for record in respondent.records.values())
        start = RosterStart(
            self.roster,
            self._file,
            others=[one for one in accounts.other_rosters() if one not in same_sites],
            lacks_ledger=has_answered and accounts.ledger is None,
        )
        protected = protect(self._state_dir, config, self._access, budget, start, self.accepted)
        if not self._folder.is_open:
            self._folder.open()
        if start.others or start.lacks_ledger or same_sites:
            accounts.accept_other_rosters(same_sites)
        if budget is not None and self.rows is not None:
            self.rows.recognise(budget)
        has_exact_answers = budget is not None and accounts.has_exact_answers()
        respondent.end_outdated(time.time())
        self.sums.begin(respondent)
        self._save_first_status(me, has_exact_answers=has_exact_answers)
        return protected

    def _save_first_status(self, me: str, *, has_exact_answers: bool) -> None:
        budget = self._budget
        limits = wording.limits(me, self.roster, budget.budget if budget else None)
        if budget is not None:
            limits.append(_not_covered(budget, has_exact_answers=has_exact_answers))
        self._status = Status(
            spec=self.rows.spec_json if self.rows else "",
            epsilon=self.config.privacy.epsilon,
            delta=self.config.privacy.delta,
            limits=limits,
            **self._news(),
        )
        self._folder.save_status(self._status)

    def _news(self) -> dict[str, Any]:
        """The fields of the status that change while the node runs."""
        now = self.sums.overview
        roster = self.sums.roster
        return {
            "roster": roster_digest(self.config.swarm, roster).hex() if roster else "",
            "waiting": now.waiting,
            "notes": now.notes,
            "unheard": now.unheard,
            "listed": now.listed,
            "earlier_listed": now.earlier_listed,
            "outdated": now.outdated,
        }

    def _hashes(self) -> Hashes:
        return self.rows.hashes if self.rows else NO_HASHES

    def _plan(self, question: Question) -> Plan:
        if self.rows is None:
            raise SumError("this site has no table, and answers only node.sum")
        return self.rows.plan(question, self.roster)

    async def _serve_commands(self) -> None:
        while True:
            await asyncio.sleep(_COMMANDS_S)
            await self._save_status()
            for request, command in await asyncio.to_thread(self._folder.commands):
                try:
                    reply = Reply(number=await self._carry_out(command))
                except P2pflError as error:
                    reply = Reply(error=str(error))
                await self._save_status()
                await asyncio.to_thread(self._folder.reply, request, reply)

    async def _carry_out(self, command: Command | None) -> int:
        """Return the number of the command's question, or raise `P2pflError`."""
        return await self.sums.submit(partial(_carry_out, command))

    async def _save_status(self) -> None:
        status = self._status.model_copy(update=self._news())
        if status != self._status:
            with suppress(OSError):
                await asyncio.to_thread(self._folder.save_status, status)
                self._status = status

    async def _keep_up(self, node: Node) -> None:
        """Follow the table, and withdraw what this node has published when it gossiped."""
        store = node.documents.store
        while True:
            await asyncio.sleep(_REFRESH_S)
            for document in list(store):
                if document.author == node.id and may_tell_of_data(document.name):
                    store.publish(document.name, b"", node.clock())
            if self.sums.roster is None:
                continue
            try:
                await self.sums.submit(self._refresh)
            except (TaskError, SumError) as error:
                log.warning("%s; questions are answered from the rows as they were", error)

    def _refresh(self, respondent: Respondent, now: float) -> None:
        if self.rows is not None and self.rows.refresh():
            respondent.on_rows_changed()


def _no_learner(_: object) -> Learner:
    """Return a learner without rows, since the node of a roster's site must never get them."""
    return NoData(opaque_layout(NO_MODEL, 1))


def _carry_out(command: Command | None, respondent: Respondent, now: float) -> int:
    if command is None:
        raise SumError("the node cannot read this command; restart it with this release of p2pfl")
    if command.verb == "ask":
        return respondent.ask(Question(command.program, command.arguments), now)
    if command.verb == "ask-again":
        return respondent.ask_again(now)
    if command.verb == "approve":
        respondent.approve(command.number, now, accepts=command.accepts)
    elif command.verb == "decline":
        respondent.decline(command.number, now)
    else:
        raise SumError("this node has its roster from a file, and no roll call")
    return command.number


def _not_covered(budget: BudgetFile, *, has_exact_answers: bool) -> str:
    uses = "any other use of the rows"
    if has_exact_answers:
        uses = f"the exact totals that these rows have given before, {uses}"
    return (
        f"Not covered: figures in the spec, further rows of one person, {uses}. What is spent: "
        f"{budget.report}"
    )


def _check_options(config: DeviceConfig, access: Access) -> None:
    if config.no_data:
        raise ConfigError("a member without data carries the sums as it is; leave --roster out")
    if access.tag is None:
        raise ConfigError(
            "--roster needs a swarm with a key, since an open one signs nothing; leave out "
            "--open, and --join its invitation or a code from `p2pfl pair`"
        )
    if config.task != NO_TASK and not may_be_table(config.task):
        raise ConfigError(f"--roster is for a table or a folder of images, not {config.task}")
    if config.task == NO_TASK and config.table != TableConfig():
        raise ConfigError("the options for tables do nothing without one; add the table as task")
    if config.task == NO_TASK and config.privacy.is_on:
        raise ConfigError("node.sum is exact, and so of no use with epsilon; leave epsilon out")
    of_gossip = {
        "--cycles": config.stop.cycles,
        "--target-accuracy": config.stop.target_accuracy,
        "--members": config.stop.members or None,
        "--shard": config.shard,
    }
    if given := [option for option, value in of_gossip.items() if value is not None]:
        raise ConfigError(f"a node with --roster trains no model by gossip; leave {given[0]} out")
    if config.fault_model == "byzantine":
        raise ConfigError(
            "--fault-model byzantine cannot guard secure sums, in which any site can falsify a "
            "total; give --fault-model crash"
        )
