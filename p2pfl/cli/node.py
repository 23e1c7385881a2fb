"""`p2pfl node TASK`: one node on this device, until stopped."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, get_args

import click

from p2pfl.cli.completion import codecs, partitions, rules, runs, tasks
from p2pfl.cli.options import allow_code, stop_signals
from p2pfl.cli.output import OutputError, echo
from p2pfl.cli.trust import KEY_HELP
from p2pfl.config import DeviceConfig, field_of
from p2pfl.configuring import parse_override, put
from p2pfl.errors import ConfigError
from p2pfl.files import read_bounded
from p2pfl.toml import parse_toml

if TYPE_CHECKING:
    from p2pfl.build import Prepared, RunningNode

_REPORT_S = 5.0
_HUNG_UP = 128 + signal.SIGHUP
"""Exit code after SIGHUP: a failure for a service manager, which then starts the node again."""

# (option, metavar, what it says besides the description of its field)
_OPTIONS = (
    ("--swarm", "NAME", ""),
    ("--name", "TEXT", "Default: this device's host name."),
    ("--bind", "ADDRESS", ""),
    ("--port", "N", ""),
    ("--peer", "HOST:PORT", ""),
    ("--mdns/--no-mdns", "", ""),
    ("--interface", "NAME", ""),
    ("--fault-model", "", ""),
    ("--key-file", "FILE", ""),
    ("--cert", "FILE", ""),
    ("--swarm-cert", "FILE", ""),
    ("--deny", "NODE-ID", ""),
    ("--deny-list", "FILE", ""),
    ("--page/--no-page", "", ""),
    ("--tensorboard", "DIR", ""),
    ("--state-dir", "DIR", ""),
    ("--rate", "BYTES/S", "With or without a unit: 500kB, 1MB/s, 2MiB."),
    ("--quiet-hours", "HOURS", ""),
    ("--only-on-ac", "", ""),
    ("--only-when-load-below", "SHARE", "0.5 is a good bound."),
    ("--nice", "N", ""),
    ("--cycles", "N", ""),
    ("--minutes", "N", ""),
    ("--target-accuracy", "SHARE", ""),
    ("--topology", "RULE", ""),
    ("--codec", "", ""),
    ("--shard", "I/N", ""),
    ("--partition", "RULE", ""),
    ("--data-seed", "N", ""),
    ("--seed", "N", ""),
    ("--threads", "N", ""),
    ("--learning-rate", "ETA", ""),
    ("--batch-size", "N", ""),
    ("--step-s", "SECONDS", ""),
    ("--advertise", "HOST:PORT", ""),
)
_KEYWORDS = {"peer": "peers", "interface": "interfaces", "rate": "rate_bytes_per_s"}
_COMPLETE = {"swarm": runs, "topology": rules, "codec": codecs, "partition": partitions}


def _configurable(command: Callable[..., None]) -> Callable[..., None]:
    """Give a command the options of a node; help, type and bounds are those of their fields."""
    for option, metavar, more in reversed(_OPTIONS):
        name = option.partition("/")[0].removeprefix("--").replace("-", "_")
        name = _KEYWORDS.get(name, name)
        field = field_of(name)
        help_ = f"{_sentence(field.description)} {more}".strip()
        if field.annotation is bool:
            command = click.option(option, name, is_flag=True, default=None, help=help_)(command)
            continue
        is_list = isinstance(field.default, tuple)
        command = click.option(
            option,
            name,
            multiple=is_list,
            metavar=metavar or f"[{'|'.join(get_args(field.annotation))}]",
            help=help_ + " May be given again." * is_list,
            shell_complete=_COMPLETE.get(name),
        )(command)
    return command


def _sentence(text: str | None) -> str:
    return f"{text[:1].upper()}{text[1:]}." if text else ""


@click.command(
    epilog="""\b
Examples:
  p2pfl node digits --swarm kitchen --shard 1/3         on the first laptop
  p2pfl node digits --swarm kitchen --shard 2/3         on the second
  p2pfl node my_task.py --join p2pfl-invite-...       of `p2pfl invite`
  p2pfl node my_task.py --peer 192.168.1.5:4000       if mDNS does not reach
  p2pfl node digits --config node.toml --set gossip.codec=int8
  p2pfl node digits --swarm kitchen --key-file swarm.key  only who has the key
  p2pfl node digits --rate 1MB --quiet-hours 22:00-07:00 --only-on-ac
