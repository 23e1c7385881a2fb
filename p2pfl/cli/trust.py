"""`p2pfl key`, `cert`, `id`, `invite` and `evidence`: access control for a swarm.

Secrets are printed only on request; their files are readable only by the owner and are never
overwritten. An unusable key is an error, never a fallback to an open swarm. Ids are shown in groups
of four digits, so that two people can compare them. Nothing here uses the network.
"""

from __future__ import annotations

import json
import os
import re
import sys
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import click

from p2pfl.cli.access import KEY_HELP
from p2pfl.cli.completion import state_dirs, swarms
from p2pfl.cli.new_files import overwrite_option, write_new
from p2pfl.cli.options import (
    FloatRange,
    UserPath,
    combine,
    json_list_option,
    json_option,
    require_empty,
)
from p2pfl.cli.output import echo
from p2pfl.cli.product_parts import products
from p2pfl.errors import ConfigError
from p2pfl.lan.credentials import certificates, keys
from p2pfl.lan.credentials.keys import ADMISSION, SWARM, SwarmKey, group_digits
from p2pfl.support.files import read_user_text
from p2pfl.support.presence import exists, is_file
from p2pfl.support.text import nfc, one_line, printable

_GROUP_DIGITS = 4
_PATH = UserPath(path_type=Path)
_OUT = UserPath(dir_okay=False, path_type=Path)

_ADMISSION_KEY = click.option(
    "--key-file",
    required=True,
    type=UserPath(),
    metavar="FILE",
    help="admission.key of `p2pfl key new --strict`.",
)


# --- shared options ------------------------------------------------------------------------------


_node_options = combine(
    click.option(
        "--swarm",
        default="default",
        show_default=True,
        metavar="NAME",
        type=nfc,
        shell_complete=swarms,
        help="The node's swarm.",
    ),
    click.option(
        "--name",
        metavar="TEXT",
        type=nfc,
        help="The node's name. Default: this device's host name.",
    ),
    click.option(
        "--state-dir",
        type=_PATH,
        metavar="DIR",
        shell_complete=state_dirs,
        help="The node's state directory.",
    ),
)
"""Options that select a node on this device, as for `p2pfl node`."""


def _state_path(swarm: str, name: str | None, state_dir: Path | None) -> Path:
    """Return the state directory that `p2pfl node` uses with the same options.

    Raises:
        ConfigError: a name is empty.
    """
    from p2pfl.build import host_name
    from p2pfl.storage.identity import default_path, device_path

    for option, text in (("--swarm", swarm), ("--name", name)):
        if text == "":
            raise ConfigError(f"{option} is empty; give the one that `p2pfl node` gets")
    if state_dir is None:
        return default_path(swarm, name) if name else device_path(swarm, host_name())[0]
    return state_dir


def _named_state_dir(which: str, swarm: str, *, has_other_name: bool) -> Path:
    """Return the state directory of a node that is named by an argument.

    Raises:
        ConfigError: there is none, or an option names a node too.
    """
    from p2pfl.cli.resolve import state_dir_of

    if has_other_name:
        raise ConfigError(f"'{which}' names the node already; leave out --name and --state-dir")
    found = state_dir_of(which, None if swarm == "default" else swarm)
    if found is None:
        raise ConfigError(
            f"there is no node '{which}' on this device; give the state directory that it prints"
        )
    return found


def _print_result(as_json: bool, text: str, **about: object) -> None:
    echo(json.dumps(about) if as_json else text)


def write_secret(path: Path, text: str) -> None:
    """Write a new file that only its owner can read.

    Raises:
        ConfigError: the file exists or cannot be written.
    """
    if exists(path):
        raise ConfigError(f"{path} exists, and may be the only copy of a key; give a new --out")
    write_new(path, text.encode())


_qr_option = click.option(
    "--qr/--no-qr", default=None, help="Also print a QR code. Default: only on a terminal."
)


def _print_qr(text: str) -> None:
    import segno

    # upper case gives a smaller QR code, and keys and invitations are case-insensitive
    segno.make(text.upper(), micro=False).terminal(out=sys.stdout, compact=True)


# --- swarm keys ----------------------------------------------------------------------------------


