"""`p2pfl join`: check a site's data against a study, ask for approval, train, write the report."""

from __future__ import annotations

import shutil
import sys
import textwrap
from collections.abc import Iterator
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from p2pfl.cli.config_options import config_options
from p2pfl.cli.help_sections import JoinCommand
from p2pfl.cli.new_files import check_new, overwrite_option
from p2pfl.cli.node import OPTIONS, exit_now, run_here
from p2pfl.cli.options import PARTIAL, UserPath, json_option, quiet_option, read_config
from p2pfl.cli.output import confirm, echo
from p2pfl.cli.unattended import run_unattended
from p2pfl.config import OPTIONS_IN_TABLES
from p2pfl.config.configuring import parse_override, put
from p2pfl.errors import ConfigError
from p2pfl.products.cli.join_page import open_page, stop_when_stdin_closes
from p2pfl.products.cli.report_file import ReportFile
from p2pfl.support.system import gc_paused
from p2pfl.support.text import json_text
from p2pfl.support.units import list_text

if TYPE_CHECKING:
    from p2pfl.products.study import Checked, Screen

_DECLINED = 1
_HEADING_WIDTH = 11
_WIDTH_MAX = 100


@click.command(
    cls=JoinCommand,
    epilog="""\b
Examples:
  p2pfl join lesions.study patients.csv --name south
  p2pfl join lesions.study patients.csv --name south --check
  p2pfl join lesions.study scans/ --name south --approve DIGEST  in a script
  p2pfl join                                                     in a browser
""",
)
@click.argument("invitation", required=False, type=UserPath(path_type=Path))
@click.argument("data", required=False, type=UserPath(path_type=Path))
@click.option("--name", metavar="SITE", help="Which of the study's sites this is.")
@click.option("--check", "only_check", is_flag=True, help="Only show what joining would mean.")
@click.option("--approve", metavar="DIGEST", help="Approve the study with this digest, unasked.")
@click.option(
    "--out",
    type=UserPath(path_type=Path),
    help="The report to write at the end. Default: report.html, or a new name beside that.",
)
@overwrite_option
@click.option(
    "--stay", is_flag=True, help="With secure sums, go on after the questions that the study lists."
)
@config_options(*(option for option in OPTIONS if option[0] != "--name"))
@click.option(
    "--config",
    "config_file",
    type=UserPath(),
    metavar="FILE",
    help="TOML file with this site's options.",
)
@click.option("--set", "settings", multiple=True, metavar="KEY=VALUE", help="Set any key of it.")
@json_option
@quiet_option
@click.option("--verbose", is_flag=True, help="Print the protocol's figures while it trains.")
@click.option("--until-stdin-closes", is_flag=True, hidden=True, help="For the page.")
def join(
    invitation: Path | None,
    data: Path | None,
    only_check: bool,
    approve: str | None,
    out: Path | None,
    overwrite: bool,
    stay: bool,
    config_file: str | None,
    settings: tuple[str, ...],
    as_json: bool,
    quiet: bool,
    verbose: bool,
    until_stdin_closes: bool,
    **options: Any,
) -> None:
    """Take part in a study with this site's data.

    INVITATION is the file from `p2pfl invite`, and DATA a table, a folder of images, or what the
    study's task reads. The data are checked, and one screen says what is used and what leaves this
    site. Nothing is sent before you approve, and a restart does not ask again. The run ends with a
    report.

    Without arguments, it opens a page on which all this is done in a browser.
    """
    if invitation is None:
        if only_check or approve or out or overwrite or as_json:
            raise ConfigError("--check, --approve, --out and --json need an INVITATION; give one")
        if stay or quiet or verbose:
            echo(
                "warning: without an INVITATION, --stay, --quiet and --verbose do nothing", err=True
            )
        open_page(_own_settings(config_file, settings, options))
        return
    if until_stdin_closes:
        stop_when_stdin_closes()
    with gc_paused():
        from p2pfl.products.study import check, read_invitation

    if as_json and not only_check:
        raise ConfigError("--json prints the screen of --check; add that")
    if out is not None:
        if out.suffix.lower() not in (".html", ".htm"):
            raise ConfigError(f"--out {out}: a report is .html")
        check_new(out, overwrite=True)
    elif overwrite:
        raise ConfigError("--overwrite is for the report of --out; add that")
    study, invited = read_invitation(invitation)
    report = ReportFile(out, study.digest, overwrite)
    report.check()
    approve = approve and approve.strip().lower()
    if approve is not None and approve.partition("-")[0] != study.digest:
        raise ConfigError(
            f"--approve is not the digest of the study in {invitation}, which may have been "
            "amended; nothing was sent. Read it with --check"
        )
    if stay and study.method != "sums":
        raise ConfigError("--stay is for a study with secure sums; leave it out")
    if not only_check:
        run_unattended()
    checked = check(invited, data, _own_settings(config_file, settings, options))
    if only_check:
        echo(json_text(asdict(checked.screen)) if as_json else _screen_text(checked.screen))
        return
    checked.check_idle()
    _get_approval(checked, is_given=(approve or "").startswith(checked.code), quiet=quiet)
    if study.method == "sums":
        from p2pfl.products.cli.study_sums import StudySums

        sums = StudySums(report, stays=stay, quiet=quiet, verbose=verbose)
        code = run_here(
            checked.config, checked.prepare, quiet=quiet, verbose=verbose, attend=sums.attend
        )
        exit_now(code or sums.exit_status)
    code = run_here(checked.config, checked.prepare, quiet=quiet, verbose=verbose)
    exit_now(_write_report(checked, report, quiet=quiet, is_partial=code == PARTIAL) or code)


