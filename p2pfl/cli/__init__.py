"""The command line, and the only place that configures logging.

Commands import their dependencies when they run, so `--help` is instant and a numpy node never
loads torch. Every `P2pflError` becomes a one-line message and exit code 2.
"""

from __future__ import annotations

import importlib
import logging
import shutil
import sys
import textwrap
from contextlib import nullcontext, suppress
from typing import NoReturn

import click
from click.shell_completion import CompletionItem

import p2pfl
from p2pfl.cli.help_sections import COMMANDS, MAIN_COMMANDS, write_sections
from p2pfl.cli.options import INTERRUPTED
from p2pfl.cli.output import drain_streams, echo, prepare_streams
from p2pfl.cli.secrets import check_arguments
from p2pfl.errors import CodeError, P2pflError, ProgramError, ProtectionError, memory_errors
from p2pfl.errors.redaction import redacted
from p2pfl.support import shell
from p2pfl.support.groups import first_exception
from p2pfl.support.system import gc_paused
from p2pfl.support.text import one_line, printable

_COMMANDS = {
    "demo": ("p2pfl.cli.scenario", "See six nodes find each other, train, fail and recover."),
    "node": ("p2pfl.cli.node", "Run one node on this device until stopped."),
    "finish": ("p2pfl.cli.finish", "End the run now, with one model at every site."),
    "pair": ("p2pfl.cli.pair", "Print a code with which another device joins the swarm."),
    "lock-out": ("p2pfl.cli.pair:lock_out", "Lock a lost device out, by changing the key."),
    "retire": ("p2pfl.cli.retire", "Stop waiting for a device that has gone for good."),
    "deny": ("p2pfl.cli.retire", "Shut a device out of the whole swarm."),
    "allow": ("p2pfl.cli.retire", "Let a denied device in again."),
    "rate": ("p2pfl.cli.rate", "Change the learning rate of the whole swarm."),
    "study": ("p2pfl.products.cli.study", "Write a study: one file that every site approves."),
    "invite": ("p2pfl.cli.trust", "Make an invitation to a study, or to a node's swarm."),
    "join": ("p2pfl.products.cli.join", "Read a study, approve it, and take part with your data."),
    "key": ("p2pfl.cli.trust", "Create or identify a swarm's key."),
    "id": ("p2pfl.cli.trust:identify", "Show this node's id and its certificate request."),
    "questions": (
        "p2pfl.products.cli.questions",
        "Approve or decline what the sites of a roster ask.",
    ),
    "roll-call": (
        "p2pfl.products.cli.roll_call:roll_call",
        "Show and enter the digits of a study's sites.",
    ),
    "regress": (
        "p2pfl.products.cli.regress",
        "Get odds ratios or a linear fit over a roster's sites.",
    ),
    "train": ("p2pfl.products.cli.train", "Train a model on a roster's sites, by secure sums."),
    "cert": ("p2pfl.cli.trust", "Issue and revoke certificates of a strict swarm."),
    "evidence": ("p2pfl.cli.trust", "List and verify proofs that a node signed two models."),
    "init": ("p2pfl.cli.files", "Write a task file to start from."),
    "peek": ("p2pfl.cli.peek", "Show what a neighbour could read of your training data."),
    "peers": ("p2pfl.cli.inspect", "List the nodes that mDNS sees on this LAN now."),
    "status": ("p2pfl.cli.inspect", "Show what a node is doing, or list those of this device."),
    "page": ("p2pfl.cli.page", "Print or open the URL of a running node's web page."),
    "watch": ("p2pfl.cli.watch", "Show the swarm live in the terminal."),
    "doctor": ("p2pfl.cli.inspect", "Explain why two nodes do not see each other."),
    "run": ("p2pfl.cli.scenario", "Run a scenario: a swarm in virtual time, or real processes."),
    "sweep": ("p2pfl.cli.sweep", "Run a scenario over a grid of values, with many seeds."),
    "replay": ("p2pfl.cli.scenario", "Repeat a simulated run and check that it is identical."),
    "record": ("p2pfl.cli.record", "Turn the journals of real nodes into a scenario."),
    "topology": ("p2pfl.cli.topology", "Draw a topology and measure how fast it mixes."),
    "models": ("p2pfl.cli.models", "List the models that a node has kept."),
    "restore": ("p2pfl.cli.restore", "Continue the swarm from a kept model, or begin anew."),
    "samples": (
        "p2pfl.products.cli.samples",
        "Write sample tables, images or texts for a first try.",
    ),
    "backbones": (
        "p2pfl.products.cli.backbones",
        "Download the models for images and text into a folder.",
    ),
    "spec": (
        "p2pfl.products.cli.tables",
        "Write a file that pins how a table's columns are encoded.",
    ),
    "stats": (
        "p2pfl.products.cli.stats",
        "Show all sites' data, and whether the swarm beats each alone.",
    ),
    "report": ("p2pfl.cli.report", "Write a report on the result, and check its signatures."),
    "predict": ("p2pfl.products.cli.tables", "Apply the model of a table to new rows."),
    "score": ("p2pfl.products.cli.score", "Score and compare models on labelled rows."),
    "serve": ("p2pfl.cli.serve", "Answer requests for predictions over HTTP."),
    "export": ("p2pfl.cli.files", "Save a node's trained model for use elsewhere."),
    "completion": ("p2pfl.cli.completion", "Print the Tab completion script for a shell."),
}
_SHOWS_ALL = "p2pfl.help_all"


