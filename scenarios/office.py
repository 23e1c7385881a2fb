"""An office over five days: laptops sleep, one travels, samples keep arriving, and a class is new.

    python scenarios/office.py [FOLDER]    # of Fashion-MNIST; by default that of Debian's package

Three desktops, n1 to n3, are always on. Five laptops sleep at night. Only n8 has two of the
classes, and it is shut down from the second noon to the fourth. On the third morning, a new class
begins to arrive at n1 and n4. The seed chooses these classes, and skews the other seven.

A day takes 64 simulated seconds, or about 600 cycles of five steps and one exchange. The task is an
object, since its data change, so this script runs by itself and not by `p2pfl run`.
"""

from __future__ import annotations

import asyncio
import gzip
import sys
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np

from p2pfl import Scenario
from p2pfl.learning.numpy_learner import MLP

DEBIAN_DATA = Path("/usr/share/datasets/fashion-mnist")
DEVICES, DAYS, DAY_S, WORK_S = 8, 5, 64, 24
LEAVES_S, RETURNS_S, NEW_CLASS_S = DAY_S + WORK_S / 2, 3 * DAY_S + WORK_S / 2, 2 * DAY_S + 8
LAPTOPS, TRAVELLER = ("n4", "n5", "n6", "n7", "n8"), "n8"

Rows = tuple[np.ndarray, np.ndarray]


@cache
def images(folder: Path, split: str, count: int) -> Rows:
    """Read the first images of a split, shrunk to 14 x 14 and standardised."""
    with gzip.open(folder / f"{split}-images-idx3-ubyte.gz") as file:
        pixels = np.frombuffer(file.read(16 + 784 * count), np.uint8, offset=16)
    with gzip.open(folder / f"{split}-labels-idx1-ubyte.gz") as file:
        labels = np.frombuffer(file.read(8 + count), np.uint8, offset=8)
    x = pixels.reshape(-1, 14, 2, 14, 2).mean((2, 4), dtype=np.float32).reshape(-1, 196)
    return (x - 73) / 90, labels.astype(np.int64)


class Office:
    """The task. A third of the samples is there at first, and the rest arrives evenly."""

    learning_rate, reload_every_s = 0.02, 16

    def __init__(self, seed: int, folder: Path = DEBIAN_DATA) -> None:
        rng = np.random.default_rng(seed)
        self.x, self.y = images(folder, "train", 12_000)
        self.test_data = images(folder, "t10k", 2_000)
        self.new_class, *self.travelling_classes = rng.permutation(10)[:3].tolist()
        shares = rng.dirichlet(np.full(DEVICES, 0.3), 10)
        shares[self.travelling_classes] = np.eye(DEVICES)[-1]
        shares[self.new_class] = np.eye(DEVICES)[[0, 3]].mean(axis=0)
        self.owner = rng.multinomial(1, shares[self.y]).argmax(axis=1)
        begins_s = np.where(self.y == self.new_class, NEW_CLASS_S, 0)
        later = rng.uniform(-0.5, 1, len(self.y)).clip(0)
        self.arrives_s = begins_s + later * (DAYS * DAY_S - begins_s)

    def model(self) -> MLP:
        """Return a small perceptron."""
        return MLP(196, 32, 10)

    def train_data(self) -> Rows:
        """Return the samples that have arrived at any device."""
        return self.x[self._have_arrived()], self.y[self._have_arrived()]

    def owners(self) -> np.ndarray:
        """Return the device of each."""
        return self.owner[self._have_arrived()]

    def metrics(self, outputs: np.ndarray, targets: np.ndarray) -> dict[str, float]:
        """Return the recall of each class."""
        hits = outputs.argmax(axis=1) == targets
        return {f"recall_{one}": hits[targets == one].mean() for one in np.unique(targets)}

    def _have_arrived(self) -> np.ndarray:
        try:
            return self.arrives_s <= asyncio.get_running_loop().time()
        except RuntimeError:  # the simulation has not begun
            return self.arrives_s <= 0


def absences() -> dict[str, Any]:
    """Return the nights and the journey. The laptops wake half a second apart."""
    nights = []
    for day in range(DAYS):
        for place, name in enumerate(LAPTOPS):
            night = {"at": day * DAY_S + WORK_S + place / 2, "until": (day + 1) * DAY_S + place / 2}
            if not (name == TRAVELLER and LEAVES_S < night["at"] < RETURNS_S):
                nights += [{**night, "pause": name}, {**night, "partition": [name]}]
    journey = [{"at": LEAVES_S, "stop": TRAVELLER}, {"at": RETURNS_S, "start": TRAVELLER}]
    return {"faults": {"events": nights}, "churn": {"events": journey}}


def office(task: Office, **tables: Any) -> Scenario:
    """Return the scenario with these further tables, such as those of `absences`."""
    return Scenario(
        name="office",
        nodes=DEVICES,
        topology="random-1",
        task={"name": task, "partition": "owners"},
        duration={"seconds": DAYS * DAY_S + 8},
        compute={"step_s": 0.02},
        measure={"samples": DAYS * DAY_S // 2 + 4},
        **tables,
    )


if __name__ == "__main__":
    data = Path(sys.argv[1]) if len(sys.argv) > 1 else DEBIAN_DATA
    if not (data / "train-images-idx3-ubyte.gz").is_file():
        sys.exit(f"{data} has no Fashion-MNIST; name its folder, or install dataset-fashion-mnist")
    expect = {"mean_accuracy": ">= 0.78"}
    result = office(Office(1401, data), seed=1401, expect=expect, **absences()).run()
    sys.stdout.write(f"{result}\n")
    sys.exit(not result.passed)
