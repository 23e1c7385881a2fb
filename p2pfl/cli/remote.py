"""Asks a member on another device, and fetches its models; see `build/desk_route.py`."""

from __future__ import annotations

import asyncio
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO

from p2pfl.cli.access import KEY_FIX
from p2pfl.cli.output import echo, progress_note
from p2pfl.cli.resolve import Reached, find_running, is_address, own_keys
from p2pfl.core.membership.naming import name_tag
from p2pfl.core.results.listing import Listing
from p2pfl.errors import ConfigError, NetworkError
from p2pfl.lan.transport.desk_request import (
    EXPORT,
    MODELS,
    NoAnswerError,
    NotAskedError,
    ask_member,
)
from p2pfl.lan.transport.status_request import StatusReply, request_statuses
from p2pfl.storage import checkpoint_file
from p2pfl.storage.shown_models import file_of, read_listing, write_headers
from p2pfl.storage.state_files import RESTORE_REQUEST
from p2pfl.support import shell, system
from p2pfl.support.text import nfc, one_line
from p2pfl.support.units import list_text

if TYPE_CHECKING:
    from p2pfl.lan.credentials.certificates import Credentials

_STATUS_S = 5.0
_AGAIN_S, _PATIENCE_S = 1.0, 15.0
"""A node that takes another model, as a table's after a denial, closes its port for a moment."""
_MALFORMED = ValueError, TypeError, LookupError, AttributeError
_CANDIDATES_MAX = 16
_FEW_VALUES = 250_000
"""So many arrive within seconds on a slow line too."""


@dataclass(frozen=True)
class Remote:
    """The `Target` at an address.

    Attributes:
        given: the name or address by which the user finds it again.
        name, values: its name and the size of its model, as it states them.
    """

    given: str
    name: str
    address: str
    credentials: Credentials | None
    values: int

    @property
    def word(self) -> str:
        """See `Target`."""
        return shell.quote(self.given)

    def ask(self, request: str, question: str, fix: str = "") -> dict[str, Any]:
        """See `Target`; its errors have fixes of their own."""
        return system.run(self._ask(request, question))

    async def _ask(self, kind: str, question: str, file: BinaryIO | None = None) -> dict[str, Any]:
        who, gives_up_at = one_line(f"{self.name} ({self.address})"), None
        while True:
            try:
                return await ask_member(self.address, self.credentials, kind, question, file)
            except (NotAskedError, NoAnswerError) as error:
                gives_up_at = gives_up_at or time.monotonic() + _PATIENCE_S
                # a second restore would take the first one's model for the one to go back to
                if isinstance(error, NoAnswerError) and kind == RESTORE_REQUEST:
                    raise NetworkError(
                        f"{who} {error}, so the model may or may not be restored; `p2pfl models "
                        f"{self.word}` lists a replaced one if it is"
                    ) from None
                if time.monotonic() > gives_up_at:
                    raise NetworkError(f"{who} {error}; repeat the command") from None
            except ConfigError as error:
                raise ConfigError(f"at {who}: {error}") from None
            await asyncio.sleep(_AGAIN_S)

    def listing(self) -> Listing:
        """See `Target`."""
        answer = self.ask(MODELS, "")
        with self._parsing():
            return read_listing(answer)

    @contextmanager
    def fetched(self, choice: str | None, beside: Path, *, quiet: bool) -> Iterator[Path]:
        """Yield a temporary state directory that lists the member's models, and has the chosen one.

        Args:
            beside: the file that will be written, whose disk has room for a model.

        Raises:
            ConfigError, NetworkError: also the block's, with the member in place of the path.
        """
        quiet = quiet or self.values < _FEW_VALUES
        try:
            with tempfile.TemporaryDirectory(prefix=".p2pfl-", dir=beside.parent) as made:
                with progress_note(one_line(f"fetching the model from {self.name}"), quiet=quiet):
                    local = self._fetch(choice, Path(made))
                try:
                    yield Path(made)
                except ConfigError as error:
                    raise ConfigError(str(error).replace(str(Path(made)), self.word)) from None
        except OSError as error:
            raise ConfigError(f"cannot write to {beside.parent}: {error.strerror}") from None
        if local:
            names = f"{self.name}'s local values stay on its device ({list_text(local)})"
            echo(one_line(f"warning: {names}; load the file with strict=False"), err=True)

    def _fetch(self, choice: str | None, folder: Path) -> list[str]:
        """Fill the folder, and return the names of the arrays that the model lacks."""
        (folder / checkpoint_file.MODELS).mkdir()
        with (download := folder / "download").open("wb") as file:
            answer = system.run(self._ask(EXPORT, choice or "", file))
        with self._parsing():
            listing, model = read_listing(answer), answer["model"]
            if model is not None:
                if model["name"] != (choice or listing.default).lower():
                    raise ValueError("it chooses another model")
                download.replace(folder / file_of(model["id"]))
            write_headers(folder, listing)
            return [str(name) for name in model["local"]] if model else []

    @contextmanager
    def _parsing(self) -> Iterator[None]:
        try:
            yield
        except _MALFORMED:
            raise NetworkError(
                one_line(f"{self.name} answers in an unknown way; install one release on both")
            ) from None


