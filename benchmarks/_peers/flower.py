"""Flower in peers.py: its FedAvg or FedAvgM over gRPC, with a server that has no data.

All clients train for the same time, so none waits for a slow one, and each keeps its optimizer
between rounds. A round goes on without a client that has failed. `start_server` is deprecated, but
unlike the SuperLink it needs no packaged app, and clients keep their state in memory.
"""

from __future__ import annotations

import os
import socket
from contextlib import suppress
from typing import Any

import torch
from _peers.rounds import plan, steps_in
from _peers.track import POLL_S, Track
from _peers.work import pause
from numpy.typing import NDArray
from torch import nn

# Flower reads these when it is imported.
os.environ |= {"FLWR_TELEMETRY_ENABLED": "0", "FLWR_DISABLE_UPDATE_CHECK": "1"}

import flwr

_HOST, _PORT = "127.0.0.1", 8080

Arrays = list[NDArray[Any]]


def _arrays(model: nn.Module) -> Arrays:
    """Unlike a `state_dict`, these have tied weights only once."""
    return [one.detach().numpy() for one in model.parameters()]


@torch.no_grad()
def _load(model: nn.Module, arrays: Arrays) -> None:
    for own, array in zip(model.parameters(), arrays, strict=True):
        own.copy_(torch.from_numpy(array))


def server(track: Track) -> None:
    model, run = track.device(0).new_model(), track.run
    rounds, _ = plan(run.case, run.settings.round_s)

    def keep(number: int, arrays: Arrays, _: Any) -> None:
        if number:
            seconds = track.seconds
            _load(model, arrays)
            track.keep(model.state_dict(), seconds)
        if number == rounds:
            track.finished[:] = [True] * track.devices

    class Strategy(flwr.server.strategy.FedAvgM):  # without momentum, it is FedAvg
        def initialize_parameters(self, client_manager: Any) -> Any:
            client_manager.wait_for(track.devices)
            track.start_clock()
            return self.initial_parameters

        def configure_fit(self, server_round: int, parameters: Any, client_manager: Any) -> Any:
            sent = parameters if server_round > 1 else flwr.common.ndarrays_to_parameters([])
            return super().configure_fit(server_round, sent, client_manager)

    strategy = Strategy(
        fraction_evaluate=0,
        evaluate_fn=keep,
        on_fit_config_fn=lambda number: {"round": number},
        initial_parameters=flwr.common.ndarrays_to_parameters(_arrays(model)),
        server_momentum=run.settings.momentum,
    )
    config = flwr.server.ServerConfig(10**6)  # under churn, more rounds may fit than were planned
    flwr.server.start_server(server_address=f"{_HOST}:{_PORT}", config=config, strategy=strategy)


def device(track: Track, rank: int) -> None:
    own = track.device(rank)
    model = own.new_model()
    optimizer = own.new_optimizer(model)
    _, round_s = plan(track.run.case, track.run.settings.round_s)

    class Client(flwr.client.NumPyClient):
        def fit(self, parameters: Arrays, config: dict[str, Any]) -> tuple[Arrays, int, dict]:
            if parameters:
                _load(model, parameters)
            steps = steps_in(config["round"], round_s, own.step_s)
            own.train(model, optimizer, steps, is_paced=True)
            return _arrays(model), len(own.train_rows[1]), {}

    _wait_for_server()
    address = f"{_HOST}:{_PORT}"
    flwr.client.start_client(server_address=address, client=Client().to_client(), insecure=True)


def _wait_for_server() -> None:
    while True:
        with suppress(ConnectionRefusedError), socket.create_connection((_HOST, _PORT)):
            return
        pause(POLL_S)
