"""`p2pfl roll-call`: the digits of a study's sites, for a script or a second terminal."""

from __future__ import annotations

from pathlib import Path

import click

from p2pfl.cli.models import state_dir_argument
from p2pfl.cli.options import json_option
from p2pfl.cli.output import echo
from p2pfl.errors import StateError
from p2pfl.support.text import json_text, one_line
from p2pfl.support.units import and_list


@click.command(
    "roll-call",
    epilog="""\b
Examples:
  p2pfl roll-call north      who is missing, and this site's digits
  p2pfl roll-call north --heard south=525197
""",
)
@state_dir_argument
@click.option(
    "--heard",
    multiple=True,
    metavar="SITE=DIGITS",
    help="The digits that somebody at this site has read to you. Repeatable.",
)
@click.option("--again", is_flag=True, help="Start the roll call again, with new digits.")
@json_option
def roll_call(state_dir: Path, heard: tuple[str, ...], again: bool, as_json: bool) -> None:
    """Show this site's digits in a study with secure sums, and enter those of the others.

    The digits prove that every site is who it says, so take them from a person whom you know, as by
    telephone, and never from the host. `p2pfl join` asks for them itself if it has a terminal.
    """
    from p2pfl.products.cli import asking
    from p2pfl.products.roster.questions_folder import Command

    if again and heard:
        raise click.UsageError("--again makes new digits, so it does not go with --heard")
    if wrong := [text for text in heard if "=" not in text]:
        raise click.UsageError(f"--heard {wrong[0]}: write it as in --heard south=525197")
    folder = asking.folder_of(state_dir)
    if folder.status().roll_call is None:
        raise StateError(f"the node of {state_dir} has its roster from a file, and no roll call")
    if again:
        asking.send(state_dir, Command(verb="call-again"))
    for text in heard:
        site, _, digits = text.rpartition("=")
        asking.send(state_dir, Command(verb="confirm", site=site.strip(), digits=digits))
    standing = folder.status().roll_call
    assert standing is not None
    is_running = folder.is_served()
    if as_json:
        echo(json_text(standing.model_dump(mode="json") | {"is_running": is_running}))
        return
    echo(one_line(standing.text))
    if standing.confirmed:
        echo(one_line(f"The digits of {and_list(standing.confirmed)} were correct."))
    if standing.unconfirmed:
        echo(one_line(f"Those of {and_list(standing.unconfirmed)} are still to be entered."))
    if not is_running:
        echo("This site's node does not run; `p2pfl join` starts it again.")
