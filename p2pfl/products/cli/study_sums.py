"""What `p2pfl join` does beside the node of a study with secure sums.

It tells how the roll call and the questions stand, asks a person at the terminal for digits and
approvals, prints each result, and keeps the report up to date. It reaches the node through the
state directory, so a page or a script may answer in the person's place at any time.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, cast

from p2pfl.build import state_path
from p2pfl.build.start_banner import banner
from p2pfl.cli.new_files import write_new
from p2pfl.cli.output import echo
from p2pfl.cli.typed_lines import TypedLines, has_terminal
from p2pfl.errors import ConfigError, StateError
from p2pfl.products.cli.report_file import ReportFile
from p2pfl.products.cli.roster_news import RosterNews
from p2pfl.products.roster.answers_page import Answer, answers_page, read_answers
from p2pfl.products.roster.questions_folder import Command, QuestionsFolder, Status
from p2pfl.products.sums.rules import wording
from p2pfl.products.sums.rules.archive import Record
from p2pfl.products.sums.rules.calls import is_call
from p2pfl.products.sums.rules.roll_call import Standing
from p2pfl.products.tables.sums.sheet import wrapped
from p2pfl.support import shell
from p2pfl.support.text import one_line

if TYPE_CHECKING:
    from p2pfl.build import Prepared, RunningNode
    from p2pfl.products.sums.service import Overview, Sums

_POLL_S = 0.2
_OTHERS_S = 120.0
"""A site that has its results waits this long at most to see that the others have theirs."""
_LISTEN_S = 10.0
"""A site that had its results at its start listens this long whether another one asks again."""
_AGAIN = "again"
_NO_RESULT = 1


@dataclass(frozen=True)
class _Prompt:
    """A question to the person at the terminal.

    Attributes:
        reply: turns what was typed into a command; None asks again.
        introduction: is printed once, before it.
    """

    text: str
    reply: Callable[[str], Command | None]
    introduction: tuple[str, ...] = ()


class StudySums:
    """Attends a site's node until the study's questions have ended.

    Args:
        stays: go on after that, for further questions. A study that lists none always does.

    Attributes:
        exit_status: 1 once a question of the study has ended without a result.
    """

    _folder: QuestionsFolder

    def __init__(self, report: ReportFile, *, stays: bool, quiet: bool, verbose: bool) -> None:
        self.exit_status = 0
        self._report = report
        self._stays = stays
        self._quiet = quiet
        self._verbose = verbose
        self._typed = TypedLines() if has_terminal() else None
        self._asked: tuple[str, tuple[str, ...]] | None = None
        self._is_prompt_shown = False
        self._told_roll_call = ""
        self._told_answers: set[int] = set()
        self._reported: tuple[object, ...] = ()
        self._is_offering = False

    async def attend(self, started: RunningNode, ready: Prepared) -> str:
        """Return the reason why the node may stop."""
        sums, state_dir = cast("Sums", ready.role.sums), state_path(ready.config)
        self._folder = QuestionsFolder(state_dir)
        news = RosterNews(sums, state_dir, is_brief=True)
        if not self._quiet:
            self._say(banner(started, ready, verbose=self._verbose))
        next_run = ready.config.stop.next_run
        await self._offer_next_run(next_run)
        began, due = time.monotonic(), math.inf
        listens_s = _LISTEN_S if sums.overview.has_ended_listed and next_run is None else 0.0
        try:
            while True:
                now = sums.overview
                records = list(now.records.values())
                status = await asyncio.to_thread(self._folder.status)
                if not self._quiet:
                    self._tell(news.lines(started.status(), time.monotonic() - began))
                self._tell_roll_call(status.roll_call, state_dir)
                self._is_offering &= now.has_ended_listed
                prompt = _prompt_for(status.roll_call, records)
                if self._is_offering:
                    prompt = prompt or _Prompt("Ask all sites again? [y/n]", self._decide)
                else:
                    await self._tell_answers(status, {one.number for one in records if one.end})
                if self._is_finished(now, status) and time.monotonic() >= began + listens_s:
                    due = min(due, time.monotonic() + _OTHERS_S)
                    if reason := _reason_to_end(records, due):
                        return reason
                await self._ask(prompt)
                await asyncio.sleep(_POLL_S)
        finally:
            self._tell(news.last_lines())

    async def _offer_next_run(self, next_run: bool | None) -> None:
        """Ask the listed questions again if that is wanted, or say why a site might want it."""
        status = await asyncio.to_thread(self._folder.status)
        if next_run and status.roster:
            reply = await asyncio.to_thread(self._folder.send, Command(verb="ask-again"))
            if reply.error:
                raise ConfigError(f"--next-run: {reply.error}")
        elif next_run is None and set(status.listed) & set(status.outdated):
            self._tell(["This site's rows have changed since the study's questions were answered."])
            if status.can_ask_again:
                self._is_offering = self._typed is not None
                how = "" if self._is_offering else " with --next-run"
                self._tell([f"They can be asked again{how}. {wording.AGAIN}"])
            elif status.epsilon is not None:
                self._tell(["To ask again, have the study amended with a larger epsilon."])

    def _decide(self, line: str) -> Command | None:
        self._is_offering = line.lower() not in ("n", "no")
        return Command(verb="ask-again") if line.lower() in ("y", "yes") else None

    def _is_finished(self, now: Overview, status: Status) -> bool:
        call = status.roll_call
        is_needed = call is not None and (
            call.stage != "complete" or (call.is_disputed and self._typed is not None)
        )
        has_told = now.has_ended_listed and self._told_answers.issuperset(now.listed)
        return has_told and not (self._stays or is_needed)

    def _tell_roll_call(self, standing: Standing | None, state_dir: Path) -> None:
        if standing is None or standing.text == self._told_roll_call:
            return
        self._told_roll_call = standing.text
        self._tell([standing.text])
        command = f"p2pfl roll-call {shell.quote(str(state_dir))}"
        if self._typed is None and standing.stage == "reading":
            self._tell([f"enter those of the others with `{command} --heard SITE=DIGITS`"])
        elif self._typed is None and (standing.stage == "stopped" or standing.is_disputed):
            self._tell([f"`{command} --again` starts it again"])

    async def _tell_answers(self, status: Status, ended: set[int]) -> None:
        """Print the results that are new, and write the report anew."""
        if (news := (ended, status.roster, status.listed, status.outdated)) == self._reported:
            return
        self._reported = news
        answers = await asyncio.to_thread(read_answers, self._folder)
        new = [one for one in answers if one.record.number not in self._told_answers]
        self._told_answers |= {one.record.number for one in new}
        lacks_result = any(one.is_listed and not one.record.has_result for one in answers)
        self.exit_status = _NO_RESULT if lacks_result else 0
        for answer in new:
            if not (answer.is_superseded or (self._quiet and answer.record.has_result)):
                self._say(f"\n{_text_of(answer)}\n")
        if not all(one.is_superseded for one in answers):
            await self._write_report()

    async def _write_report(self) -> None:
        out = self._report.choose(self._report.study[:8], replaces_default=True)
        page = await asyncio.to_thread(answers_page, self._folder)
        try:
            await asyncio.to_thread(write_new, out, page.encode(), private=False)
        except ConfigError as error:
            self.exit_status = _NO_RESULT
            self._tell(
                [f"warning: {error}; the results are kept, so join again with another --out"]
            )
        else:
            self._tell([] if self._quiet else [f"wrote {out}"])

    async def _ask(self, prompt: _Prompt | None) -> None:
        if self._typed is None:
            return
        asked = None if prompt is None else (prompt.text, prompt.introduction)
        if asked != self._asked:
            self._asked = asked
            self._end_prompt()
            self._typed.discard()
            for line in prompt.introduction if prompt else ():
                self._say(wrapped(line))
        if prompt is None:
            return
        if not self._is_prompt_shown:
            echo(one_line(prompt.text) + " ", nl=False)
            self._is_prompt_shown = True
        if (typed := self._typed.take()) is None:
            return
        self._is_prompt_shown = False
        if (command := prompt.reply(typed)) is None:
            return
        try:
            error = (await asyncio.to_thread(self._folder.send, command)).error
        except StateError as failure:
            error = str(failure)
        if error:
            self._say(wrapped(error))
        elif command.verb == "confirm":
            self._say("correct")

    def _tell(self, lines: Sequence[str]) -> None:
        for line in lines:
            self._say(f"{time.strftime('%H:%M:%S')}  {one_line(line)}")

    def _say(self, text: str) -> None:
        self._end_prompt()
        echo(text)

    def _end_prompt(self) -> None:
        if self._is_prompt_shown:
            self._is_prompt_shown = False
            echo("")


def _reason_to_end(records: Sequence[Record], due: float) -> str:
    """Empty while another site may still need this site's last answer."""
    further = "`--stay` keeps the node running for further ones, and `--next-run` asks them again"
    if not any(record.end and record.answers for record in records):
        return f"the study's questions have ended; {further}"
    if time.monotonic() < due:
        return ""
    return (
        "the study's questions have ended here, but another site has not said so yet; if it lacks "
        "a result, join again with --stay while it runs"
    )