def _own_settings(
    config_file: str | None, settings: tuple[str, ...], options: dict[str, Any]
) -> dict[str, Any]:
    """Merge a TOML file, `--set` and the options, as `p2pfl node` does."""
    values = read_config(config_file)
    for setting in settings:
        put(values, *parse_override(setting))
    for name, value in options.items():
        if value not in (None, ()):
            put(values, OPTIONS_IN_TABLES.get(name, name), value)
    return values


def _get_approval(checked: Checked, *, is_given: bool, quiet: bool) -> None:
    """Return once the study is approved; end the command if it is not."""
    study = checked.study
    if checked.is_approved:
        if not quiet:
            echo(f'Study "{study.name}", {study.digest[:8]}, is approved here; --check shows it.')
        return
    if not (is_given and quiet):
        echo(f"{_screen_text(checked.screen)}\n")
    if not is_given:
        if not (sys.stdin and sys.stdin.isatty() and sys.stdout.isatty()):
            raise ConfigError(
                "nothing was sent, since there is no terminal at which to ask; to take part, add "
                f"--approve {checked.code}"
            )
        question = "Run this program and take part?" if study.code else "Take part?"
        if not confirm(f"Nothing has been sent. {question}", default=False):
            echo("Not approved; nothing was sent.")
            click.get_current_context().exit(_DECLINED)
    checked.approve()


def _screen_text(screen: Screen) -> str:
    width = min(shutil.get_terminal_size((_WIDTH_MAX, 24)).columns, _WIDTH_MAX)
    return "\n".join(_screen_lines(screen, max(width, 40)))


def _screen_lines(screen: Screen, width: int) -> Iterator[str]:
    """Lay out the screen. Every line of the author's has a mark, so none can pass for ours."""
    from p2pfl.products.study.study import JOINERS

    as_in_a_terminal = dict(zip(map(ord, JOINERS), (" ", ""), strict=True))
    if screen.code:
        yield "The study's program:"
        for number, line in enumerate(screen.code.rstrip("\n").split("\n"), 1):
            shown = line.expandtabs()
            for start in range(0, len(shown) or 1, width - 7):
                yield f"{'' if start else number:>4} | {shown[start : start + width - 7]}".rstrip()
        yield ""
    yield f'Study "{screen.name}", digest {screen.digest}. Its author writes:'
    for words in (screen.purpose, screen.contact and f"Contact: {screen.contact}"):
        quoted = words.translate(as_in_a_terminal)
        yield from textwrap.wrap(quoted, width, initial_indent="  > ", subsequent_indent="  > ")
    yield ""
    for part in screen.parts:
        heading = part.heading
        for sentence in part.sentences:
            yield from textwrap.wrap(
                sentence,
                width,
                initial_indent=heading.ljust(_HEADING_WIDTH),
                subsequent_indent=" " * (_HEADING_WIDTH + 2),
                break_on_hyphens=False,
            )
            heading = ""


def _write_report(
    checked: Checked, file: ReportFile, *, quiet: bool, is_partial: bool = False
) -> int:
    """Write the report if the run has ended; return the exit status that its result calls for."""
    from p2pfl.build.next_run import finished_run
    from p2pfl.cli.report import report
    from p2pfl.core.results.provenance import decode_seal
    from p2pfl.report.study import replaced_sites
    from p2pfl.saved_models import read_model
    from p2pfl.storage.provenance_text import SEAL

    state_dir = checked.state_dir
    is_silent = quiet or is_partial  # the node's last line has then said why it has no result
    try:
        about = read_model(state_dir, None).about
    except ConfigError:  # it was stopped before it had a model
        return 0
    if SEAL not in about or not (seal := decode_seal(about[SEAL])).candidate.ending:
        if not is_silent:
            echo("The study has not ended, so there is no report yet; the same command goes on.")
        return 0
    if seal.is_complete and finished_run(state_dir, None) is None:
        if not is_silent:
            echo("This run has not ended, so there is no new report; the same command goes on.")
        return 0
    if (earlier := checked.finished) and earlier.number == seal.candidate.run:
        if checked.config.stop.next_run:  # it was stopped while it waited for the others
            echo("The next run has not ended, so there is no new report.", err=True)
            return 0
        if not quiet:
            echo(f"The report is that of run {earlier.number}, which ended on {earlier.day}.")
    # an earlier run's report.html stays
    out = file.choose(seal.model_id, replaces_default=False)
    try:
        context = click.get_current_context()
        context.invoke(report, source=state_dir, out=out, overwrite=True, quiet=quiet)
    except click.exceptions.Exit as failed:
        return failed.exit_code
    if absent := replaced_sites(checked.study.sites, seal):
        echo(
            f"p2pfl: the result lacks {list_text(absent)}, since a node with another name was "
            "counted in its place; check --name at each site, then amend the study to run it anew",
            err=True,
        )
        return PARTIAL
    return 0
