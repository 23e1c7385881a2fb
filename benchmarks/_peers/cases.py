"""The cases of peers.py, each with the settings for Flower that `--tune` finds.

Those of distilgpt2 are not searched: the line carries only one round in its time.
"""

from __future__ import annotations

from typing import NamedTuple


class Settings(NamedTuple):
    """A device trains for about `round_s` in each round; `momentum` is that of Flower's server."""

    rate: float
    round_s: float = 0.0
    momentum: float = 0.0


class Outage(NamedTuple):
    """A device is killed and started again, at these shares of the race."""

    rank: int
    killed: float
    started: float


class Case(NamedTuple):
    """With `is_exported`, only the models at the end are scored, on each device's text."""

    work: str
    mbit: float
    flower: Settings
    seconds: float = 60.0
    outages: tuple[Outage, ...] = ()
    is_exported: bool = False


class Run(NamedTuple):
    runner: str
    case: Case
    settings: Settings
    seed: int


CASES = {
    "convnet-20": Case("convnet", 20, Settings(1e-3, 8, 0.5)),
    "convnet-100": Case("convnet", 100, Settings(2e-3, 2)),
    "convnet-1000": Case("convnet", 1000, Settings(2e-3, 1)),
    "transformer-20": Case("transformer", 20, Settings(1e-3, 8, 0.5)),
    "transformer-100": Case("transformer", 100, Settings(1e-3, 4, 0.5)),
    "transformer-1000": Case("transformer", 1000, Settings(1e-3, 2, 0.5)),
}
CASES["churn"] = CASES["convnet-100"]._replace(outages=(Outage(1, 0.15, 0.4), Outage(2, 0.5, 0.75)))
USUAL = list(CASES)
CASES["distilgpt2"] = Case("distilgpt2", 100, Settings(5e-5, 160), 240.0, is_exported=True)
