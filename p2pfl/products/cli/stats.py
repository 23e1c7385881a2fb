"""`p2pfl stats`: the report on all sites' tables, or a task's comparison with training alone."""

from __future__ import annotations

import difflib
import json
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import click

from p2pfl.cli.access import KEY_FIX, observer, observer_options
from p2pfl.cli.models import model_option
from p2pfl.cli.new_files import check_new, write_new
from p2pfl.cli.options import UserPath, allow_code, json_option, running_node_argument
from p2pfl.cli.output import echo
from p2pfl.errors import ConfigError, NetworkError, StateError
from p2pfl.products.cli import answers
from p2pfl.support import system
from p2pfl.support.units import count_text

if TYPE_CHECKING:
    from p2pfl.lan.credentials.certificates import Credentials
    from p2pfl.products.tables.analytics.report import Report

_TIMEOUT_S = 20.0
_ASKED_MAX = 8
_REPORT_BYTES_MAX = 64 << 20
_NO_TABLES = (
    "start a node with `p2pfl node TABLE --label COLUMN`, or wait until one has been heard; for a "
    "task, run this on the node's own device, with the node's name"
)


@click.command(
    epilog="""\b
Examples:
  p2pfl stats north                    a node of this device, running or not
  p2pfl stats anna --task my_task.py   has joining helped this device?
  p2pfl stats --swarm heart            from any node that mDNS finds
  p2pfl stats 192.168.1.5:4000 --key-file swarm.key
  p2pfl stats north --column age
  p2pfl stats north --mistakes mistakes.html
  p2pfl stats north --out table.html   of a node with --roster: by secure sums
"""
)
@running_node_argument
@click.option("--swarm", metavar="NAME", help="The swarm; needed if mDNS finds several.")
@click.option(
    "--column", "columns", multiple=True, metavar="NAME", help="Show this column only (repeatable)."
)
@click.option("--all", "is_whole", is_flag=True, help="Show every column, as a pipe gets them.")
@click.option(
    "--mistakes",
    metavar="FILE",
    type=UserPath(path_type=Path),
    help="Write the site's rows that the model gets most wrong to this HTML file, instead.",
)
@click.option(
    "--task", type=UserPath(), metavar="FILE", help="The node's task file, which is trained here."
)
@click.option("--steps", type=click.IntRange(1), help="The most steps of each of its trainings.")
@model_option
@allow_code
@answers.question_option
@answers.sheet_options
@observer_options
@json_option
def stats(
    which: str | None,
    swarm: str | None,
    columns: tuple[str, ...],
    is_whole: bool,
    mistakes: Path | None,
    task: str | None,
    steps: int | None,
    model: str | None,
    allow_code: bool,
    number: int | None,
    out: Path | None,
    as_tsv: bool,
    overwrite: bool,
    interfaces: tuple[str, ...],
    as_json: bool,
    **keys: str | None,
) -> None:
    """Show what all sites' tables look like, and whether the swarm beats training alone.

    Any member has the figures of all sites. A site's own state directory also has the scores that
    it does not publish.

    For a node of this device that trains a task, it trains that task alone and fine-tunes the
    swarm's model, and scores all three on this device's test data. Nothing of that is sent.

    The state directory of a node with --roster asks all sites for their totals instead, and each
    has to approve. --question, --out and --tsv are for such a node.
    """
    from p2pfl.cli.device_stats import comparison, comparison_lines, has_task
    from p2pfl.cli.resolve import as_path, state_dir_of
    from p2pfl.storage.protection import has_roster

    if which is None and keys["cert"] is None and keys["state_dir"] is not None:
        which = as_path(keys["state_dir"])
    state_dir = None if which is None else state_dir_of(which, swarm)
    is_roster = state_dir is not None and state_dir.is_dir() and has_roster(state_dir)
    of_tables = columns or is_whole or mistakes or number is not None or out or as_tsv
    of_task = task or steps or model or allow_code
    if state_dir is not None and not (is_roster or of_tables) and has_task(state_dir):
        if of_task or not _has_published(state_dir):
            found = comparison(state_dir, task, model, steps, allow_code=allow_code)
            echo(json.dumps(found) if as_json else "\n".join(comparison_lines(found)))
            return
    elif of_task:
        raise ConfigError(
            "--task, --steps, --model and --allow-code need the name or state directory of a node "
            "of this device that trains a task, and none of the options for tables"
        )
    from p2pfl.products.cli.stats_text import report_lines

    if state_dir is not None and is_roster and mistakes is None:
        _summed(state_dir, columns, number, answers.Output(out, as_tsv, as_json, overwrite))
        return
    if number is not None or out is not None or as_tsv:
        raise ConfigError("--question, --out and --tsv need the state directory of a --roster node")
    if mistakes is not None:
        _write_mistakes(state_dir, mistakes, overwrite=overwrite, as_json=as_json)
        return
    if state_dir is not None:
        report = _saved_report(state_dir)
    else:
        report = system.run(_ask(which, swarm, interfaces, observer(**keys)))
    if swarm not in (None, report.swarm):
        raise ConfigError(f"that node is of swarm '{report.swarm}', not '{swarm}'; omit --swarm")
    if columns:
        report = _only(report, columns)
    if as_json:
        echo(json.dumps(report.model_dump(mode="json")))
        return
    is_brief = sys.stdout.isatty() and not (is_whole or columns)
    for line in report_lines(report, is_brief=is_brief):
        echo(line)


def _has_published(state_dir: Path) -> bool:
    """Whether the node has statistics of columns, as a task with `swarm_scaling` does."""
    from p2pfl.products.tables.analytics.sites import SiteReader
    from p2pfl.storage.documents_file import load_documents

    return bool(SiteReader().read(load_documents(state_dir)))


