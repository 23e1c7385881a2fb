"""Finds Flower's best settings without a clock, by computing its rounds in one process.

A line decides only how many rounds fit into the race, so one run serves all lines of a model.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch
from _peers.cases import CASES, Case, Settings
from _peers.rounds import fitting_rounds, steps_in
from _peers.work import WORKS, Device
from _shared.report import progress
from _shared.results import Results, digest
from torch import nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters

SEED = 0
_MOMENTA = 0.0, 0.5, 0.75, 0.9


def computed_rounds(name: str, settings: Settings, seed: int) -> Iterator[nn.Module]:
    """Yield the model that Flower's server has after each round."""
    work = WORKS[name]
    steps = [0] * len(work.steps_s)
    devices = [Device(work, rank, seed, settings.rate, steps) for rank in range(len(steps))]
    server = devices[0].new_model().requires_grad_(False)
    models = [copy.deepcopy(server).requires_grad_() for _ in devices]
    optimizers = [one.new_optimizer(model) for one, model in zip(devices, models, strict=True)]
    rows = torch.tensor([len(one.train_rows[1]) for one in devices])
    weights, velocity = parameters_to_vector(server.parameters()), 0.0
    for number in range(1, 10**6):
        trained = []
        for one, model, optimizer in zip(devices, models, optimizers, strict=True):
            model.load_state_dict(server.state_dict())
            count = steps_in(number, settings.round_s, one.step_s)
            one.train(model, optimizer, count, is_paced=False)
            trained.append(parameters_to_vector(model.parameters()).detach())
        velocity = settings.momentum * velocity + weights - rows / rows.sum() @ torch.stack(trained)
        weights = weights - velocity
        vector_to_parameters(weights, server.parameters())
        yield server


class Search:
    """The scores of settings on the lines of one model. Each is computed once, and kept."""

    def __init__(self, name: str, results: Results) -> None:
        self._name, self._work, self._results = name, WORKS[name], results
        self._code = digest(Path(__file__).with_name(one) for one in ("work.py", "tuning.py"))
        self._runs: dict[Settings, Iterator[tuple[int, nn.Module]]] = {}

    def score(self, case: Case, settings: Settings) -> float:
        """Return the score at the race's end, between those of the rounds before and after it."""
        before, share = divmod(max(fitting_rounds(case, settings.round_s), 1), 1)
        scores = [self._after(int(before) + later, case, settings) for later in (0, 1)]
        return (1 - share) * scores[0] + share * scores[1]

    def _after(self, number: int, case: Case, settings: Settings) -> float:
        given = list(map(float, settings))

        def key(number: int) -> dict[str, Any]:
            return {"work": self._name, "settings": given, "round": number, "code": self._code}

        if self._results.find(key(number)) is None:
            progress(f"{self._name}, {settings}, round {number}")
            lines = [case._replace(mbit=one.mbit) for one in CASES.values()]
            ends = {max(int(fitting_rounds(one, settings.round_s)), 1) for one in lines}
            rounds = enumerate(computed_rounds(self._name, settings, SEED), 1)
            for reached, model in self._runs.setdefault(settings, rounds):
                if ends & {reached, reached - 1} and self._results.find(key(reached)) is None:
                    self._results.add(key(reached), {"score": self._work.score(model)})
                if reached == number:
                    break
        return self._results.find(key(number))["score"]

    def best(self, case: Case) -> Settings:
        """Start at the case's settings, and move on while a neighbour is better."""

        def merit(settings: Settings) -> float:
            is_possible = settings.round_s >= max(self._work.steps_s)
            score = self.score(case, settings) if is_possible else math.nan
            return -math.inf if math.isnan(score) else self._work.merit(score)

        best = case.flower
        while better := next((one for one in _neighbours(best) if merit(one) > merit(best)), None):
            best = better
        return best


def _neighbours(settings: Settings) -> Iterator[Settings]:
    for factor in 2, 0.5:
        yield settings._replace(round_s=settings.round_s * factor)
        yield settings._replace(rate=settings.rate * factor)
    place = _MOMENTA.index(settings.momentum)
    for momentum in _MOMENTA[max(place - 1, 0) : place + 2]:
        yield settings._replace(momentum=momentum)