@click.group(
    epilog="""\b
Examples:
  p2pfl key new --out swarm.key           every device that has it takes part
  p2pfl key show --key-file swarm.key     compare two devices
  p2pfl key new --strict --out kitchen    nodes are admitted one by one
""",
)
def key() -> None:
    """Create or identify a swarm key; only nodes that have the key can connect."""


@key.command(
    epilog="""\b
Examples:
  p2pfl key new --out swarm.key
  p2pfl node digits --key-file swarm.key                 then `p2pfl invite`
  p2pfl key new --strict --out attic
  p2pfl id --swarm attic                                 on each device
  p2pfl cert issue p2pfl-request-... --key-file attic/admission.key
  p2pfl node digits --swarm attic --cert 3f2a91c0.crt    on that device
"""
)
@click.option(
    "--strict",
    is_flag=True,
    help="Create an offline admission key, which admits nodes one by one, and its swarm.crt.",
)
@click.option(
    "--out",
    type=_PATH,
    help="Write the key to this new file instead of printing it; with --strict, a new folder.",
)
@_qr_option
@json_option
def new(strict: bool, out: Path | None, qr: bool | None, as_json: bool) -> None:
    """Generate a new key and print how to use it."""
    if strict:
        _new_strict(out, as_json)
        return
    new_key = SwarmKey.new()
    use, where = f"--key {new_key.text}", {"key": new_key.text}
    if out is not None:
        write_secret(out, f"{new_key.text}\n")
        use, where = f"--key-file {out}", {"file": str(out)}
    text = (
        f"{new_key.text if out is None else f'wrote {out}'}\n"
        f"tag {new_key.tag}\n"
        "Whoever has this key takes part in the swarm. Carry it to every device, and start there:\n"
        f"  p2pfl node TASK {use}"
    )
    if out is None:
        text += "\nOthers on a device see it with `ps`; --key-file FILE keeps it from them."
    _print_result(as_json, text, **where, tag=new_key.tag)
    if not as_json and (qr if qr is not None else out is None and sys.stdout.isatty()):
        _print_qr(new_key.text)


def _new_strict(out: Path | None, as_json: bool) -> None:
    """Write an admission key, and the certificate of its authority, into a new folder.

    Raises:
        ConfigError: `out` is missing, not empty, or cannot be written.
    """
    if out is None:
        raise ConfigError("--strict needs --out FOLDER: admission.key and swarm.crt go there")
    new_key = SwarmKey.new(ADMISSION)
    secret, public = require_empty(out) / "admission.key", out / "swarm.crt"
    try:
        out.mkdir(mode=0o700, parents=True, exist_ok=True)
    except OSError as error:
        raise ConfigError(f"--out {out}: {error.strerror}; give another folder") from None
    write_new(public, certificates.pem(certificates.authority_certificate(new_key)), private=False)
    write_secret(
        secret, f"# admits nodes to swarm {new_key.tag}; keep it offline\n{new_key.text}\n"
    )
    _print_result(
        as_json,
        f"wrote {secret}   admits and revokes nodes: keep it offline, on no node\n"
        f"wrote {public}       for every node\n"
        f"tag {new_key.tag}\n"
        "For each node: `p2pfl id` there, then here\n"
        f"  p2pfl cert issue REQUEST --key-file {secret} --out me.crt\n"
        "and there, with both files:\n"
        "  p2pfl node TASK --swarm-cert swarm.crt --cert me.crt",
        admission_key=str(secret),
        swarm_certificate=str(public),
        tag=new_key.tag,
    )


@key.command()
@click.option("--key", "text", metavar="TEXT", help=KEY_HELP)
@click.option(
    "--key-file",
    type=UserPath(),
    metavar="FILE",
    help="File with the swarm's key, or admission.key.",
)
@click.option("--qr", is_flag=True, help="Print the key itself as a QR code.")
@json_option
def show(text: str | None, key_file: str | None, qr: bool, as_json: bool) -> None:
    """Show a key's public tag for comparison, without the key itself."""
    if (text is None) == (key_file is None):
        raise ConfigError("give either --key TEXT or --key-file FILE")
    text = text if text is not None else keys.read_key_file(Path(str(key_file)))
    text = keys.found_in(text, SWARM)
    found = SwarmKey.parse(text, ADMISSION if keys.kind_of(text) is ADMISSION else SWARM)
    _print_result(
        as_json, f"{found.kind.what}, tag {found.tag}", kind=found.kind.what, tag=found.tag
    )
    if qr and not as_json:
        _print_qr(found.text)


