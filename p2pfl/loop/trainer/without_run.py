"""Shows the swarm's model to a trainer that gossips or goes in rounds; `run.py` has its own way."""

from __future__ import annotations

from typing import cast

from p2pfl.core.results.provenance import LATEST
from p2pfl.errors import memory_errors
from p2pfl.loop.gossip.gossip import GossipLoop
from p2pfl.loop.swarm import Swarm


@memory_errors()
def show_mean(swarm: Swarm) -> None:
    """Put the swarm's present model into a trainer's module, to evaluate or save until `put_back`.

    It is never an earlier model, since the trainer may resume from what it saves.
    """
    if swarm._session.rounds is None and swarm._session.choice != LATEST and swarm.is_running:
        with swarm._session.checked() as loop:
            cast(GossipLoop, loop).show_to_trainer()
    else:
        swarm.sync()


def put_back(swarm: Swarm | None) -> None:
    """Undo `show_mean`, before the trainer's next step."""
    if swarm is not None and swarm._session.rounds is None and swarm.is_running:
        with swarm._session.checked() as loop:
            loop.put_back()