def _prompt_for(standing: Standing | None, records: Sequence[Record]) -> _Prompt | None:
    again = _Prompt(f"Type `{_AGAIN}` to start the roll call again:", _again)
    if standing is not None and standing.stage == "stopped":
        return again
    if standing is not None and standing.stage == "reading":
        site = standing.unconfirmed[0]

        def heard(line: str) -> Command | None:
            confirm = Command(verb="confirm", site=site, digits=line)
            return _again(line) or (confirm if line else None)

        return _Prompt(f"What does {site} say?", heard)
    for record in records:
        # Its words are known once it has rows. Before that, there is nothing to read.
        if record.rows and not (record.end or record.is_approved or is_call(record.request)):
            return _approval_prompt(record)
    return again if standing is not None and standing.is_disputed else None


def _again(line: str) -> Command | None:
    return Command(verb="call-again") if line.lower() == _AGAIN else None


def _approval_prompt(record: Record) -> _Prompt:
    def decision(line: str) -> Command | None:
        if line.lower() in ("y", "yes"):
            return Command(verb="approve", number=record.number, accepts=record.warnings)
        if line.lower() in ("n", "no"):
            return Command(verb="decline", number=record.number)
        return None

    introduction = (
        f"Question {record.number}, from {record.asker}: {record.words[0]}",
        *record.words[1:],
        *(f"WARNING: {text}." for text in record.warnings),
    )
    text = f"Answer question {record.number}? A no ends it at all sites. [y/n]"
    return _Prompt(text, decision, introduction)


def _text_of(answer: Answer) -> str:
    dating = [wrapped(answer.dating)] if answer.dating else []
    if answer.sheet is not None:
        return "\n".join([*dating, answer.sheet.text()])
    title = f"Question {answer.record.number}: {answer.record.words[0]}"
    return "\n".join([*dating, *map(wrapped, (title, *answer.lines))])