# --- invitations ---------------------------------------------------------------------------------


@click.command(
    epilog="""\b
Examples:
  p2pfl invite study.toml --host hub.example.org:443
  p2pfl invite north
  p2pfl invite --swarm kitchen
  p2pfl node my_task.py --join p2pfl-invite-...      on another device
""",
)
@click.argument(
    "which", metavar="[STUDY|NAME|STATE_DIR]", required=False, shell_complete=state_dirs
)
@click.option("--out", type=_PATH, help="For a study: the file to write. Default: NAME.study.")
@click.option(
    "--host",
    "hosts",
    multiple=True,
    metavar="HOST:PORT",
    help="For a study: a member that all sites can reach. Repeatable.",
)
@click.option(
    "--key-file", type=UserPath(), metavar="FILE", help="For a study: use this key, not a new one."
)
@overwrite_option
@_node_options
@_qr_option
@json_option
def invite(
    which: str | None,
    out: Path | None,
    hosts: tuple[str, ...],
    key_file: str | None,
    overwrite: bool,
    swarm: str,
    name: str | None,
    state_dir: Path | None,
    qr: bool | None,
    as_json: bool,
) -> None:
    """Write the invitation to a study, or print one to the swarm of this device's node.

    STUDY is a file from `p2pfl study`. Its invitation holds the study, its key and the hosts.
    Inviting again to an unchanged study on this computer gives the same key.

    That of a node holds the swarm's name, its key if any, the model's digest and the node's
    addresses. Name the node, or give the same options as to `p2pfl node`; it must have been
    started once.
    """
    from p2pfl.lan.credentials.invitation import INVITATION_FILE, Invitation

    if which is not None and (which.lower().endswith((".toml", ".study")) or os.path.isfile(which)):
        if name or state_dir or swarm != "default":
            raise ConfigError("a study names its own swarm; leave out --swarm, --name, --state-dir")
        products.invite_to_study(
            Path(which), out, hosts, key_file, overwrite=overwrite, as_json=as_json
        )
        return
    if out or hosts or key_file:
        raise ConfigError("--out, --host and --key-file are for a study; give its .toml file")
    if which is not None:
        state_dir = _named_state_dir(which, swarm, has_other_name=bool(name or state_dir))
    file = _state_path(swarm, name, state_dir) / INVITATION_FILE
    if not is_file(file):
        raise ConfigError(
            f"there is no {file}; start a node here with `p2pfl node TASK`, and give this command "
            "the same --swarm, --name and --state-dir"
        )
    found = Invitation.parse(str(file))
    access = "open"
    who = f"Anybody on this network can join swarm '{found.swarm}', with or without this text"
    if found.key is not None:
        access = "keyed"
        who = f"WHOEVER HAS THIS TEXT CAN JOIN swarm '{found.swarm}' and read its models"
    elif found.tag is not None:
        access = "strict"
        who = (
            f"This text grants no access: each node of swarm '{found.swarm}' is "
            f"admitted by `p2pfl cert issue`"
        )
    about = {"swarm": found.swarm, "access": access, "addresses": found.addresses}
    if found.study and not as_json:
        raise ConfigError(f"this node is in a study, whose invitation is a file; pass on {file}")
    _print_result(as_json, found.text, invitation=found.text, **about)
    if as_json:
        return
    if qr if qr is not None else sys.stdout.isatty():
        _print_qr(found.text)
    options = "--join TEXT --open" if access == "open" else "--join TEXT"
    echo(f"{who}. On the other device:\n  p2pfl node TASK {options}", err=True)


# --- certificates of nodes -----------------------------------------------------------------------


