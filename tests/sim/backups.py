"""What an operator does to the state directory of a simulated host that is down."""

from __future__ import annotations

from dataclasses import replace

from p2pfl.gossip.rules.exchange.reply_cache import SEQS_PER_INCARNATION
from p2pfl.sim.disk import Disk
from p2pfl.sim.host import Host
from p2pfl.sim.world import World


def backup_of(disk: Disk) -> Disk:
    """A copy of its files."""
    models, questions = dict(disk.models), dict(disk.questions)
    return replace(disk, models=models, questions=questions, is_full=False, is_torn=False)


def restore_backup(world: World, host: Host, backup: Disk) -> None:
    """Give a host a copy of a disk: its own earlier one, or another host's."""
    host.disk = backup_of(backup)
    number = world.rng("copy", host.place, host.starts).integers(1, 2**31)
    host.first_seq = int(number) * SEQS_PER_INCARNATION


def forget_identity(host: Host) -> None:
    """Delete only the identity, as a user does for a copied state."""
    host.disk.incarnation, host.disk.node = 0, ""
    host.wiped += 1
