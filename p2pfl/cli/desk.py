"""`p2pfl watch --join`: makes this device a desk of a closed swarm."""

from __future__ import annotations

from collections.abc import Sequence

from p2pfl.access.codes import read_join
from p2pfl.access.desk import Desk, take_seat
from p2pfl.access.pairing import redeem
from p2pfl.access.ring import Ring
from p2pfl.build.options import host_name
from p2pfl.cli.output import echo
from p2pfl.cli.resolve import address_of, is_address
from p2pfl.config import DeviceConfig
from p2pfl.errors import ConfigError, NetworkError
from p2pfl.lan.credentials.invitation import Invitation
from p2pfl.support import shell, system
from p2pfl.support.text import VALID_NAME, is_valid_name, one_line


def join_as_desk(
    given: str, name: str | None, nodes: Sequence[str], interfaces: Sequence[str], swarm: str | None
) -> Desk:
    """Take the key of a code or an invitation, and say what this device is now.

    Args:
        nodes: as the user has named them; a code is also tried at the addresses among them.
        swarm: the name that the user expects, if any.

    Raises:
        ConfigError: the code or the invitation cannot be used.
        NetworkError: the members refuse its key.
    """
    name = host_name() if name is None else name
    if not is_valid_name("name", name):
        raise ConfigError(f"--name is {name!r}, expected {VALID_NAME}")
    addresses = [address_of(one) for one in nodes if is_address(one)]
    invitation = read_join(given)
    if isinstance(invitation, Invitation):
        ring, giver = _ring_of(invitation), ""
    else:
        search = DeviceConfig.model_construct(
            task="", peers=tuple(addresses), interfaces=tuple(interfaces)
        )
        redeemed = redeem(invitation, search)
        invitation, ring, giver = redeemed.invitation, redeemed.ring, redeemed.giver
    if swarm not in (None, invitation.swarm):
        raise ConfigError(one_line(f"--join is for swarm '{invitation.swarm}'; leave --swarm out"))
    addresses += invitation.addresses
    desk = system.run(take_seat(invitation.swarm, ring, name, addresses, giver))
    if desk.refusal:
        raise NetworkError(desk.refusal)
    lost = f"; if it is lost, run `p2pfl lock-out {shell.quote(name)}` at a member"
    text = (
        f"this device is the desk {name} of swarm '{desk.swarm}', and needs no --join from now on"
    )
    echo(one_line(text + lost * desk.is_listed), err=True)
    return desk


def _ring_of(invitation: Invitation) -> Ring:
    if invitation.study:
        raise ConfigError("this invitation is to a study, which has no desks; watch it at a site")
    if invitation.key is not None:
        return Ring.of(invitation.key)
    if invitation.tag is not None:
        raise ConfigError(
            f"swarm '{invitation.swarm}' is strict; have a certificate issued for this device, and "
            "give --cert FILE --state-dir DIR in place of --join"
        )
    raise ConfigError(f"swarm '{invitation.swarm}' is open, and needs no key; leave --join out")
