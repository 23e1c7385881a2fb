"""A site's own findings in its state directory, including those that it does not publish."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Literal

from p2pfl.products.tables.analytics.findings import Findings
from p2pfl.products.tables.analytics.sites import KnownSite
from p2pfl.support.atomic_write import write_private
from p2pfl.support.records import Record, read_json

log = logging.getLogger(__name__)

OWN_FINDINGS = "findings.json"


class Saved(Record):
    """The content of the file; `layout` is the digest of the model that was scored."""

    format: Literal[1] = 1
    node: str
    layout: str
    findings: Findings
    is_published: bool


def load_own(state_dir: Path) -> Saved | None:
    """None if there is no such file or it cannot be read; a node finds it all again."""
    return read_json(Saved, state_dir / OWN_FINDINGS)


def save_own(state_dir: Path, saved: Saved) -> None:
    """Replace the file; a failure is only logged."""
    try:
        write_private(state_dir / OWN_FINDINGS, saved.model_dump_json())
    except OSError as error:
        log.warning("%s is not saved: %s", state_dir / OWN_FINDINGS, error.strerror)


def with_own(sites: Sequence[KnownSite], node: str, own: Findings) -> list[KnownSite]:
    """The sites, with all findings of this one; for its own device only."""
    return [
        replace(site, findings=own.model_copy(update={"noised": site.findings.noised}))
        if site.node == node
        else site
        for site in sites
    ]
