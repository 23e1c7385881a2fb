"""`p2pfl serve MODEL`: the predictions of a model over HTTP, until stopped."""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from p2pfl.cli.config_options import BACKBONE_OPTIONS, FORMAT_OPTIONS, config_options
from p2pfl.cli.models import (
    check_trained,
    choice_notes,
    describe_model,
    model_option,
    saved_node_argument,
)
from p2pfl.cli.options import FloatRange, UserPath, allow_code, quiet_option
from p2pfl.cli.output import echo
from p2pfl.cli.product_parts import products
from p2pfl.cli.unattended import run_unattended
from p2pfl.config import TableConfig
from p2pfl.config.configuring import from_mapping
from p2pfl.errors import ConfigError
from p2pfl.product_loader import SPEC_FACT
from p2pfl.support import system
from p2pfl.support.units import count_text, size_text

if TYPE_CHECKING:
    from p2pfl.prediction.following import Following, Served
    from p2pfl.prediction.server import Server

_TEXT_OPTIONS = [option for option in FORMAT_OPTIONS if option[0] != "--sheet"]


@click.command(
    epilog="""\b
Examples:
  p2pfl serve north
  curl localhost:8000/v1/predict --data-binary @new.csv
  curl localhost:8000/v1/predict -d '{"age": 63, "sex": "male"}'
  curl localhost:8000/v1/predict --data-binary @scan.png
  p2pfl serve heart.safetensors --port 9000
  p2pfl serve anna --task my_task.py
  curl localhost:8000/v1/predict -d '[[4, 17, 9]]'
"""
)
@saved_node_argument("source", "MODEL")
@model_option
@click.option(
    "--task",
    type=UserPath(),
    metavar="FILE",
    help="The task file that builds the model, unless that is a table's.",
)
@allow_code
@click.option(
    "--bind",
    metavar="ADDRESS",
    default="127.0.0.1",
    show_default=True,
    help="Where to listen. Whoever reaches it can use the model.",
)
@click.option(
    "--port",
    metavar="PORT",
    type=click.IntRange(0, 65_535),
    default=8000,
    show_default=True,
    help="0 takes any free port.",
)
@click.option(
    "--allow-host",
    "hosts",
    multiple=True,
    metavar="NAME",
    help="A host name by which clients reach it, as behind a proxy. Repeatable.",
)
@click.option(
    "--max-mb",
    metavar="N",
    type=FloatRange(0.001, 1000),
    default=10,
    show_default=True,
    help="The largest request, in megabytes.",
)
@config_options(*_TEXT_OPTIONS, *BACKBONE_OPTIONS)
@quiet_option
def serve(
    source: Path,
    model: str | None,
    task: str | None,
    allow_code: bool,
    bind: str,
    port: int,
    hosts: tuple[str, ...],
    max_mb: float,
    quiet: bool,
    **options: Any,
) -> None:
    """Answer requests for predictions over HTTP: POST rows as JSON or CSV to /v1/predict.

    MODEL is a node's name or state directory, or a file from `p2pfl export`. When the node saves
    a new model, or the file is replaced, that is served within seconds. Each answer has the id of
    its model. A task's model takes its inputs as JSON.
    """
    from p2pfl.saved_models import read_model

    given = {name: value for name, value in options.items() if value not in (None, ())}
    config = from_mapping(given, TableConfig, where="options")
    saved, bytes_max, hosts = read_model(source, model), round(max_mb * 1e6), (bind, *hosts)
    models: Following[Any]
    server: Server[Any]
    if SPEC_FACT in saved.about and task is None:
        models, server = products.table_server(source, model, saved, config, bytes_max, hosts)
        table = models.model.predictor
        what = f"predicts {table.label} from {count_text(len(table.columns), 'column')}, listed"
        forms = "JSON or CSV"
    else:
        from p2pfl.prediction.task_model import follow_task
        from p2pfl.prediction.task_server import TaskServer

        if given:
            raise ConfigError(f"--{min(given).replace('_', '-')} is for a table; leave it out")
        models = follow_task(source, model, task, saved, allow_code=allow_code or task is not None)
        server = TaskServer(models, bytes_max, hosts)
        what, forms = "takes a list of samples, or such lists by name; it is described", "JSON"
    chosen = models.model.saved.chosen
    if chosen is not None:
        check_trained(source, chosen, model)
    for note in choice_notes(source, chosen, model) if chosen and not quiet else ():
        echo(f"note: {note}", err=True)
    run_unattended("server")
    limit = f"{size_text(bytes_max)} of {forms}"
    system.run(_run(server, models, bind, port, what, limit, quiet=quiet))


async def _run(
    server: Server[Any],
    models: Following[Any],
    bind: str,
    port: int,
    what: str,
    limit: str,
    *,
    quiet: bool,
) -> None:
    """Serve until a stop signal arrives."""
    from p2pfl.lan.addresses import numeric_host, parse

    def tell(text: str) -> None:
        if not quiet:
            echo(text)

    task = asyncio.current_task()
    assert task is not None
    for number in system.stop_signals():
        system.on_signal(number, task.cancel)
    with suppress(asyncio.CancelledError):
        async with server.listening(bind, port) as address:
            host = numeric_host(parse(address)[0])
            if host is None or not host.is_loopback:
                echo(
                    f"warning: whoever reaches {address} can use the model, and rows travel "
                    "unencrypted; put a proxy with TLS and a password in front",
                    err=True,
                )
            tell(f"serving {_named(models.model)}")
            tell(f"{what} at http://{address}/v1/model")
            tell(f"POST up to {limit} to http://{address}/v1/predict (Ctrl-C stops)")
            await models.follow(lambda new: tell(f"{time.strftime('%X')}  serving {_named(new)}"))


def _named(model: Served[Any]) -> str:
    chosen = model.saved.chosen
    if chosen is None:
        return model.id
    text = describe_model(chosen)
    return text if model.id in text else f"{model.id}: {text}"
