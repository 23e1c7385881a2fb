"""The roll call, by which the sites of a study learn each other's ids from six spoken digits.

1. Each site publishes its name and a commitment: a hash of the swarm, its name, its id and a
   random secret.
2. Once it has exactly one entry for each listed name, it saves that list for good. Only then does
   it publish its secret.
3. A site's digits are a hash of the swarm, of all names, ids and secrets, and of that site's name.
4. Each site types the digits that it hears from every other site. Its list is then its roster.

Whoever swaps an id must fix the forged entries before the last honest secret is shown, and so has
one guess in a million. A secret that has been shown is therefore never used with another list, and
only a person makes a site draw a new one: each new attempt is a further guess.

Vaudenay, "Secure Communications over Insecure Channels Based on Short Authenticated Strings",
CRYPTO 2005. This use of it has had no outside review.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from typing import Annotated, Any, Literal, NamedTuple

import msgpack
from pydantic import BaseModel, ConfigDict, Field, TypeAdapter

from p2pfl.core.privacy.gaussian import RandomBytes
from p2pfl.core.replication.documents import Document
from p2pfl.core.replication.kinds import declare
from p2pfl.core.replication.reader import Reader
from p2pfl.errors import SumError
from p2pfl.products.sums.rules.messages import FORMAT, parse_document
from p2pfl.products.sums.rules.protocol import SECRET_BYTES, digest
from p2pfl.support.units import and_list

DIGITS = 6
_ATTEMPTS_MAX = 2**31


class Entry(NamedTuple):
    """What a site publishes; `secret` is empty until it has saved its list."""

    attempt: Annotated[int, Field(ge=1, le=_ATTEMPTS_MAX)]
    name: Annotated[str, Field(max_length=256)]
    commitment: Annotated[bytes, Field(max_length=32)]
    secret: Annotated[bytes, Field(max_length=SECRET_BYTES)]


_ENTRY = TypeAdapter(Entry)
ROLL = declare("roll-call", lambda data: parse_document(_ENTRY, data), tells_of_data=False)


class Roll(BaseModel):
    """What a site saves of its roll call. All mappings are by the name of a site.

    Attributes:
        swarm: to which all but `confirmed` belongs.
        attempt: grows when a person starts the roll call again; only equal attempts meet.
        ids, commitments: the list; it is empty until all sites are here, and then never changes.
        secrets: those that have been shown, and that fit their commitments.
        confirmed: the ids of the sites whose digits were heard here, also in an earlier study.
    """

    model_config = ConfigDict(frozen=True, strict=True)

    swarm: str
    attempt: int
    secret: bytes = Field(repr=False)
    ids: dict[str, str] = {}
    commitments: dict[str, bytes] = {}
    secrets: dict[str, bytes] = {}
    confirmed: dict[str, str] = {}

    def unconfirmed(self, own: str) -> list[str]:
        """Return the sites of the list, but for this one, whose digits are still to be heard."""
        return [
            site
            for site, node in self.ids.items()
            if site != own and self.confirmed.get(site) != node
        ]


class Standing(BaseModel):
    """How a roll call stands, for the people of one site.

    Attributes:
        text: says the same in a sentence or two, and why it has stopped.
        missing: the sites for which it waits before there are digits.
        digits: this site's own, to be read to the others; empty until all are here.
        confirmed, unconfirmed: the other sites whose digits have been typed, and have not.
        is_disputed: it is complete here, but another node needs it to start again.
    """

    stage: Literal["gathering", "reading", "complete", "stopped"]
    text: str
    missing: list[str] = []
    digits: str = ""
    confirmed: list[str] = []
    unconfirmed: list[str] = []
    is_disputed: bool = False


class RollCall:
    """One site's part in a roll call.

    Args:
        me: this node's id.
        name: this site's, among `sites`.
        sites: the names that the study lists.
        saved: what `save` was last given, also for another swarm; None at the first start.
        save: stores it durably. If it raises `OSError`, so does the method, and nothing changes.
    """

    def __init__(
        self,
        *,
        swarm: str,
        me: str,
        name: str,
        sites: Sequence[str],
        saved: Roll | None,
        save: Callable[[Roll], None],
        random_bytes: RandomBytes,
    ) -> None:
        self._me = me
        self._name = name
        self._sites = tuple(sites)
        self._others = [site for site in sites if site != name]
        self._save = save
        self._random_bytes = random_bytes
        self._reader = Reader(ROLL)
        self._entries: dict[str, Entry] = {}
        self._saved = saved
        if saved is None or saved.swarm != swarm or saved.ids.get(name, me) != me:
            confirmed = saved.confirmed if saved else {}
            secret = random_bytes(SECRET_BYTES)
            saved = Roll(swarm=swarm, attempt=1, secret=secret, confirmed=confirmed)
        self._roll = saved

    @property
    def names(self) -> dict[str, str] | None:
        """The names of all sites by their ids, once every other site's digits were heard."""
        if not self._has_digits or self._roll.unconfirmed(self._name):
            return None
        return {self._roll.ids[site]: site for site in self._sites}

    def document(self) -> bytes:
        """What this site publishes; call `advance` first, which saves what it rests on."""
        roll = self._roll
        commitment = self._commitment(self._name, self._me, roll.secret)
        entry = Entry(roll.attempt, self._name, commitment, roll.secret if roll.ids else b"")
        return bytes(msgpack.packb((FORMAT, entry)))

    def advance(self, documents: Iterable[Document]) -> None:
        """Take the authentic documents that the node holds, and do all that they allow."""
        entries = self._reader.read(one for one in documents if one.author != self._me)
        self._entries = {node: one for node, one in entries.items() if one.name in self._sites}
        if not self._roll.ids:
            self._gather()
        if self._roll.ids:
            self._collect_secrets()

    def confirm(self, site: str, digits: str) -> None:
        """Take the digits that a person has heard from another site.

        Raises:
            SumError: they are not those of that site, or there are none yet.
        """
        if site not in self._others:
            raise SumError(f"type the digits of another site: {and_list(self._others)}")
        if (standing := self.standing()).stage in ("gathering", "stopped"):
            raise SumError(standing.text)
        heard = re.sub(r"[\s.-]", "", digits)
        if not re.fullmatch(f"[0-9]{{{DIGITS}}}", heard):
            raise SumError(f"a site has {DIGITS} digits, such as 123 456")
        if heard != self._digits_of(site):
            raise SumError(
                f"those are not the digits of {site}. Have them read again; if they are as you "
                "typed them, somebody poses as a site, so do not go on"
            )
        self._change(confirmed=self._roll.confirmed | {site: self._roll.ids[site]})

    def start_again(self) -> None:
        """Draw a new secret and forget all digits; join a later attempt if there is one."""
        attempt = min(max(self._roll.attempt + 1, self._latest_attempt()), _ATTEMPTS_MAX)
        secret = self._random_bytes(SECRET_BYTES)
        self._store(Roll(swarm=self._roll.swarm, attempt=attempt, secret=secret))

    def standing(self) -> Standing:
        """How it stands after the last `advance`."""
        is_complete = self.names is not None
        obstacle = self._obstacle()
        if obstacle and not is_complete:
            return Standing(stage="stopped", text=f"The roll call has stopped: {obstacle}.")
        if not self._has_digits:
            known = self._roll.secrets if self._roll.ids else self._claims()
            missing = [site for site in self._others if site not in known]
            text = f"The roll call waits for {and_list(missing or self._others)}."
            return Standing(stage="gathering", text=text, missing=missing)
        own = self._digits_of(self._name)
        digits = f"{own[:3]} {own[3:]}"
        unconfirmed = self._roll.unconfirmed(self._name)
        text = (
            f"All {len(self._sites)} sites are here. Call the others, and read them the digits of "
            f"{self._name}: {digits}"
        )
        if is_complete:
            text = f"The roll call is complete here. The digits of {self._name} are {digits}."
        if obstacle:
            text += f" Since then, {obstacle}."
        return Standing(
            stage="complete" if is_complete else "reading",
            text=text,
            digits=digits,
            confirmed=[site for site in self._others if site not in unconfirmed],
            unconfirmed=unconfirmed,
            is_disputed=bool(obstacle),
        )

    def _gather(self) -> None:
        # Nobody has seen this site's secret yet, so following a later attempt gives nobody a guess.
        self._change(attempt=self._latest_attempt())
        claims = self._claims()
        if all(len(claims.get(site, ())) == 1 for site in self._sites):
            ids = {site: claims[site][0] for site in self._sites}
            commitments = {site: self._entries[ids[site]].commitment for site in self._others}
            self._change(ids=ids, commitments=commitments, secrets={self._name: self._roll.secret})

    def _collect_secrets(self) -> None:
        roll = self._roll
        shown = {}
        for site, commitment in roll.commitments.items():
            entry = self._entries.get(roll.ids[site])
            if entry is None or not entry.secret:
                continue
            if self._commitment(site, roll.ids[site], entry.secret) == commitment:
                shown[site] = entry.secret
        if shown.keys() - roll.secrets.keys():
            self._change(secrets=shown | roll.secrets)

    def _obstacle(self) -> str:
        """What keeps this attempt from its end, and what helps; empty if nothing does."""
        roll = self._roll
        later = {one.name for one in self._entries.values() if one.attempt > roll.attempt}
        if later:
            who = and_list(sorted(later))
            return f"it was started again at {who}; ask there why, then start it again here too"
        for site, nodes in self._claims().items():
            if len(nodes) > 1:
                return (
                    f"more than one node calls itself {site}; stop the wrong one, then start the "
                    "roll call again"
                )
        for site, commitment in roll.commitments.items():
            entry = self._entries.get(roll.ids[site])
            if entry is None or entry.attempt < roll.attempt:
                continue
            opened = self._commitment(site, roll.ids[site], entry.secret)
            if entry.commitment != commitment or (entry.secret and opened != commitment):
                return f"{site} has changed its secret; ask there why, then start it again"
        return ""

    def _claims(self) -> dict[str, list[str]]:
        """The ids that claim each name in this attempt, this node's own and the saved included."""
        claims = {site: [node] for site, node in (self._roll.ids | {self._name: self._me}).items()}
        for node, entry in self._entries.items():
            if entry.attempt == self._roll.attempt and node not in claims.get(entry.name, ()):
                claims.setdefault(entry.name, []).append(node)
        return claims

    def _latest_attempt(self) -> int:
        return max([self._roll.attempt, *(one.attempt for one in self._entries.values())])

    @property
    def _has_digits(self) -> bool:
        return self._roll.secrets.keys() == set(self._sites)

    def _commitment(self, site: str, node: str, secret: bytes) -> bytes:
        return digest("p2pfl-roll-commitment-1", self._roll.swarm, site, node, secret)

    def _digits_of(self, site: str) -> str:
        roll = self._roll
        seen = [(name, roll.ids[name], roll.secrets[name]) for name in sorted(self._sites)]
        number = int.from_bytes(digest("p2pfl-roll-digits-1", roll.swarm, seen, site))
        return f"{number % 10**DIGITS:0{DIGITS}}"

    def _change(self, **changes: Any) -> None:
        self._store(self._roll.model_copy(update=changes))

    def _store(self, roll: Roll) -> None:
        if roll != self._saved:
            self._save(roll)
            self._roll = self._saved = roll