@click.command(
    "id",
    epilog="""\b
Examples:
  p2pfl id --swarm kitchen
  p2pfl id --state-dir runs/demo/n1 --json
""",
)
@_node_options
@json_option
def identify(swarm: str, name: str | None, state_dir: Path | None, as_json: bool) -> None:
    """Show this node's id and its certificate request for `p2pfl cert issue`.

    Give the same options as to `p2pfl node`. If the node has no key yet, one is created.
    """
    from p2pfl.storage.identity import node_key

    path = _state_path(swarm, name, state_dir)
    own = node_key(path, swarm=swarm)
    text = f"node     {group_digits(own.node)}\nstate    {path}\nrequest  {own.request}"
    _print_result(as_json, text, node=own.node, request=own.request, state_dir=str(path))


@click.group(
    epilog="""\b
Examples:
  p2pfl cert issue p2pfl-request-... --key-file admission.key --out laptop.crt
  p2pfl cert revoke 3f2a91c05be17d440a96c1f328ee6b02 --key-file admission.key
  p2pfl node digits --swarm attic --cert me.crt --deny-list denied.jsonl
""",
)
def cert() -> None:
    """Issue and revoke the node certificates of a strict swarm."""


@cert.command()
@click.argument("request")
@_ADMISSION_KEY
@click.option(
    "--days",
    metavar="DAYS",
    type=FloatRange(0, 3650, min_open=True),
    default=30.0,
    show_default=True,
    help="Validity of the certificate.",
)
@click.option(
    "--read-only", is_flag=True, help="Allow reading status but not joining, as for Prometheus."
)
@click.option("--out", type=_OUT, help="Certificate file. Default: the id's first digits + .crt.")
@json_option
def issue(
    request: str, key_file: str, days: float, read_only: bool, out: Path | None, as_json: bool
) -> None:
    """Make a certificate for the node whose REQUEST `p2pfl id` printed.

    Compare the id that is shown with the one on that device. An earlier certificate of the same
    node is replaced; a running node picks the new one up.
    """
    public = keys.parse_request(request)
    admission, node = SwarmKey.load(Path(key_file), ADMISSION), keys.fingerprint(public)
    out = out or Path(f"{node[:8]}.crt")
    _check_replaceable(out, node)
    now = time.time()
    valid = now - certificates.BACK_S, now + days * 86_400
    chain = certificates.issue(admission, public, *valid, takes_part=not read_only)
    write_new(out, chain.pem, private=False)
    until = chain.owner.until
    _print_result(
        as_json,
        f"node {group_digits(node)}   compare with `p2pfl id` there\n"
        f"wrote {out}, valid until {certificates.format_utc(until)}; carry it there:\n"
        f"  p2pfl {'page --state-dir DIR' if read_only else 'node TASK'} --cert {out.name}",
        node=node,
        file=str(out),
        until=round(until),
        tag=chain.tag,
    )


def _check_replaceable(path: Path, node: str) -> None:
    """Check that `path` is missing or holds an earlier certificate of the same node.

    Raises:
        ConfigError: it is anything else.
    """
    if not exists(path):
        return
    try:
        owner = certificates.Chain.read(path).owner.node
    except ConfigError:
        owner = "no certificate"
    if owner != node:
        raise ConfigError(
            f"{path} exists and is not this node's certificate ({owner}); give another --out"
        )


@cert.command()
@click.argument("words", metavar="NODE_ID", nargs=-1, required=True)
@_ADMISSION_KEY
@click.option(
    "--out",
    type=_OUT,
    default="denied.jsonl",
    show_default=True,
    help="Deny list to append the revocation to.",
)
@json_option
def revoke(words: tuple[str, ...], key_file: str, out: Path, as_json: bool) -> None:
    """Revoke the node NODE_ID by adding a signed line to a deny list.

    NODE_ID is as `p2pfl status` shows it. Its first eight digits will do if the node's certificate
    lies in this folder, or beside the admission key.

    One running node with that list suffices: it gossips the revocation, and the others verify the
    signature. A revoked node needs a new key to be admitted again.
    """
    from p2pfl.lan.credentials import revocations

    admission = SwarmKey.load(Path(key_file), ADMISSION)
    node = _whole_id(words, admission.tag, {Path(), Path(key_file).parent})
    known = revocations.read(out) if exists(out) else {}
    before = read_user_text(out, "deny list").encode() if exists(out) else b""
    revocation = revocations.sign(admission, node, int(time.time()))
    write_new(out, before + revocations.line(revocation), private=False)
    count = len(known.keys() | {node})
    _print_result(
        as_json,
        f"revoked {group_digits(node)}\n"
        f"wrote {out} ({count} in all); any node of the swarm spreads it:\n"
        f"  p2pfl node TASK --cert ... --deny-list {out}",
        node=node,
        file=str(out),
        denied=count,
    )


