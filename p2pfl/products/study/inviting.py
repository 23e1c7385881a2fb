"""Puts a study into an invitation, and takes it out again."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from p2pfl.core.wire.introduction import NO_MODEL
from p2pfl.errors import ConfigError
from p2pfl.lan.addresses import parse
from p2pfl.lan.credentials.invitation import (
    ADDRESSES_MAX,
    Invitation,
    read_study_file,
)
from p2pfl.lan.credentials.keys import INVITATION, STUDY, SwarmKey, kind_of
from p2pfl.products.study.study import Study, parse_study
from p2pfl.support.files import errors_of


def invite_to(study: Study, key: SwarmKey, hosts: Sequence[str] = ()) -> Invitation:
    """Make the invitation to a study; `hosts` are members that all sites can reach.

    Raises:
        ConfigError: there are too many hosts, or one is not HOST:PORT.
    """
    if len(hosts) > ADDRESSES_MAX:
        raise ConfigError(f"give at most {ADDRESSES_MAX} hosts; sites find further ones by those")
    for host in hosts:
        try:
            parse(host)
        except ConfigError:
            raise ConfigError(
                f"--host is '{host}', expected HOST:PORT as in hub.example.org:443"
            ) from None
    return Invitation(study.swarm, NO_MODEL, 1, key, addresses=tuple(hosts), study=study.text)


def invited(text: str) -> tuple[Study, Invitation]:
    """Read the text of an invitation to a study.

    Raises:
        ConfigError: it is none, or was changed, or its study cannot be used.
    """
    if kind_of(text) is INVITATION:
        raise ConfigError("this invitation has no study; use `p2pfl node TASK --join INVITATION`")
    if kind_of(text) is not STUDY:
        raise ConfigError(
            "this is no invitation to a study; its author makes one with `p2pfl invite study.toml`"
        )
    invitation = Invitation.parse(text)
    study = parse_study(invitation.study)
    if invitation.swarm != study.swarm or invitation.key is None:
        raise ConfigError("this invitation does not belong to its study; ask for the file again")
    return study, invitation


def read_invitation(path: Path) -> tuple[Study, Invitation]:
    """Read the file of an invitation to a study; raises as `invited`."""
    text = read_study_file(path, "invitation")
    with errors_of(path):
        return invited(text)