"""
)
@click.argument("task", required=False, shell_complete=tasks)
@click.option("--key", metavar="TEXT", help=KEY_HELP)
@click.option(
    "--join",
    metavar="TEXT",
    help="What `p2pfl invite` printed on another device, or a file with it: the "
    "swarm, its key if it "
    "has one, and where its nodes are.",
)
@_configurable
@click.option(
    "--config",
    "config_file",
    metavar="FILE",
    help="TOML file; every option can stand in it, options given here win.",
)
@click.option(
    "--set",
    "settings",
    multiple=True,
    metavar="KEY=VALUE",
    help="Any key of the TOML file. May be given again.",
)
@allow_code
@click.option("--quiet", is_flag=True, help="Print nothing but errors.")
@click.option("--network", type=click.Path(path_type=Path), hidden=True, help="For experiments.")
def node(
    config_file: str | None,
    settings: tuple[str, ...],
    network: Path | None,
    allow_code: bool,
    quiet: bool,
    key: str | None,
    join: str | None,
    **options: Any,
) -> None:
    """Run one node on this device until stopped.

    TASK says what is learnt: `digits`, `digits-numpy`, `breast-cancer`, `mnist5k`, or the path of
    your own Python file (make one with `p2pfl init my_task.py`). The node finds others of the same
    --swarm on this network by itself, trains on its own data, and mixes models with them. Ctrl-C
    stops it cleanly; started again, it goes on where it was.
    """
    from p2pfl.build import prepare

    is_typed = options["task"] is not None or any(
        parse_override(one)[0] == "task" for one in settings
    )
    config = load_config(config_file, settings, options)
    _step_back(config.nice)
    try:
        ready = prepare(config, key, join=join, allow_code=allow_code or is_typed)
    except KeyboardInterrupt:
        echo("stopped while the task was being loaded; nothing was written", err=True)
        sys.exit(130)
    reason, code = asyncio.run(_live(ready, network, quiet=quiet))
    if not quiet:
        _report(f"stopped: {reason}")
    with suppress(OSError):
        sys.stdout.flush()
    # everything is saved and said: a step that nobody awaits, and a model library that takes
    # seconds to take itself apart, must not hold the exit up
    os._exit(code)


def load_config(
    config_file: str | None, settings: tuple[str, ...], options: dict[str, Any]
) -> DeviceConfig:
    """The configuration from a TOML file, `--set` and options, the later ones winning.

    Raises:
        ConfigError: the file cannot be read, or a key or value is wrong.
    """
    values: dict[str, Any] = {}
    where = "options"
    if config_file is not None:
        where = f"{config_file} and options"
        try:
            values |= parse_toml(read_bounded(Path(config_file)))
        except OSError as error:
            fix = "give the path of a TOML file"
            raise ConfigError(f"--config {config_file}: {error.strerror}; {fix}") from None
        except ConfigError as error:
            raise ConfigError(f"--config {config_file}: {error}") from None
    for setting in settings:
        put(values, *parse_override(setting))
    if "task" not in values and options.get("task") is None:
        raise ConfigError(
            "no TASK given; try `p2pfl node digits`, or your own file from `p2pfl init my_task.py`"
        )
    from p2pfl.build import config_from_options

    return config_from_options(options, values, where=where)


def _step_back(nice: int) -> None:
    """Before training makes its threads: each takes over what its maker is.

    On Linux niceness is of a thread, and numpy has made some when it was imported.

    Raises:
        ConfigError: the system does not permit it.
    """
    if nice == 0:
        return
    threads = Path("/proc/self/task")
    try:
        ours = os.nice(nice)
        for thread in threads.iterdir() if threads.exists() else ():
            os.setpriority(os.PRIO_PROCESS, int(thread.name), ours)
    except OSError as error:
        raise ConfigError(
            f"nice is {nice}: {(error.strerror or str(error)).lower()}; only root may go below 0, "
            "give 0 to 19"
        ) from None


async def _live(ready: Prepared, network: Path | None, *, quiet: bool) -> tuple[str, int]:
    """Run the node; gives why it stopped, and the exit code.

    Args:
        network: file that says what the network is like, in an experiment.
    """
    from p2pfl.build import run_node

    task = asyncio.current_task()
    assert task is not None
    loop, signals, code = asyncio.get_running_loop(), stop_signals(), 0

    def end(first: signal.Signals) -> None:
        """The first signal ends it in order; a later one ends it now."""
        nonlocal code
        code = _HUNG_UP if first == signal.SIGHUP else 0
        for number in signals:
            loop.add_signal_handler(number, os._exit, 130)
        task.cancel()

    for number in signals:
        loop.add_signal_handler(number, end, number)
    with suppress(asyncio.CancelledError):
        around = None
        if network is not None:
            from p2pfl.scenario.faulty_transport import on_faulty_network

            around = on_faulty_network(network, ready.seed)
        async with run_node(ready, around) as being, asyncio.TaskGroup() as tasks:
            telling = None if quiet else tasks.create_task(_tell(being, ready), name="tell")
            try:
                return await being.stopped(), 0
            finally:
                if telling is not None:
                    telling.cancel()
    return "by a signal", code


async def _tell(being: RunningNode, ready: Prepared) -> None:
    """Say who we are, then one line now and then."""
    _report(_introduction(being, ready))
    while True:
        await asyncio.sleep(_REPORT_S)
        _report(_progress(being.status()))


def _introduction(being: RunningNode, ready: Prepared) -> str:
    """Who the node is, who can take part and read its data, and how to look at it."""
    from p2pfl.build import page_urls, state_path
    from p2pfl.lan.keys import group_digits

    config, access, status = ready.config, ready.access, being.status()
    host, _, port = being.address.rpartition(":")
    here = f"localhost:{port}" if host in ("[::]", "0.0.0.0") else being.address  # noqa: S104
    if access.tag is None:
        trust = (
            "OPEN: anybody on this network can read this swarm's models and join it, under any id; "
            "`p2pfl key new` makes a key"
        )
        whose = "anybody on this network"
        page, asking = "  ".join(page_urls(being.address, config)), f"http://{here}/v1/status"
    else:
        is_strict = access.swarm_key is None
        who = "nodes that were admitted by the key of" if is_strict else "who has the key"
        trust, whose = f"only {who} {access.tag}, over TLS", "every member of this swarm"
        key = "--cert ... --state-dir ..." if is_strict else "--key-file ..."
        page, asking = (f"p2pfl {command} https://{here} {key}" for command in ("page", "status"))
    again = f", continuing at age {status['age']}" if status["age"] else ""
    lines = {
        f"node {being.id[:8]}": f"'{config.name}' of swarm '{config.swarm}': "
        f"{status['parameters']:,} weights{again}",
        "id:    ": group_digits(being.id),
        "trust: ": trust,
        "data:  ": "neighbours can read training data out of the models that they receive; "
        f"{whose} can become a neighbour",
        "state: ": f"{state_path(config)}{f'   ({ready.chosen})' * bool(ready.chosen)}",
        "page:  ": page if config.page else "",
        "status:": f"{asking}   (Ctrl-C stops)",
    }
    return "\n".join(f"{name} {text}" for name, text in lines.items() if text)


def _progress(status: Mapping[str, Any]) -> str:
    """How a node stands in one line, and a line for each reason why it holds back."""
    accuracy = "" if status["accuracy"] is None else f"accuracy {status['accuracy']:.3f}"
    alive = sum(member["status"] == "alive" for member in status["members"])
    return (
        f"cycle {status['cycles']}  age {status['age']}  {accuracy}  peers {alive}  "
        f"{_exchanged(status['exchanges'])}  staleness {status['staleness_cycles']:.2f}"
        + "".join(f"\n  {sentence}" for sentence in status["throttled"])
    )


def _exchanged(exchanges: Mapping[str, Mapping[str, int]]) -> str:
    """How many exchanges took effect; where none did, how many failed, and mostly of what."""
    from p2pfl.core.events import ACCEPTED

    ended = Counter(exchanges["initiator"]) + Counter(exchanges["responder"])
    took_effect = sum(ended[outcome] for outcome in ACCEPTED)
    if took_effect or not ended:
        return f"exchanges {took_effect}"
    return f"exchanges 0 ({ended.total()} failed, mostly: {ended.most_common(1)[0][0]})"


def _report(text: str) -> None:
    """Print lines for people, if anybody is there to read them: a full disk ends no node."""
    try:
        echo(text)
    except BrokenPipeError:
        pass
    except OutputError as error:
        echo(f"p2pfl: {error}; the node goes on", err=True)