def _summed(
    state_dir: Path, columns: Sequence[str], number: int | None, output: answers.Output
) -> None:
    """The statistics of all sites of a roster together."""
    from p2pfl.products.cli.stats_text import bars
    from p2pfl.products.sums.rules.question import Question
    from p2pfl.products.tables.sums.statistics import Statistics
    from p2pfl.products.tables.sums.statistics_sheet import statistics_sheet

    if number is None:
        values = answers.asked(state_dir, Question("stats", {"columns": list(columns)}))
    elif columns:
        raise ConfigError("--question asks nothing; leave out --column")
    else:
        values = answers.earlier(state_dir, number, "stats")
    found = answers.parsed(Statistics, values)
    output.show(found, statistics_sheet(found), statistics_sheet(found, bars))


def _write_mistakes(state_dir: Path | None, out: Path, *, overwrite: bool, as_json: bool) -> None:
    from p2pfl.products.loading import load
    from p2pfl.products.media import mistakes_page
    from p2pfl.products.tables.model.mistakes import worst_mistakes
    from p2pfl.products.tables.task.resuming import last_site

    if state_dir is None:
        raise ConfigError(
            "--mistakes shows a site's own data; give the name or state directory of a node of "
            "this device"
        )
    check_new(out, overwrite=overwrite)
    predictor = load(state_dir)
    found, rows = worst_mistakes(last_site(state_dir), predictor)
    write_new(out, mistakes_page(found, among=rows))
    if as_json:
        echo(json.dumps({"file": str(out), "mistakes": len(found), "rows": rows}))
    else:
        count = count_text(len(found), "mistake")
        echo(
            f"wrote {out}: the worst {count} in {rows:,} rows; it shows your data, so keep it here"
        )


def _saved_report(folder: Path) -> Report:
    """The report on the documents that a node has saved.

    Raises:
        StateError: it has none.
    """
    from p2pfl.products.tables.analytics.own_findings import load_own, with_own
    from p2pfl.products.tables.analytics.report import make_report
    from p2pfl.products.tables.analytics.sites import SiteReader
    from p2pfl.storage.documents_file import load_documents
    from p2pfl.storage.identity import is_in_use, swarm_of

    swarm = swarm_of(folder)
    published = SiteReader().read(load_documents(folder))
    if not published:
        raise StateError(f"{folder} has no statistics of a table; {_NO_TABLES}")
    own = load_own(folder)
    sites = published if own is None else with_own(published, own.node, own.findings)
    report = make_report(swarm, sites)
    notes = []
    if not is_in_use(folder):
        notes.append("This node is not running; these figures are from when it stopped.")
    if own is not None and not own.is_published:
        notes.append("This site's own scores and drift are shown here, but not published.")
    return report.model_copy(update={"notes": (*notes, *report.notes)})


async def _ask(
    which: str | None, swarm: str | None, interfaces: Sequence[str], credentials: Credentials | None
) -> Report:
    """The report of the first node that has one.

    Raises:
        ConfigError: the arguments name no node.
        NetworkError: no node has one, or they are of several swarms.
    """
    from p2pfl.cli.resolve import find_running, only_swarm

    credentials, seen = only_swarm(await find_running(which, interfaces, credentials, swarm))
    failures = []
    for one in seen[:_ASKED_MAX]:
        try:
            return await _request_report(one.addresses[0], credentials)
        except NetworkError as error:
            failures.append(error)
    raise failures[0]


async def _request_report(address: str, credentials: Credentials | None) -> Report:
    """Fetch and validate one node's report.

    Raises:
        NetworkError: it gives none, or knows no site.
    """
    import aiohttp

    from p2pfl.lan.transport.status_request import read_body, request_statuses, session
    from p2pfl.products.tables.analytics.report import Report

    (reply,) = await request_statuses([address], credentials, _TIMEOUT_S / 4)
    if reply.outcome == "keyed":
        raise NetworkError(f"{reply}; {KEY_FIX}")
    if reply.outcome != "node":
        raise NetworkError(f"{reply}; give the address that a node prints, or its state directory")
    url = f"{'http' if credentials is None else 'https'}://{address}/v1/data"
    try:
        async with (
            session(credentials, _TIMEOUT_S) as client,
            client.get(url, allow_redirects=False) as response,
        ):
            response.raise_for_status()
            report = Report.model_validate_json(await read_body(response, _REPORT_BYTES_MAX))
    except (aiohttp.ClientError, OSError) as error:
        why = str(error) or "it does not answer in time"
        raise NetworkError(f"{address} gives no statistics: {why}; try another node") from None
    except ValueError:
        raise NetworkError(
            f"the statistics of {address} cannot be read; upgrade p2pfl here, or ask another node"
        ) from None
    if not report.sites:
        raise NetworkError(f"no site of swarm '{report.swarm}' has a table; {_NO_TABLES}")
    return report


def _only(report: Report, names: Sequence[str]) -> Report:
    """The report with only these columns besides the label, and their warnings.

    Raises:
        ConfigError: it has no such column.
    """
    from p2pfl.products.tables.columns.table import name_key

    known = [name_key(column.name) for column in (report.label, *report.columns) if column]
    keys = [*map(name_key, names)]
    for name, key in zip(names, keys, strict=True):
        if key not in known:
            near = difflib.get_close_matches(key, known, n=1)
            hint = f"did you mean '{near[0]}'?" if near else "omit --column to see them all"
            raise ConfigError(f"no site has statistics of a column '{name}'; {hint}")
    columns = tuple(one for one in report.columns if name_key(one.name) in keys)
    warnings = tuple(one for one in report.warnings if name_key(one.column) in keys)
    return report.model_copy(update={"columns": columns, "warnings": warnings})
