"""What the page keeps in a state directory, so that a site can come back to its study.

    join-page/joined.json   a `Joined`, which is written last
    join-page/invitation    with the study and its key
    join-page/table/NAME    the copy of the site's table
    join-page/settings.toml, node.log, report.html   of the node's latest start

The approval itself is where `p2pfl join` keeps it; see `study.approval`.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Literal

from pydantic import BaseModel

from p2pfl.errors import P2pflError, StateError
from p2pfl.products.study.approval import read_approval
from p2pfl.storage.identity import default_path
from p2pfl.support.atomic_write import write_private
from p2pfl.support.files import read_bounded

FOLDER = "join-page"
_JOINED = "joined.json"


class Joined(BaseModel):
    """A study that a site has approved on the page.

    Attributes:
        table: the name of the site's file.
        settings: the site's own, nested as in a TOML file.
        terms: the screen that was approved, as headings with their sentences.
        approved_at: in Unix seconds.
    """

    format: Literal[1] = 1
    name: str
    digest: str
    site: str
    table: str
    settings: dict[str, Any]
    terms: list[tuple[str, list[str]]]
    approved_at: float


class Kept:
    """The page's folder in one state directory."""

    def __init__(self, state_dir: Path) -> None:
        self.state_dir = state_dir.absolute()
        folder = self._folder = self.state_dir / FOLDER
        self.invitation = folder / "invitation"
        self.settings = folder / "settings.toml"
        self.log = folder / "node.log"
        self.report = folder / "report.html"
        self._tables = folder / "table"

    def table(self, name: str) -> Path:
        """Where the copy of the site's table lies."""
        return self._tables / name

    def store(self, joined: Joined, invitation: str, table: Path) -> None:
        """Replace what an earlier approval has left, and copy the table here.

        Raises:
            StateError: the directory cannot be written.
        """
        with self.writing():
            if self._folder.exists():
                shutil.rmtree(self._folder)
            for folder in (self._folder, self._tables):
                folder.mkdir(mode=0o700)
            write_private(self.invitation, invitation)
            shutil.copyfile(table, self.table(joined.table))
            write_private(self._folder / _JOINED, joined.model_dump_json(indent=2))

    def joined(self) -> Joined | None:
        """The study that was approved on the page, unless another has been approved here since."""
        with suppress(OSError, ValueError, P2pflError):
            joined = Joined.model_validate_json(read_bounded(self._folder / _JOINED))
            approval = read_approval(self.state_dir)
            if approval is not None and approval.digest == joined.digest:
                return joined
        return None

    @contextmanager
    def writing(self) -> Iterator[None]:
        """Turn a refusal of the disk into a `StateError`."""
        try:
            yield
        except OSError as error:
            raise StateError(f"{self._folder} cannot be written: {error.strerror}") from None


def states_root() -> Path:
    """The folder of this user's default state directories; raises as `default_path`."""
    return default_path("swarm", "name").parent.parent


def joined_studies(state_dir: Path | None) -> list[tuple[Kept, Joined]]:
    """Those in the given state directory, or else in all default ones; the newest first."""
    folders = [state_dir] if state_dir else []
    if state_dir is None:
        with suppress(OSError, StateError):
            folders = [one.parent for one in states_root().glob(f"*/*/{FOLDER}")]
    found = [(kept, joined) for kept in map(Kept, folders) if (joined := kept.joined())]
    return sorted(found, key=lambda pair: -pair[1].approved_at)
