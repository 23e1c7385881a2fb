"""What a seal shows of the study under which its model was trained.

A site states the study's digest in its receipt once it has approved that study. This shows a
mistake, such as a node that joined with the key and its own options. It proves nothing against a
site that lies.
"""

from __future__ import annotations

import logging
import os
import tomllib
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from p2pfl.core.results.seal import Seal
from p2pfl.lan.credentials.invitation import study_digest
from p2pfl.report.notation import names
from p2pfl.report.sites import Site
from p2pfl.storage.identity import STUDY_FOLDER
from p2pfl.support.files import read_bounded

log = logging.getLogger(__name__)

_FACT = "study"


def digest_of(seal: Seal) -> str:
    """Return the digest of the study that the swarm is named after; empty if no site states it."""
    digest = seal.candidate.swarm.rpartition("-")[2]
    return digest if any(receipt.fact(_FACT) == digest for receipt in seal.receipts) else ""


def replaced_sites(listed: Sequence[str], seal: Seal) -> list[str]:
    """Return the listed sites in whose place a node with another name was counted."""
    if seal.gap:  # the seal says itself that sites are missing
        return []
    return [site for site in listed if site not in seal.candidate.named.values()]


def author_words(digest: str, state_dir: Path) -> tuple[str, str]:
    """Return the purpose and the contact of a study; empty unless the directory has that study."""
    file = state_dir / STUDY_FOLDER / "study.toml"
    with suppress(OSError, ValueError):
        text = read_bounded(file).decode()
        if study_digest(text) == digest:
            values = tomllib.loads(text)
            purpose, contact = (str(values.get(key, "")).split() for key in ("purpose", "contact"))
            return " ".join(purpose), " ".join(contact)
    if digest and os.path.isfile(file):
        log.warning("%s is damaged or was edited, so the report lacks the study's purpose", file)
    return "", ""


def departures(digest: str, sites: Sequence[Site]) -> Iterator[tuple[str, str]]:
    """Yield a heading and a text for each way in which the sites were not the study's."""
    if not digest:
        return
    if lacking := [site.name for site in sites if site.facts.get(_FACT) != digest]:
        yield (
            "Not every site kept to the study",
            f"Took part without approving it, and so with settings of its own: {names(lacking)}.",
        )
    # Sites with equal names are told apart by " (id)", and a study's names have no brackets.
    uses = Counter(site.name.partition(" (")[0] for site in sites if site.name not in lacking)
    if twice := [name for name, count in uses.items() if count > 1]:
        yield (
            "A site took part twice",
            f"Several nodes had the same name, so one of the study's sites may be missing: "
            f"{names(twice)}.",
        )
