"""What a person has chosen so far, and whether it fits. Nothing here opens a socket."""

from __future__ import annotations

import hashlib
import os
import time
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Literal

from pydantic import BaseModel

from p2pfl.errors import ConfigError, P2pflError
from p2pfl.lan.credentials.invitation import Invitation
from p2pfl.products.join_page.kept import Joined, Kept
from p2pfl.products.join_page.uploads import Upload
from p2pfl.products.study import Checked, Study, check, invited
from p2pfl.support.decoding import decode_text
from p2pfl.support.files import errors_of
from p2pfl.support.text import json_text


class Reading(BaseModel):
    """How a site's tables are written, as the page's fields say; an empty one says nothing."""

    decimal: Literal["", ".", ","] = ""
    dates: Literal["", "dmy", "mdy", "ymd"] = ""
    missing: str = ""
    sheet: str = ""
    encoding: str = ""

    def options(self) -> dict[str, Any]:
        """The keys of `table` that they set."""
        values: dict[str, Any] = {key: text.strip() for key, text in self.model_dump().items()}
        values["missing"] = [one.strip() for one in self.missing.split(";") if one.strip()]
        return {key: value for key, value in values.items() if value}


class Choices:
    """The steps before the approval. Its methods block, and are called one at a time.

    Args:
        own: the settings that the command was given, nested as in a TOML file.
    """

    def __init__(self, own: Mapping[str, Any]) -> None:
        self.reading = Reading()
        self._own = own
        self._earlier: Mapping[str, Any] = {}
        self._invitation_name = ""
        self._invited: tuple[Study, Invitation] | None = None
        self._site = ""
        self._table: Upload | None = None
        self._checked: Checked | None = None
        self._misfit = ""
        self._checks = 0

    @property
    def is_next_run_due(self) -> bool:
        """Whether the approval also begins the next run, as its button says."""
        return self._checked is not None and self._checked.is_next_run_due

    def choose_invitation(self, name: str, data: bytes) -> None:
        """Read an invitation; the earlier one is forgotten even if this raises `ConfigError`."""
        self._invited, self._invitation_name, self._site = None, "", ""
        self._earlier = {}
        self._check()
        with errors_of(f"{name} cannot be used"):
            study, _ = self._invited = invited(decode_text(data))
        self._invitation_name = name
        self._site = self._own["name"] if self._own.get("name") in study.sites else ""
        self._check()

    def choose_again(
        self, study: Study, invitation: Invitation, settings: Mapping[str, Any]
    ) -> None:
        """Take a study that the site has joined before, with the settings that it has there."""
        self._invited, self._invitation_name = (study, invitation), "as before"
        self._site = settings["name"]
        table = dict(settings.get("table", {}))
        fields = {
            key: table.pop(key) for key in Reading.model_fields.keys() - {"missing"} if key in table
        }
        self.reading = Reading.model_construct(**fields)
        self._earlier = {**settings, "table": table}

    def choose_site(self, site: str) -> None:
        """Take one of the study's sites."""
        self._site = site
        self._check()

    def choose_table(self, table: Upload | None) -> None:
        """Take the copy of a table, and delete the earlier one."""
        if self._table is not None:
            self._table.close()
        self._table = table
        self._check()

    def choose_reading(self, reading: Reading) -> None:
        """Read the table anew with these options."""
        self.reading = reading
        self._check()

    def approve(self, shown: str) -> tuple[Kept, Joined]:
        """Store the approval, and all that the site's node needs.

        Args:
            shown: the mark of the screen that the person has read, as `view` gave it.

        Raises:
            ConfigError: the screen is another one by now.
            StateError: the state directory is in use, or cannot be written.
        """
        checked = self._checked
        if checked is None or shown != self._mark():
            raise ConfigError("the study or the table has changed in another tab; read it again")
        assert self._table is not None and not checked.study.code
        kept = Kept(checked.state_dir)
        checked.check_idle()
        joined = Joined(
            name=checked.study.name,
            digest=checked.study.digest,
            site=checked.config.name,
            table=self._table.name,
            settings=self._settings(),
            terms=self._terms(),
            approved_at=time.time(),
        )
        with self._table.on_disk() as table:
            replace(checked, data=kept.table(joined.table)).approve()
            kept.store(joined, checked.invitation.text, table)
        return kept, joined

    def view(self) -> dict[str, Any]:
        """What the page shows of them."""
        study = None
        if self._invited is not None:
            found = self._invited[0]
            study = found.model_dump(include={"name", "purpose", "contact", "sites"})
            study["needs_terminal"] = _why_not_here(found)
        return {
            "invitation": self._invitation_name,
            "study": study,
            "site": self._site,
            "table": self._table.name if self._table else "",
            "reading": self.reading.model_dump(),
            "checks": self._checks,
            "misfit": self._misfit,
            "terms": self._terms() or None,
            "is_next_run_due": self.is_next_run_due,
            "shown": self._mark(),
        }

    def _check(self) -> None:
        self._checked, self._misfit = None, ""
        if self._invited is not None and self._site and self._table is not None:
            study, invitation = self._invited
            with self._table.on_disk() as table:
                try:
                    if why := _why_not_here(study):
                        raise ConfigError(why)
                    self._checked = check(invitation, table, self._settings())
                except P2pflError as error:
                    # the person knows the file by its name, and not by the folder of its copy
                    self._misfit = str(error).replace(f"{table.parent}{os.sep}", "")
        self._checks += 1

    def _settings(self) -> dict[str, Any]:
        return merged(
            self._earlier or self._own, {"name": self._site, "table": self.reading.options()}
        )

    def _terms(self) -> list[tuple[str, list[str]]]:
        if self._checked is None:
            return []
        screen = self._checked.screen
        title = f"{screen.name}, with the digest {screen.digest}, which is the same at all sites."
        return [("Study", [title]), *((one.heading, list(one.sentences)) for one in screen.parts)]

    def _mark(self) -> str:
        """A digest of the screen, and so also of the study's digest."""
        return hashlib.sha256(json_text(self._terms()).encode()).hexdigest()


def merged(settings: Mapping[str, Any], later: Mapping[str, Any]) -> dict[str, Any]:
    """Return nested settings, with later ones in their place."""
    values = dict(settings)
    for key, value in later.items():
        values[key] = merged(values.get(key, {}), value) if isinstance(value, Mapping) else value
    return values


def _why_not_here(study: Study) -> str:
    """Why only a terminal can join this study; empty if the page can."""
    command = "p2pfl join INVITATION DATA --name SITE"
    if study.code:
        return (
            "This study brings a program that would run on this computer with all your rights, and "
            f"this page never approves one. Ask somebody who can read it to run: {command}"
        )
    if study.needs_folder:
        return (
            "This study reads images, and a browser cannot tell where they lie. Join it in a "
            f"terminal: {command}"
        )
    return ""
