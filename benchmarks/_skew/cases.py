"""The cases of skew.py: scripts whose devices have different data."""

from __future__ import annotations

from functools import partial
from typing import NamedTuple


class Case(NamedTuple):
    """One script on some devices.

    Attributes:
        model: one of `work.MODELS`, which also decides the data.
        split: how the rows are divided between the devices; see `work.class_shares`.
        steps: of each device.
        has_cosine: the learning rate decays; otherwise it is constant.
        step_s: the fastest device's step in virtual time.
        slowness: the devices' steps as multiples of that; the list is repeated.
        mbit: the rate of the one link that all share; 0 for no limit.
        published: the accuracy that Flower's baseline `niid_bench` reports for such a split. It is
            the best of four methods at its best round, after up to 500 passes.
    """

    model: str
    split: str
    devices: int = 4
    optimizer: str = "adamw"
    rate: float = 0.004
    batch_size: int = 32
    steps: int = 600
    has_cosine: bool = True
    step_s: float = 0.003
    slowness: tuple[float, ...] = (1,)
    mbit: float = 25
    latency_s: float = 0
    published: float | None = None


_constant = partial(Case, optimizer="sgd", has_cosine=False)
_niid = partial(
    _constant, "lenet", devices=10, rate=0.01, batch_size=64, steps=1880, step_s=0.005, mbit=100
)
_graphs = partial(Case, "graphs", "mostly-one", 3, "adam", has_cosine=False, step_s=0.03, mbit=0)

NIID_BENCH = {
    "one-class": _niid("classes:1", published=32.7),
    "two-classes": _niid("classes:2", published=78.1),
    "three-classes": _niid("classes:3", published=83.0),
    "dirichlet": _niid("dirichlet:0.5", published=88.4),
}
"""The settings of Li et al., arXiv:2102.02079, for 20 passes. A run takes several minutes."""
SMALL = {
    "constant-rate": _constant(
        "deep", "disjoint", 5, rate=0.02, batch_size=16, steps=1000, step_s=0.002
    ),
    "batchnorm": Case("convnet", "disjoint"),
    "scanners": Case("convnet", "scanners"),
    "graphs": _graphs(rate=0.003, steps=300),
}
CONTROLS = {
    "iid": Case("perceptron", "iid"),
    "iid-batchnorm": Case("convnet", "iid"),
    "mild": Case("perceptron", "dirichlet:0.5", slowness=(1, 1.5, 2, 3)),
    "disjoint": Case("perceptron", "disjoint"),
    "low-bandwidth": Case("perceptron", "disjoint", mbit=2),
    "high-latency": Case("perceptron", "disjoint", latency_s=0.05),
    "resnet": Case("resnet", "disjoint", optimizer="sgd", rate=0.1, steps=400),
}
"""These show what a remedy for the other cases costs elsewhere."""
LONG = {"constant-rate-long": SMALL["constant-rate"]._replace(steps=10_000)}
CASES = NIID_BENCH | SMALL | CONTROLS | LONG
