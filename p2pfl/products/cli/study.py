"""`p2pfl study` writes a study, and `p2pfl invite` turns it into an invitation."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import click

from p2pfl.cli.config_options import READING_OPTIONS, config_options
from p2pfl.cli.new_files import check_new, overwrite_option, write_new
from p2pfl.cli.options import UserPath, json_option, quiet_option
from p2pfl.cli.output import echo
from p2pfl.config import TableConfig
from p2pfl.config.configuring import from_mapping
from p2pfl.errors import ConfigError
from p2pfl.support import shell


@click.command(
    epilog="""\b
Examples:
  p2pfl study north.csv --label diagnosis --sites north,south,west
  p2pfl study scans/ --sites north,south          a folder per class
  p2pfl study my_task.py --sites north,south      your own model
  p2pfl study study.toml                          check it, show its digest
"""
)
@click.argument("source", metavar="DATA", type=UserPath(path_type=Path))
@click.option("--sites", metavar="NAME,NAME", help="The sites that are to take part.")
@click.option("--name", metavar="WORD", help="The study's name. Default: that of the label.")
@click.option("--purpose", metavar="TEXT", help="What the study is for; every site reads this.")
@click.option("--contact", metavar="TEXT", help="Whom a site can ask about it.")
@click.option(
    "--out",
    type=UserPath(path_type=Path),
    default="study.toml",
    show_default=True,
    help="The file to write.",
)
@config_options(*READING_OPTIONS)
@overwrite_option
@json_option
@quiet_option
def study(
    source: Path,
    sites: str | None,
    name: str | None,
    purpose: str | None,
    contact: str | None,
    out: Path,
    overwrite: bool,
    as_json: bool,
    quiet: bool,
    **options: Any,
) -> None:
    """Write a study: one file that names the purpose, the sites, the columns and the protection.

    DATA is one site's table, its folder of images, or a task file. The study holds the names of
    columns and classes, but no figure. Edit it, then make its invitation with `p2pfl invite`.
    """
    from p2pfl.lan.credentials.invitation import study_digest
    from p2pfl.products.study import load_study, parse_study
    from p2pfl.products.study.draft import draft_for_data, draft_for_task
    from p2pfl.products.study.study import with_task_file

    given = {key: value for key, value in options.items() if value not in (None, ())}
    if source.suffix.lower() == ".toml":
        if given or sites or name or purpose or contact:
            raise ConfigError(f"{source} is only checked; edit it in place of giving options")
        found = load_study(source)
        facts = {"file": str(source), "digest": found.digest}
        echo(json.dumps(facts) if as_json else f"{source} is valid; its digest is {found.digest}")
        return
    check_new(out, overwrite=overwrite, inputs=(source,))
    if source.suffix != ".py":
        draft = draft_for_data(source, from_mapping(given, TableConfig, where="options"))
    elif given:
        raise ConfigError(f"--{min(given).replace('_', '-')} is for a table, not for {source}")
    else:
        draft = draft_for_task(source, out)
    names = [site.strip() for site in (sites or "").split(",") if site.strip()]
    text = draft.text(out.name, names, name=name, purpose=purpose, contact=contact)
    whole = with_task_file(text, out)
    to_do = "read and edit it"
    try:
        parse_study(whole, str(out))
    except ConfigError as error:  # a draft may lack the sites, or the classes of other sites
        to_do = f"it is not complete yet ({error}); edit it"
    write_new(out, text.encode(), private=False)
    if as_json:
        echo(json.dumps({"file": str(out), "digest": study_digest(whole), "notes": draft.notes}))
    elif not quiet:
        for note in draft.notes:
            echo(note)
        echo(f"wrote {out}; {to_do}, then: p2pfl invite {shell.path(out)}")


def invite_to_study(
    path: Path,
    out: Path | None,
    hosts: Sequence[str],
    key_file: str | None,
    *,
    overwrite: bool,
    as_json: bool,
) -> None:
    """Write the invitation to the study at `path`, and say what to do with it."""
    from p2pfl.lan.addresses import parse
    from p2pfl.lan.credentials.keys import SwarmKey
    from p2pfl.products.study import invite_to, load_study
    from p2pfl.products.study.keys import earlier_key, keep_key

    found = load_study(path)
    out = out or Path(f"{found.name}.study")
    check_new(out, overwrite=overwrite, inputs=(path,))
    earlier = earlier_key(found, out)
    key = SwarmKey.load(Path(key_file)) if key_file else earlier or SwarmKey.new()
    invitation = invite_to(found, key, hosts)
    write_new(out, f"{invitation.text}\n".encode())
    keep_key(found, key)
    if earlier not in (None, key):
        echo("warning: earlier invitations to this study have another key; replace them", err=True)
    if as_json:
        facts = {"file": str(out), "digest": found.digest, "swarm": found.swarm}
        echo(json.dumps(facts | {"access": "keyed", "addresses": invitation.addresses}))
        return
    echo(f'wrote {out}: study "{found.name}", digest {found.digest}')
    echo("It holds the key, so send it only to the sites, by a confidential channel.")
    if earlier is None and not key_file:
        echo("The key is new: an invitation that is made on another computer will not go with it.")
    elif earlier == key:
        echo("Earlier invitations have the same key. To shut their holders out, amend the study.")
    guard = " --fault-model byzantine" if found.fault_model == "byzantine" else ""
    for host in hosts:
        name, port = parse(host)
        echo(f"On {name}:\n  p2pfl node --no-data --join {shell.path(out)} --port {port}{guard}")
    data = "" if found.task and not found.data else " DATA"
    echo(f"At each site:\n  p2pfl join {shell.path(out)}{data} --name SITE")
    if not hosts:
        echo("Without --host, the sites find each other only on one local network.")
