"""Training alone in peers.py. Nothing but its steps takes time, so it needs no clock."""

from __future__ import annotations

from _peers.track import Track, marks


def device(track: Track, rank: int) -> None:
    own = track.device(rank)
    model = own.new_model()
    optimizer = own.new_optimizer(model)
    if rank == 0:
        track.keep(model.state_dict(), 0)
    for mark in marks(track.run) or [track.run.case.seconds]:
        own.train(model, optimizer, round(mark / own.step_s) - track.steps[rank], is_paced=False)
        track.keep(model.state_dict(), mark, rank)
    track.finished[rank] = True
