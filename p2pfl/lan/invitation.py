"""What lets a device into a swarm: a key, a certificate, or an invitation, which holds all it
needs.

An invitation is one text, `p2pfl-invite-...`: the swarm's name, its model's digest and size, where
to ask first, and the key of a keyed swarm (so who has the text can join) or the tag of a strict
one, which admits each node by hand. Every node keeps the one of its swarm in its state directory,
in a file for its owner alone; `p2pfl invite` prints it.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated

import msgpack
from pydantic import Field, TypeAdapter

from p2pfl.config import DeviceConfig
from p2pfl.core.parameters import Layout
from p2pfl.errors import ConfigError
from p2pfl.lan.atomic_write import atomic_write
from p2pfl.lan.certificates import Chain, Credentials, read_pem
from p2pfl.lan.keys import INVITATION, NodeKey, SwarmKey, decode, encode, kind_of, read_key_file

log = logging.getLogger(__name__)

INVITATION_FILE = "invitation"
"""Its name in a state directory."""

ADDRESSES_MAX = 3
"""More would only make the text longer: who has met one node soon knows all."""

_FIELDS = TypeAdapter(
    tuple[
        Annotated[str, Field(min_length=1, max_length=64)],
        Annotated[bytes, Field(min_length=8, max_length=8)],
        Annotated[int, Field(ge=0)],
        bytes,
        Annotated[tuple[str, ...], Field(max_length=ADDRESSES_MAX)],
    ]
)


@dataclass(frozen=True, slots=True)
class Access:
    """What was given, read and checked as far as it can be without a node's key.

    Attributes:
        swarm_key: of a keyed swarm.
        cert: file of a strict one.
        tag: of the swarm; None: it is open.
    """

    swarm_key: SwarmKey | None = None
    cert: Path | None = None
    tag: str | None = None

    @classmethod
    def of(
        cls,
        *,
        key: str | None = None,
        key_file: str | None = None,
        cert: str | None = None,
        swarm_cert: str | None = None,
    ) -> Access:
        """A key as text or in a file, or files of a strict swarm.

        Raises:
            ConfigError: they exclude each other, cannot be read, or have a typo.
        """
        if key is not None and key_file is not None:
            raise ConfigError("--key and --key-file are the same thing twice; give one of them")
        if key is not None or key_file is not None:
            if cert is not None:
                raise ConfigError(
                    "--cert and a key exclude each other: members of a strict swarm have no key"
                )
            swarm_key = (
                SwarmKey.parse(key) if key is not None else SwarmKey.load(Path(str(key_file)))
            )
            return cls(swarm_key, tag=swarm_key.tag)
        if cert is None:
            return cls()
        found = Chain.read(Path(cert))
        if swarm_cert is not None:
            (swarm,) = read_pem(
                Path(swarm_cert), 1, "swarm.crt that `p2pfl key new --strict` wrote"
            )
            if swarm != found.authority:
                raise ConfigError(
                    f"certificate {cert} is not of the swarm of {swarm_cert}; "
                    f"have it issued with that "
                    "swarm's admission key, or give the swarm.crt that fits"
                )
        return cls(None, Path(cert), found.tag)

    def credentials(self, key: NodeKey, *, allow_read_only: bool = False) -> Credentials:
        """For the node that has this key.

        Args:
            key: the node's.
            allow_read_only: it is enough to be let in, without taking part.

        Raises:
            ConfigError: the certificate is another node's, no node's, or not valid now.
        """
        if self.swarm_key is not None:
            return Credentials.member(key, self.swarm_key)
        assert self.cert is not None, "an open swarm has no credentials"
        found = Credentials.issued(key, self.cert, time.time(), self.tag)
        if not allow_read_only and not found.chain.owner.takes_part:
            raise ConfigError(
                f"certificate {self.cert} only lets its holder look; have one issued for this node "
                "without --read-only"
            )
        return found


@dataclass(frozen=True, slots=True)
class Invitation:
    """What a device needs to know to join.

    Attributes:
        swarm: its name.
        layout, values: digest and length of the model that is trained.
        key: of a keyed swarm.
        tag: of a strict swarm; None in others.
        addresses: `host:port` of nodes, best first.
    """

    swarm: str
    layout: str
    values: int
    key: SwarmKey | None = field(default=None, repr=False)
    tag: str | None = None
    addresses: tuple[str, ...] = ()

    @classmethod
    def to(cls, swarm: str, layout: Layout, access: Access, addresses: Iterable[str]) -> Invitation:
        """To the swarm of a node.

        Args:
            swarm: its name.
            layout: of its model.
            access: what let the node in.
            addresses: where it is reached, best first.
        """
        tag = access.tag if access.swarm_key is None else None
        known = tuple(addresses)[:ADDRESSES_MAX]
        return cls(swarm, layout.digest, layout.size, access.swarm_key, tag, known)

    @classmethod
    def parse(cls, given: str) -> Invitation:
        """Read one, as text or from the file that holds it.

        Raises:
            ConfigError: it has a typo, is cut short, or is none.
        """
        if kind_of(given) is None:
            with suppress(OSError):  # what is too long for a name is none
                given = read_key_file(Path(given)) if Path(given).is_file() else given
        data = decode(INVITATION, given)
        try:
            fields = msgpack.unpackb(data, use_list=False)
            swarm, layout, values, secret, addresses = _FIELDS.validate_python(fields, strict=True)
        except ValueError:
            raise ConfigError(
                "this invitation was made by another version of p2pfl; install the same on both"
            ) from None
        key = SwarmKey(secret) if len(secret) == 16 else None
        tag = secret.hex() if len(secret) == 8 else None
        return cls(swarm, layout.hex(), values, key, tag, addresses)

    @property
    def text(self) -> str:
        """As it is carried to other devices."""
        secret = bytes.fromhex(self.tag or "") if self.key is None else self.key.secret
        fields = self.swarm, bytes.fromhex(self.layout), self.values, secret, self.addresses
        return encode(INVITATION, msgpack.packb(fields))

    def keep(self, state_dir: Path) -> None:
        """Leave it where `p2pfl invite` finds it; a full disk costs nothing else."""
        try:
            with atomic_write(state_dir / INVITATION_FILE, private=True) as file:
                file.write(f"{self.text}\n".encode())
        except OSError as error:
            log.warning("`p2pfl invite` cannot invite to this swarm: %s", error)

    def completed(self, config: DeviceConfig) -> DeviceConfig:
        """The configuration of a node that joins.

        Raises:
            ConfigError: it is of another swarm.
        """
        if "swarm" in config.model_fields_set and config.swarm != self.swarm:
            raise ConfigError(
                f"the invitation is to swarm '{self.swarm}', but swarm is "
                f"'{config.swarm}'; leave --swarm out"
            )
        peers = (*config.peers, *self.addresses)
        return config.model_copy(update={"swarm": self.swarm, "peers": peers})

    def access(self, given: Access) -> Access:
        """What lets a node in that joins.

        Args:
            given: a key or certificate besides.

        Raises:
            ConfigError: it is of another swarm, or a certificate is missing.
        """
        if self.tag is not None and given.tag is None:
            raise ConfigError(
                f"swarm '{self.swarm}' admits each node by hand: have `p2pfl cert issue` make a "
                f"certificate of what `p2pfl id --swarm {self.swarm}` prints "
                f"here, and add --cert FILE"
            )
        ours = Access() if self.key is None else Access(self.key, tag=self.key.tag)
        if given.tag not in (None, self.tag or ours.tag):
            raise ConfigError(
                f"the invitation to swarm '{self.swarm}' and the key or "
                f"certificate beside it are of "
                "two runs; give the invitation alone, or have another certificate issued"
            )
        return ours if given.tag is None else given

    def check_model(self, layout: Layout) -> None:
        """See that a task trains the model of the swarm.

        Raises:
            ConfigError: it is another.
        """
        if layout.digest != self.layout:
            raise ConfigError(
                f"swarm '{self.swarm}' trains another model, of {self.values:,} values (layout "
                f"{self.layout}), than this task, of {layout.size:,} values (layout "
                f"{layout.digest}); give the task file of whoever invited you"
            )
