"""`p2pfl samples`: data for a first try, and the commands that train on them."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

import click

from p2pfl.cli.new_files import check_new, overwrite_option, write_new
from p2pfl.cli.options import UserPath, json_option, quiet_option
from p2pfl.cli.output import echo
from p2pfl.errors import ConfigError
from p2pfl.support import shell


@dataclass(frozen=True, kw_only=True)
class _Samples:
    """Files by their path, and what the commands name.

    Attributes:
        sites: a node's name -> its table or folder.
        new: the table or folder to predict.
        label: None for folders, which need none.
    """

    files: Mapping[str, bytes]
    sites: Mapping[str, str]
    new: str
    label: str | None
    swarm: str
    introduction: str


@click.command(
    epilog="""\b
Examples:
  p2pfl samples clinics
  p2pfl samples digits --images
  p2pfl samples tickets --text
"""
)
@click.argument("folder", type=UserPath(file_okay=False, path_type=Path), default="samples")
@click.option("--images", is_flag=True, help="Write folders of handwritten digits instead.")
@click.option("--text", is_flag=True, help="Write tables of support tickets instead.")
@overwrite_option
@json_option
@quiet_option
def samples(
    folder: Path, images: bool, text: bool, overwrite: bool, as_json: bool, quiet: bool
) -> None:
    """Write tables to try p2pfl with into FOLDER: three clinics, and new patients.

    The data are made up: skin lesions at a hospital, a clinic and a small practice.
    """
    if images and text:
        raise ConfigError("give --images or --text, each with a folder of its own")
    chosen = _digits() if images else _tickets() if text else _clinics()
    _write({folder / name: data for name, data in chosen.files.items()}, overwrite)
    written = [str(folder / name) for name in (*chosen.sites.values(), chosen.new)]
    if as_json:
        echo(json.dumps({"files": written, "label": chosen.label}))
    elif not quiet:
        echo(f"wrote {', '.join(written)}")
        _show_commands(chosen, folder)


def _clinics() -> _Samples:
    from p2pfl.products.tables.task.samples import CLINICS, LABEL, NEW_PATIENTS, sample_files

    return _Samples(
        files={name: text.encode() for name, text in sample_files().items()},
        sites={clinic: f"{clinic}.csv" for clinic in CLINICS},
        new=NEW_PATIENTS,
        label=LABEL,
        swarm="clinics",
        introduction="The patients are made up. Start each clinic",
    )


def _digits() -> _Samples:
    from p2pfl.learning.datasets import digits
    from p2pfl.products.media.extra import require_extra
    from p2pfl.products.media.samples import NEW_IMAGES, SITES, sample_images

    require_extra("image", "training on images")
    return _Samples(
        files=sample_images(*digits().train),
        sites={site: site for site in SITES},
        new=NEW_IMAGES,
        label=None,
        swarm="digits",
        introduction="The digits are those of Alpaydin and Kaynak (UCI, CC BY 4.0), and each site "
        "has other ones.\nStart each site",
    )


def _tickets() -> _Samples:
    from p2pfl.products.media.samples import NEW_TICKETS, SITES, TICKET_LABEL, sample_tickets

    return _Samples(
        files=sample_tickets(),
        sites={site: f"{site}.csv" for site in SITES},
        new=NEW_TICKETS,
        label=TICKET_LABEL,
        swarm="tickets",
        introduction="The tickets are made up, and no site has all teams. Start each site",
    )


def _write(files: Mapping[Path, bytes], overwrite: bool) -> None:
    for folder in sorted({path.parent for path in files}):
        try:
            folder.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise ConfigError(f"cannot make the folder {folder}: {error.strerror}") from None
    for path in files:
        check_new(path, overwrite=overwrite)
    for path, data in files.items():
        write_new(path, data, private=False)


def _show_commands(chosen: _Samples, folder: Path) -> None:
    echo(f"{chosen.introduction} in a terminal of its own:")
    label = f" --label {chosen.label}" if chosen.label else ""
    # a site's folder of images may be ./north, which must not become its state directory
    states = {site: site if chosen.label else f"{site}-state" for site in chosen.sites}
    for site, data in chosen.sites.items():
        where = f"--name {site} --state-dir {states[site]} --members {len(chosen.sites)}"
        echo(f"  p2pfl node {shell.path(folder / data)}{label} --swarm {chosen.swarm} {where}")
    echo("On another device, give --join CODE from `p2pfl pair` in place of --swarm.")
    model = next(iter(states.values()))
    echo("When they have ended by themselves:")
    echo(f"  p2pfl report {model} --out report.html")
    echo(f"  p2pfl predict {model} {shell.path(folder / chosen.new)} --out predictions.csv")