def find_member(
    which: str | None,
    interfaces: Sequence[str],
    credentials: Credentials | None,
    avoided: str = "",
    swarm: str | None = None,
) -> Remote:
    """Return the running member with this name, id or address; without one, any of a desk's swarm.

    Args:
        avoided: the name or id of a member that is not to be taken unasked.
        swarm: the name of the only one to look in.

    Raises:
        NetworkError: none answers, or the word fits several.
    """
    found = system.run(find_running(which, interfaces, credentials, swarm, is_remote=True))
    if which is None or not is_address(which):
        found = _of_own_swarms(found, which, is_desk=which is None and credentials is None)
    replies = [(one, group.credentials) for group in found for one in system.run(_statuses(group))]
    answering = {one.text("node"): (one, keys) for one, keys in replies if one.outcome == "node"}
    if not answering:
        first = replies[0][0]
        fix = KEY_FIX if first.outcome == "keyed" else "name another member, or ask `p2pfl doctor`"
        raise NetworkError(f"{first}; {fix}")
    choices = sorted(answering.values(), key=lambda pair: _rank(pair[0], avoided))
    kinds = {(one.text("swarm"), keys and keys.tag) for one, keys in choices}
    if len(kinds) > 1 or (which is not None and len(choices) > 1):
        described = [f"{one.address} in swarm '{one.text('swarm')}'" for one, _ in choices]
        what = "members of several swarms answer" if which is None else f"'{which}' fits several"
        fix = "give --at with one" if which is None else "give the address of one"
        raise NetworkError(one_line(f"{what}: {list_text(described, 6)}; {fix}"))
    reply, keys = choices[0]
    name, values = reply.text("name") or "?", reply.status.get("parameters")
    values = values if isinstance(values, int) else 0
    return Remote(which or reply.address, name, reply.address, keys, values)


def _of_own_swarms(found: Sequence[Reached], which: str | None, *, is_desk: bool) -> list[Reached]:
    """Leave out open swarms, and with `is_desk` all of which this device is no desk."""
    keyed = [group for group in found if group.credentials is not None]
    if is_desk:
        seats = {(desk.ring.key.tag, name_tag(desk.swarm)) for desk in own_keys().desks}
        keyed = [
            Reached(keys, [one for one in nodes if keys and (keys.tag, one.name_tag) in seats])
            for keys, nodes in keyed
        ]
    if not any(group.nodes for group in keyed):
        seen = "no member of your swarm was seen" if which is None else f"'{which}' has no key"
        raise NetworkError(f"{seen}; give the member's address, HOST:PORT")
    return [group for group in keyed if group.nodes]


async def _statuses(group: Reached) -> list[StatusReply]:
    """Ask the nodes; an address may have gone to another member since it was seen."""
    expected = {one.addresses[0]: one.node for one in group.nodes[:_CANDIDATES_MAX]}
    replies = await request_statuses(list(expected), group.credentials, _STATUS_S)
    return [
        StatusReply(one.address, "stranger", detail="another member has that address now")
        if one.outcome == "node" and expected[one.address] not in (None, one.text("node"))
        else one
        for one in replies
    ]


def _rank(reply: StatusReply, avoided: str) -> tuple[bool, bool, bool, str]:
    """Prefer a member whose release takes commands, and one with data, which seals."""
    name, node = reply.text("name") or "", reply.text("node") or ""
    is_avoided = bool(avoided) and (nfc(avoided) == nfc(name) or node.startswith(avoided.lower()))
    return is_avoided, "swarm_rate" not in reply.status, reply.text("state") == "no data", name