class _LazyGroup(click.Group):
    """A group whose commands are imported when they are called."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(_COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in _COMMANDS:
            return None
        module, _, name = _COMMANDS[cmd_name][0].partition(":")
        with nullcontext() if module in sys.modules else gc_paused():
            command: click.Command = getattr(importlib.import_module(module), name or cmd_name)
        return command

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[CompletionItem]:
        # without importing every command for its help
        if incomplete.startswith("-"):
            return super().shell_complete(ctx, incomplete)
        commands = ((name, text) for name, (_, text) in _COMMANDS.items())
        return [
            CompletionItem(name, help=text)
            for name, text in commands
            if name.startswith(incomplete)
        ]

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        rows = {name: (name, text) for name, (_, text) in _COMMANDS.items()}
        if ctx.meta.get(_SHOWS_ALL):
            write_sections(formatter, COMMANDS, rows)
        else:
            shown = " ".join(MAIN_COMMANDS.values()).split()
            write_sections(formatter, MAIN_COMMANDS, {name: rows[name] for name in shown})
            # by name, since scripts look here whether a release has a command
            others = ", ".join(sorted(rows.keys() - shown))
            with formatter.section("Further commands"):
                for line in textwrap.wrap(others, formatter.width - 2, break_on_hyphens=False):
                    formatter.write_text(line)


def full_help(ctx: click.Context) -> str:
    """Return the help of `p2pfl` with every command."""
    ctx.meta[_SHOWS_ALL] = True
    return ctx.get_help()


def _print_full_help(ctx: click.Context, _: click.Parameter, is_given: bool) -> None:
    if is_given and not ctx.resilient_parsing:
        echo(full_help(ctx))
        ctx.exit()


class _Formatter(logging.Formatter):
    """Formats a record as one printable line plus its traceback; it may quote peers."""

    def formatMessage(self, record: logging.LogRecord) -> str:  # noqa: N802
        return one_line(redacted(super().formatMessage(record)))

    def format(self, record: logging.LogRecord) -> str:
        return printable(redacted(super().format(record)), lines=True)


@click.group(
    cls=_LazyGroup,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
    epilog="Start with `p2pfl demo`. `p2pfl --help-all` describes all commands.",
)
@click.version_option(p2pfl.__version__, prog_name="p2pfl")
@click.option("-v", "--verbose", count=True, help="Log more; -vv includes debug messages.")
@click.option(
    "--help-all",
    is_flag=True,
    is_eager=True,
    expose_value=False,
    callback=_print_full_help,
    help=f"Show all {len(_COMMANDS)} commands and exit.",
)
def cli(verbose: int) -> None:
    """Put a node on every device you have; they find each other, train one model together, and
    none of them is in charge."""
    level = (logging.WARNING, logging.INFO, logging.DEBUG)[min(verbose, 2)]
    handler = logging.StreamHandler()
    source = "%(name)s: " if verbose else ""
    form = f"%(asctime)s %(levelname)s {source}%(message)s"
    handler.setFormatter(_Formatter(form, datefmt="%H:%M:%S"))
    logging.basicConfig(level=level, handlers=[handler])
    if verbose < 2:
        logging.getLogger("asyncio").setLevel(logging.ERROR)


cli.commands = dict.fromkeys(_COMMANDS, cli)  # lets click suggest the nearest command for a typo


def main(args: list[str] | None = None) -> NoReturn:
    """Entry point of the `p2pfl` command."""
    prepare_streams()
    try:
        check_arguments(sys.argv[1:] if args is None else args)
        with memory_errors():
            sys.exit(cli.main(args=args, prog_name="p2pfl", standalone_mode=False))
    except click.exceptions.Abort:
        sys.exit(INTERRUPTED)
    except click.ClickException as error:
        error.message = printable(redacted(error.message), lines=True)  # type: ignore[misc]
        error.show()
        sys.exit(error.exit_code)
    except P2pflError as error:
        _fail(error, args)
    except PermissionError as error:
        if error.filename is None:
            raise
        _fail(f"no permission for {error.filename}; run as the user who owns it", args)
    except ExceptionGroup as group:
        ours, others = group.split(P2pflError)
        if ours is None or others is not None:
            raise
        _fail(first_exception(ours), args)
    finally:
        drain_streams()  # a child of multiprocessing ends without its exit handlers


def _fail(error: BaseException | str, args: list[str] | None = None) -> NoReturn:
    with suppress(OSError):
        text = str(error)
        if isinstance(error, ProtectionError) and error.options:  # the commands below say the rest
            text = error.reason
        text = printable(text, lines=True) if isinstance(error, ProgramError) else one_line(text)
        echo(f"p2pfl: {text}", err=True)
        typed = sys.argv[1:] if args is None else args
        if isinstance(error, CodeError):
            echo(f"To run it:\n  {_with_allow_code(typed)}", err=True)
        elif isinstance(error, ProtectionError):
            if error.options:
                echo(f"To go on as before:\n  {_command([*typed, *error.options])}", err=True)
            changing = _command([*typed, *(one for one in error.changing if one not in typed)])
            echo(f"To change the protection:\n  {changing}", err=True)
    sys.exit(2)


def _with_allow_code(args: list[str]) -> str:
    """Return the command line with `--allow-code` added, quoted for a shell."""
    at = next(place for place, word in enumerate(args, 1) if word in _COMMANDS)
    return _command([*args[:at], "--allow-code", *args[at:]])


def _command(args: list[str]) -> str:
    """Return the command line with these arguments, quoted for a shell and without secrets."""
    program = sys.argv[0] if shutil.which("p2pfl") != sys.argv[0] else "p2pfl"
    words = [sys.executable, "-m", "p2pfl"] if program.endswith("__main__.py") else [program]
    return redacted(shell.join([*words, *args]))
