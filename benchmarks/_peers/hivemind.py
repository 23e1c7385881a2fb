"""hivemind in peers.py: local steps, and an all-reduce of the weights in float16 after each round.

A device's model is kept just after each all-reduce, when it is the mean of all.
"""

from __future__ import annotations

import multiprocessing

import torch
from _peers.track import POLL_S, Track
from _peers.work import pause

# hivemind 1.1.12 needs both to start on today's torch and Python. It scripts no code that we run.
multiprocessing.set_start_method("fork", force=True)
if not hasattr(torch.jit, "script"):
    torch.jit.script = lambda function: function

import hivemind  # noqa: E402

_ANY_PORT = ["/ip4/127.0.0.1/tcp/0"]


def server(track: Track) -> None:
    """Be the peer through which the others find each other."""
    table = hivemind.DHT(start=True, host_maddrs=_ANY_PORT)
    written = track.folder / "address.part"
    written.write_text(str(table.get_visible_maddrs()[0]))
    written.rename(track.folder / "address")
    table.join()


def device(track: Track, rank: int) -> None:
    own, address = track.device(rank), track.folder / "address"
    model = own.new_model()
    while not address.exists():
        pause(POLL_S)
    steps_per_s = sum(1 / one for one in track.work.steps_s)
    optimizer = hivemind.Optimizer(
        dht=hivemind.DHT([address.read_text()], start=True, host_maddrs=_ANY_PORT),
        run_id="peers",
        optimizer=own.new_optimizer(model),
        batch_size_per_step=1,
        target_batch_size=round(track.run.settings.round_s * steps_per_s),
        use_local_updates=True,
        matchmaking_time=2.0,
        state_averaging_compression=hivemind.compression.Float16Compression(),
        averager_opts={"target_group_size": track.devices, "request_timeout": 1.0},
        tracker_opts={"min_refresh_period": 0.2, "default_refresh_period": 0.5},
    )
    track.wait_for_all(rank)
    track.start_clock()
    track.finished[rank] = True  # it has no plan to complete, so the clock ends its race
    while True:
        epoch = optimizer.local_epoch
        own.train(model, optimizer, 1, is_paced=True)
        if rank == 0 and optimizer.local_epoch > epoch and track.seconds <= track.run.case.seconds:
            track.keep(model.state_dict(), track.seconds)
