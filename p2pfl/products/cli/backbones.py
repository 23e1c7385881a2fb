"""`p2pfl backbones`: copies pretrained models into a folder, for a site without internet."""

from __future__ import annotations

import json
from pathlib import Path
from typing import TYPE_CHECKING

import click

from p2pfl.cli.options import UserPath, json_option, quiet_option
from p2pfl.cli.output import echo
from p2pfl.support import shell
from p2pfl.support.units import size_text

if TYPE_CHECKING:
    from p2pfl.products.media import Kind

_NAME_HELP = "A name on the Hugging Face Hub, or a folder."


@click.command(
    epilog="""\b
Examples:
  p2pfl backbones --out backbones
  p2pfl backbones --out backbones --image-model microsoft/resnet-50
"""
)
@click.option(
    "--out",
    required=True,
    metavar="DIR",
    type=UserPath(file_okay=False, path_type=Path),
    help="The folder to write; it keeps the other models that it has.",
)
@click.option("--image-model", metavar="NAME", help=_NAME_HELP)
@click.option("--text-model", metavar="NAME", help=_NAME_HELP)
@json_option
@quiet_option
def backbones(
    out: Path, image_model: str | None, text_model: str | None, as_json: bool, quiet: bool
) -> None:
    """Download the models that embed images and text, for a site without internet.

    Unless one is named, these are both defaults (568 MB). Copy DIR to the site, and give it
    --backbones DIR.
    """
    from p2pfl.products.media.choice import copy_backbone

    names: dict[Kind, str | None] = {"image": image_model, "text": text_model}
    written = []
    for kind in [kind for kind, name in names.items() if name is not None] or names:
        files = copy_backbone(kind, names[kind], out)
        size_bytes = sum((files.folder / name).stat().st_size for name in files.hashes)
        facts = {"kind": kind, "folder": str(files.folder), "digest": files.digest}
        written.append(facts | {"bytes": size_bytes})
        if not (quiet or as_json):
            echo(f"wrote {files.folder}: {size_text(size_bytes)}, digest {files.digest[:8]}")
    if as_json:
        echo(json.dumps({"backbones": written}))
    elif not quiet:
        echo(f"Copy it to the site, and give its commands --backbones {shell.quote(str(out))}")
