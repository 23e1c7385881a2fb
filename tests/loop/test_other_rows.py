"""A run goes on only with the rows and the optimizer that it had, at the node and at its peers."""

import asyncio
from contextlib import suppress
from functools import partial

import numpy as np
import pytest
import torch
from torch.utils.data import (
    ConcatDataset,
    DataLoader,
    Dataset,
    Subset,
    SubsetRandomSampler,
    TensorDataset,
)

from p2pfl.errors import PartialResultError, RunError, StateError
from p2pfl.loop.background.rows import LoaderRows
from tests.loop.programs import join
from tests.loop.test_experiments import in_turn

ROWS = 12
X = torch.eye(ROWS)


class Files(Dataset):
    def __init__(self, rows):
        self.paths, self.cache = [f"{row}.png" for row in rows], {}

    def __len__(self):
        return len(self.paths)

    def __getitem__(self, at):
        raise AssertionError("a sample was read")


class Wrapped(Files):
    def __init__(self, inner):
        self.inner = inner

    def __len__(self):
        return len(self.inner)


LOADERS = {
    "tensors": lambda rows: DataLoader(TensorDataset(X[rows], X[rows, 0]), 4, shuffle=True),
    "list": lambda rows: DataLoader([(X[row], 1) for row in rows], 4),
    "subset": lambda rows: DataLoader(Subset(TensorDataset(X), rows), 4),
    "sampler": lambda rows: DataLoader(TensorDataset(X), 4, sampler=SubsetRandomSampler(rows)),
    "files": lambda rows: DataLoader(Files(rows), 4),
    "wrapped": lambda rows: DataLoader(Wrapped(Subset(Files(range(ROWS)), rows)), 4),
    "joined": lambda rows: DataLoader(ConcatDataset([Files(rows[:2]), Files(rows[2:])]), 4),
    "array": lambda rows: X[rows].numpy(),
    "batches": lambda rows: [{"x": X[row : row + 1].bfloat16()} for row in rows],
}


@pytest.mark.parametrize("kind", LOADERS)
def test_a_loader_includes_earlier_rows_if_it_has_only_shuffled_or_grown(kind):
    def includes(rows):
        return LoaderRows(LOADERS[kind](rows)).include(earlier)

    earlier = LoaderRows(LOADERS[kind]([0, 1, 2, 3, 4])).rows
    assert includes([4, 2, 3, 1, 0])
    assert includes([5, 0, 1, 2, 3, 4])
    assert not any(map(includes, ([0, 1, 2, 3, 5], [0, 1, 2, 3], [0, 1, 2, 3, 5, 6])))


def test_nothing_is_known_of_the_rows_of_a_stream():
    assert [LoaderRows(one).rows for one in (range(5), iter([1]), None)] == [None] * 3


def new_model():
    model = torch.nn.Linear(ROWS, 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    return model


def run(rows, *, model=None, rate=0.01, fails=False, epochs=6, wait_for=1, **options):
    """Return the rows that the result has trained on."""
    model = model or new_model()
    optimizer = torch.optim.SGD(model.parameters(), rate)
    loader = DataLoader(TensorDataset(X[list(rows)]), 2)
    with suppress(KeyError), join(model, optimizer, **options) as swarm:
        for epoch in swarm.epochs(epochs, loader, wait_for=wait_for):
            if fails and epoch == 3:
                raise KeyError
            for (x,) in epoch:
                optimizer.zero_grad()
                model(x).sum().backward()
                optimizer.step()
                swarm.step()
    return set(np.flatnonzero(model.weight.detach().abs() > 1e-4).tolist())


def refused(text, *arguments, **options):
    with pytest.raises(StateError, match=text):
        run(*arguments, **options)


@pytest.mark.parametrize(("resume", "expected"), [(False, {2, 3}), (True, {0, 1, 2, 3})])
def test_another_fold_or_rate_must_say_whether_it_resumes(loops, resume, expected):
    *_, result = in_turn(
        loops,
        partial(run, [0, 1], fails=True),
        partial(refused, r"had lr 0\.01, which is now 0\.1; give", [0, 1], rate=0.1),
        partial(refused, "its 2 rows are not all among these 2", [2, 3]),
        partial(refused, "its 2 rows are not all among these 2", [2, 3]),
        partial(run, [2, 3], resume=resume),
    )
    assert result == expected


def test_a_run_whose_rows_have_grown_resumes(loops, caplog):
    programs = partial(run, [0, 1], fails=True), partial(run, [2, 1, 0])
    assert in_turn(loops, *programs)[1] == {0, 1, 2}
    assert "run 1 goes on" in caplog.text


def test_after_a_caught_exception_only_the_same_rows_resume(loops):
    def program():
        run([0, 1], fails=True)
        model = new_model()
        refused("not all among these", [2, 3], model=model)
        refused("has put its checkpoint into this model", [2, 3], model=model, resume=False)
        return run([0, 1])

    assert loops.together(a=program) == [{0, 1}]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rows", "resume", "expected"),
    [([0, 1], None, {0, 1, 4, 5}), ([2, 3], None, None), ([2, 3], True, {0, 1, 2, 3, 4, 5})],
)
def test_a_device_without_its_state_takes_a_peers_model_only_with_the_same_rows(
    loops, rows, resume, expected
):
    common = {"epochs": 300, "wait_for": 2, "wait_minutes": 0.3}

    def again():
        with suppress(PartialResultError):
            return run(rows, name="a", resume=resume, model=model, **common)
        return set(np.flatnonzero(model.weight.detach()).tolist())

    def other():
        with suppress(PartialResultError):
            run([4, 5], name="b", **common)

    async def replaced():
        await loops.run("a", partial(run, [0, 1], name="a", fails=True, **common))
        loops.world.wipe(loops.host("a"))
        if expected:
            assert await loops.run("a", again) == expected
            return
        common["wait_minutes"] = 0.1
        with pytest.raises(RunError, match="a has other rows in one model than in the other"):
            await loops.run("a", again)
        assert not model.weight.any()

    async def both():
        await asyncio.gather(replaced(), loops.run("b", other))

    model = new_model()
    loops.host("a"), loops.host("b", 0.1)
    loops.play(both)


def test_folds_with_their_own_state_directories_are_told_apart(loops):
    def fold(number, steps, **options):
        weights = np.zeros(2, np.float32)
        with join(weights, **options) as swarm:
            for _ in range(steps):
                weights = swarm.mix(weights + np.eye(2, dtype=np.float32)[number])
        return weights

    def folds():
        fold(0, 50, state_dir="first")
        loops.world.wipe(loops.host("a"))
        return fold(1, 100, state_dir="second")

    result, _ = loops.together(a=folds, b=partial(fold, 0, 250, name="b"))
    assert result[0] == 0
