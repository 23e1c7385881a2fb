"""A site of a roster on a simulated host; the counterpart of `roster/site.py`."""

from __future__ import annotations

import os
from collections.abc import Callable
from errno import EBADF, ENOENT

from p2pfl.core.privacy.gaussian import RandomBytes
from p2pfl.node import Node
from p2pfl.ports import Learner
from p2pfl.products.sums.rules.accounts import Accounts, RosterLedger
from p2pfl.products.sums.rules.archive import Archive, Files, model_of, pack, unpack
from p2pfl.products.sums.rules.question import Planner, Roster
from p2pfl.products.sums.rules.respondent import Respondent
from p2pfl.products.sums.service import Sums
from p2pfl.sim.disk import Disk
from p2pfl.sim.host import Host, at_once
from p2pfl.sim.program import Program
from p2pfl.sim.world import World

_LEDGER = "ledger"


class QuestionFiles:
    """The `Files` of a simulated disk; a process that `is_off` can change none."""

    def __init__(self, disk: Disk, is_off: Callable[[], bool] = lambda: False) -> None:
        self._disk = disk
        self._is_off = is_off

    def names(self) -> list[str]:
        """See `Files`."""
        return list(self._disk.questions)

    def read(self, name: str) -> bytes:
        """See `Files`."""
        if name not in self._disk.questions:
            raise OSError(ENOENT, os.strerror(ENOENT))
        return self._disk.questions[name]

    def write(self, name: str, data: bytes) -> None:
        """See `Files`."""
        if self._is_off():
            raise OSError(EBADF, "the node has stopped")
        self._disk._check_room()
        self._disk.questions[name] = data

    def delete(self, name: str) -> None:
        """See `Files`."""
        if not self._is_off():
            self._disk.questions.pop(name, None)


def accounts_in(files: Files, roster: Roster) -> Accounts:
    """The accounts of a site without epsilon, whose ledger lies among its questions."""
    ledger = None
    if _LEDGER in files.names():
        ledger = model_of(RosterLedger, unpack(files.read(_LEDGER), _LEDGER), _LEDGER)
    return Accounts(roster, ledger, lambda new: files.write(_LEDGER, pack(new.model_dump())))


def start_site(
    world: World,
    host: Host,
    learner: Learner,
    roster: Roster,
    planner: Planner,
    *,
    approves_all: bool = False,
    random_bytes: RandomBytes | None = None,
) -> Sums:
    """Start a host that is down as a site of a roster; it goes on with the questions on its disk.

    Args:
        learner: of a member without data.
        roster: `World.id_of` gives the ids.
        random_bytes: the source of its secrets; by default the world's seed.
    """
    starts = host.starts
    files = QuestionFiles(host.disk, lambda: host.process is None or host.starts != starts + 1)
    respondent = Respondent(
        me=world.id_of(host),
        swarm="",
        spec="",
        planner=planner,
        archive=Archive(files),
        accounts=accounts_in(files, roster),
        random_bytes=random_bytes or world.rng("sums", host.place, starts).bytes,
        approves_all=approves_all,
    )
    sums = Sums(at_once, world.clock(host))
    sums.begin(respondent)

    async def answer(node: Node) -> None:
        await sums.run(node.documents)

    world.start(host, Program(learner, services={"sums": answer}, keeps_models=False))
    return sums