def _whole_id(words: Sequence[str], tag: str, folders: Iterable[Path]) -> str:
    """Return the id that is given whole, or that of the one certificate whose id begins so.

    Raises:
        ConfigError: the words are no id, or no single certificate of this swarm fits.
    """
    from p2pfl.core.membership.naming import SHORT_ID_DIGITS

    # four short ids have as many digits as a whole one
    if len(words) > 1 and any(len(word) != _GROUP_DIGITS for word in words):
        raise ConfigError("give one id; repeat the command for each further node")
    short = "".join("".join(words).split()).lower()
    if not re.fullmatch(f"[0-9a-f]{{{SHORT_ID_DIGITS},{keys.NODE_DIGITS - 1}}}", short):
        return keys.parse_node(" ".join(words))
    found: dict[str, Path] = {}
    for file in sorted(one for folder in folders for one in folder.glob("*.crt") if one.is_file()):
        with suppress(ConfigError):
            chain = certificates.Chain.read(file)
            if chain.tag == tag and chain.owner.node.startswith(short):
                found[chain.owner.node] = file
    if len(found) != 1:
        fits = "several certificates here fit" if found else "no certificate here fits"
        raise ConfigError(
            f"{short} is only the beginning of an id, and {fits} it; give the whole id, which "
            "`p2pfl status --json` shows at any member"
        )
    ((node, file),) = found.items()
    echo(one_line(f"{short} is taken for the node of {file}"), err=True)
    return node


# --- evidence ------------------------------------------------------------------------------------


@click.command(
    epilog="""\b
Examples:
  p2pfl evidence --swarm kitchen
  p2pfl evidence ~/.local/state/p2pfl/kitchen/laptop --json
  p2pfl evidence 3f2a91c05be17d440a96c1f328ee6b02.json
"""
)
@click.argument("path", required=False, type=_PATH, shell_complete=state_dirs)
@_node_options
@json_list_option
@click.pass_context
def evidence(
    ctx: click.Context,
    path: Path | None,
    swarm: str,
    name: str | None,
    state_dir: Path | None,
    as_json: bool,
) -> None:
    """List and verify proofs that a node signed two models for one exchange.

    PATH is a state directory or one evidence file, which anybody can verify. Without PATH, give the
    same options as to `p2pfl node`. Exit code 1 if a proof is invalid.
    """
    from p2pfl.lan.credentials.revocations import evidence_paths

    if path is not None and state_dir is not None:
        raise ConfigError("PATH and --state-dir exclude each other; give one of them")
    rows = [_verify(file) for file in evidence_paths(path or _state_path(swarm, name, state_dir))]
    if as_json:
        echo(json.dumps(rows))
    else:
        for row in rows:
            echo(row["text"] if "error" not in row else f"proves nothing: {one_line(row['error'])}")
        if not rows:
            echo("no evidence found")
    ctx.exit(int(any("error" in row for row in rows)))


def _verify(file: Path) -> dict[str, Any]:
    from p2pfl.lan.credentials.revocations import verify_evidence

    try:
        case = verify_evidence(file)
    except ConfigError as error:
        return {"file": str(file), "error": str(error)}
    first = case.statements[0]
    models = [f"  age {one.age}, model {one.digest.hex()[:16]}\n" for one in case.statements]
    return {
        "file": str(file),
        "node": first.node,
        "swarm": case.swarm,
        "incarnation": first.incarnation,
        "seq": first.seq,
        "text": f"{group_digits(first.node)} signed, in swarm '{printable(case.swarm)}', "
        f"for exchange {first.seq} of its start {first.incarnation}:\n{''.join(models)}"
        f"  verified: {printable(str(file))}",
    }
