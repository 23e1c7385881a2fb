"""One record more or less, through loading, reloading, restarting and stepping.

Two devices live the same life on data that differ in one record. The second is given the noisy
counts of the first, as a neighbour who sees everything is; their un-noised sums are compared.
"""

import numpy as np
import pytest
import torch

from p2pfl.config import PrivacyConfig
from p2pfl.core.privacy.privacy import sigma_for
from p2pfl.learning.numpy_learner import MLP
from p2pfl.learning.private.private import Mechanism
from p2pfl.learning.task import Task, build_learner
from p2pfl.storage.budget_file import BudgetFile

MODELS = {"numpy": lambda: MLP(3, 2), "torch": lambda: torch.nn.Linear(3, 2)}
VALID = [([1, 0, 1], 0), ([1e6, 0, -1e6], 1)]
INVALID = [([np.nan, 0, 1], 0), ([1, "n/a", 1], 0), ([1, 0, 1], 9), ([1, 0, 1], np.nan)]


class Watched(Mechanism):
    def __init__(self, file, device):
        super().__init__(file.budget, np.random.default_rng(0).bytes, file.recognise)
        self.device = device

    def _noisy_count(self, records, sigma):
        self.device.releases.append((np.array([records]), sigma))
        if self.device.told is None:
            self.device.counts.append(records + sigma * self.device.noise.standard_normal())
            return self.device.counts[-1]
        return next(self.device.told)

    def noised(self, total, clip, sigma):
        self.device.releases.append((total.copy(), sigma))
        return total


class Device:
    def __init__(self, folder, model, seed, told=None):
        self.folder, self.model, self.told = folder, model, told
        self.noise = np.random.default_rng(seed)
        self.releases, self.counts = [], []
        self.file = None

    def train_data(self):
        x, y = ([record[part] for record in self.records] for part in (1, 2))
        if all(cell != "n/a" for row in x for cell in row):  # last bits depend on the position
            x = np.array(x, np.float32)
            x[::3] = np.nextafter(x[::3], np.float32(9))
        return x, y

    def start(self, has_ids, steps):
        self.stop()
        config = PrivacyConfig(epsilon=3, steps=steps, directory=str(self.folder))
        self.file = BudgetFile(config, "ward", "s")
        task = Task(
            name="t",
            model=self.model,
            train_data=self.train_data,
            test_data=lambda: (np.eye(3), [0, 1, 0]),
            record_ids=(lambda: [record[0] for record in self.records]) if has_ids else None,
            reload_every_s=1,
        )
        self.learner = build_learner(task, Watched(self.file, self), swarm="s", seed=0)

    def stop(self):
        if self.file is not None:
            self.file.close()

    def live(self, life, target):
        try:
            for records, target_at, restart, steps in life:
                self.records = list(records)
                if target is not None and target_at is not None:
                    self.records.insert(target_at, ("target", *target))
                if restart:
                    self.start(*restart)
                else:
                    self.learner.reload()
                for _ in range(min(steps, self.file.budget.steps_left)):
                    self.learner.step(np.linspace(-1, 1, 8, dtype=np.float32), 1, None)
        finally:
            self.stop()


def a_life(rng, has_ids, is_valid):
    """Events: the other records, the target's place, a restart or else a reload, and steps."""
    life, records = [], []
    for event in range(6):
        is_restart = event == 0 or rng.random() < 0.4
        records = records[rng.integers(len(records) // 2 + 1) :]
        for number in range(rng.choice([1, 5, 30, 60]) if event else 40):
            x = [1, 0, 1] if event and rng.random() < 0.5 else rng.integers(0, 2, 3).tolist()
            records.append((f"{event}-{number}", x, int(rng.random() < 0.2)))
        is_there = rng.random() < 0.7 and (is_valid or not is_restart)  # a start refuses a bad one
        target_at = rng.integers(len(records) + 1) if is_there else None
        restart = (has_ids and rng.random() < 0.9, int(rng.choice([3, 5]))) if is_restart else None
        life.append((list(records), target_at, restart, rng.integers(1, 4)))
    return life


def check(life, target, folder, model="numpy", seed=0):
    """Each release moves by one clip at most, and all of them together by the record's budget."""
    with_it = Device(folder / "with", MODELS[model], seed)
    with_it.live(life, target)
    without = Device(folder / "without", MODELS[model], seed, iter(with_it.counts))
    without.live(life, None)

    assert len(with_it.releases) > 3
    mu_squared = 0
    for (one, sigma), (other, same_sigma) in zip(with_it.releases, without.releases, strict=True):
        assert sigma == same_sigma
        moved = np.linalg.norm(one - other)
        assert moved <= 1
        mu_squared += (moved / sigma) ** 2
    assert mu_squared <= sigma_for(3, 1e-5, 1) ** -2


@pytest.fixture(autouse=True)
def quick_disk(monkeypatch):
    monkeypatch.setattr("os.fsync", lambda _: None)


@pytest.mark.ci_cases(
    "numpy-3-True", "numpy-4-False", "numpy-5-True", "numpy-8-False", "torch-4-True"
)
@pytest.mark.slow
@pytest.mark.each_choice
@pytest.mark.parametrize("has_ids", [False, True])
@pytest.mark.parametrize(
    ("model", "seed"), [*(("numpy", seed) for seed in range(12)), ("torch", 0), ("torch", 4)]
)
def test_one_record_stays_within_its_bounds_in_any_life(model, seed, has_ids, tmp_path):
    target = (VALID + INVALID)[seed % 6]
    life = a_life(np.random.default_rng(seed), has_ids, target in VALID)
    check(life, target, tmp_path, model, seed)


def twins(number):
    return [(at, [1, 0, 1], 0) for at in range(number)]


@pytest.mark.parametrize("others", range(1, 8))
def test_one_record_never_decides_whether_the_others_of_its_arrival_begin(others, tmp_path):
    life = [(twins(40), None, (True, 3), 3), (twins(40 + others), 40, None, 3)]
    check(life, VALID[0], tmp_path)


@pytest.mark.parametrize("had_ids", [False, True])
def test_gaining_or_losing_ids_gives_no_second_budget(had_ids, tmp_path):
    life = [(twins(40), 0, (had_ids, 3), 3), (twins(40), 0, (not had_ids, 3), 3)]
    check(life, ([1, 0, 1], 0), tmp_path)
