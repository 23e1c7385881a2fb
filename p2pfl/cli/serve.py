"""`p2pfl serve MODEL`: the predictions of a table's model over HTTP, until stopped."""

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
from p2pfl.cli.options import FloatRange, quiet_option
from p2pfl.cli.output import echo
from p2pfl.cli.unattended import run_unattended
from p2pfl.config import TableConfig
from p2pfl.config.configuring import from_mapping
from p2pfl.support import system
from p2pfl.support.units import count_text, size_text

if TYPE_CHECKING:
    from p2pfl.products.tables.serving.served_model import ModelSource, ServedModel
    from p2pfl.products.tables.serving.server import PredictionServer

_TEXT_OPTIONS = [option for option in FORMAT_OPTIONS if option[0] != "--sheet"]


@click.command(
    epilog="""\b
Examples:
  p2pfl serve north
  curl localhost:8000/v1/predict --data-binary @new.csv
  curl localhost:8000/v1/predict -d '{"age": 63, "sex": "male"}'
  curl localhost:8000/v1/predict --data-binary @scan.png
  p2pfl serve heart.safetensors --port 9000
"""
)
@saved_node_argument("source", "MODEL")
@model_option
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
    bind: str,
    port: int,
    hosts: tuple[str, ...],
    max_mb: float,
    quiet: bool,
    **options: Any,
) -> None:
    """Answer requests for predictions over HTTP: POST rows as JSON or CSV to /v1/predict.

    MODEL is the name or state directory of a node on a table, or a file from `p2pfl export`. When
    the node has a new result, or the file is replaced, that is served within seconds. Each answer
    has the id of its model.
    """
    from p2pfl.products.tables.model.predictor import embedders_for
    from p2pfl.products.tables.model.site import read_options
    from p2pfl.products.tables.serving.served_model import ModelSource
    from p2pfl.products.tables.serving.server import PredictionServer

    given = {name: value for name, value in options.items() if value not in (None, ())}
    config = from_mapping(given, TableConfig, where="options")
    reading = read_options(config)
    models = ModelSource(source, model, embedders_for(source, config, quiet=True))
    chosen = models.model.saved.chosen
    if chosen is not None:
        check_trained(source, chosen, model)
    for note in choice_notes(source, chosen, model) if chosen and not quiet else ():
        echo(f"note: {note}", err=True)
    bytes_max = round(max_mb * 1e6)
    server = PredictionServer(models, bytes_max, reading, (bind, *hosts))
    run_unattended("server")
    system.run(_run(server, models, bind, port, size_text(bytes_max), quiet=quiet))


async def _run(
    server: PredictionServer, models: ModelSource, bind: str, port: int, limit: str, *, quiet: bool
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
            predictor = models.model.predictor
            columns = count_text(len(predictor.columns), "column")
            tell(f"serving {_named(models.model)}")
            tell(f"predicts {predictor.label} from {columns}, listed at http://{address}/v1/model")
            tell(f"POST up to {limit} of JSON or CSV to http://{address}/v1/predict (Ctrl-C stops)")
            await models.follow(lambda new: tell(f"{time.strftime('%X')}  serving {_named(new)}"))


def _named(model: ServedModel) -> str:
    chosen = model.saved.chosen
    if chosen is None:
        return model.id
    text = describe_model(chosen)
    return text if model.id in text else f"{model.id}: {text}"
