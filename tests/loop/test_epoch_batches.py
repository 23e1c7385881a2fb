"""What an epoch gives, and which of its batches count."""

import io
from contextlib import suppress
from functools import partial
from itertools import islice

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

from p2pfl.errors import PartialResultError, RunError
from tests.loop.epochs import Script
from tests.loop.programs import forget_earlier_joins, join

pytestmark = pytest.mark.slow


class Trainer:
    def __init__(self):
        torch.manual_seed(0)
        self.model = nn.Sequential(nn.Linear(1, 2), nn.Linear(2, 1))
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.01, 0.9)
        self.seen = []

    def join(self):
        self.swarm = join(self.model, self.optimizer)
        return self.swarm

    def backward(self):
        self.optimizer.zero_grad()
        self.model(torch.ones(1)).square().backward()

    def train(self, batch):
        self.backward()
        self.optimizer.step()
        self.swarm.step()
        self.seen.append(int(batch))


def member(skips=lambda trainer, epoch, batch: False, loader=range(20), after=lambda: None):
    trainer = Trainer()
    with suppress(PartialResultError), trainer.join() as swarm:
        for epoch in swarm.epochs(4, loader, wait_for=2):
            before = len(trainer.seen)
            for batch in epoch:
                if not skips(trainer, epoch, batch):
                    trainer.train(batch)
            assert len(epoch) >= len(trainer.seen) - before
            after()
    return trainer.seen


@pytest.mark.extended
@pytest.mark.parametrize(
    "skips",
    [
        lambda _, __, batch: batch % 4,
        lambda trainer, _, batch: batch % 4 and not trainer.backward(),
    ],
    ids=["at once", "after backward"],
)
def test_skipped_batches_do_not_use_up_the_run(loops, caplog, skips):
    loops.host("a", 0.1), loops.host("b", 0.1)
    sound, skipping = loops.together(a=member, b=partial(member, skips))
    assert len(sound) + len(skipping) == pytest.approx(160, abs=10)
    assert caplog.text.count("worth of batches, or drawn them ahead of one backward()") == 1


def test_a_member_that_skips_everything_leaves_the_run_to_the_others(loops):
    def skipping():
        with pytest.raises(RunError, match="batches were skipped without a step"):
            member(lambda _, epoch, __: epoch > 0)

    loops.host("a", 0.1), loops.host("b", 0.1)
    assert len(loops.together(a=member, b=skipping)[0]) > 130


def test_members_that_step_after_each_epoch_end_together(loops):
    def program():
        weights = np.zeros(1)
        with join(weights) as swarm:
            for epoch in swarm.epochs(3, range(10), wait_for=2):
                steps = len(list(epoch))
                weights = swarm.mix(weights + steps, steps)
        return swarm.status()["progress"]["share"], swarm.result().item()

    ours, theirs = loops.together(a=program, b=program)
    assert ours == theirs
    assert ours[0] == 1


def test_members_that_collect_an_epoch_before_they_train_complete_the_run(loops):
    def program():
        trainer = Trainer()
        with trainer.join() as swarm:
            for epoch in swarm.epochs(8, range(20), wait_for=2):
                for batch in sorted(epoch):
                    trainer.train(batch)
        return swarm.status()["progress"]["share"]

    assert loops.together(a=program, b=program) == [1, 1]


def test_an_epoch_that_is_trained_on_in_pieces_ends(loops, caplog):
    def program():
        trainer = Trainer()
        with trainer.join() as swarm:
            for epoch in swarm.epochs(2, range(10)):
                while (piece := list(islice(epoch, 4))) and len(trainer.seen) < 20:
                    trainer.train(piece[0])
        return trainer.seen

    assert loops.together(a=program) == [[0, 0, 4, 8, 0, 4, 8]]
    assert "call iter(epoch) only once" in caplog.text


class OnePassAtATime:
    """As a `DataLoader` with persistent workers."""

    def __len__(self):
        return 20

    def __iter__(self):
        self.left = iter(range(20))
        return iter(lambda: next(self.left, None), None)


def test_scoring_on_a_loader_with_one_iterator_loses_no_batch(loops):
    def scoring():
        loader = OnePassAtATime()
        return member(loader=loader, after=lambda: list(loader))

    loops.host("a", 0.1), loops.host("b", 0.3)
    fast, slow = loops.together(a=scoring, b=scoring)
    assert len(fast) + len(slow) >= 160
    assert slow == [step % 20 for step in range(len(slow))]


def test_an_epoch_can_be_looked_at_scored_and_shown_as_a_loader(loops):
    tqdm = pytest.importorskip("tqdm", reason="tqdm is not installed").tqdm
    trainer, bar, scored = Trainer(), io.StringIO(), []

    def program():
        with trainer.join() as swarm:
            for epoch in swarm.epochs(2, range(5)):
                scored.extend([next(iter(epoch)), *epoch])
                for batch in tqdm(epoch, file=bar):
                    trainer.train(batch)
                scored.extend(epoch)
            with pytest.raises(AttributeError, match="ask your loader"):
                _ = epoch.dataset
        return swarm.status()["progress"]["share"]

    assert loops.together(a=program) == [1]
    assert trainer.seen == 2 * [*range(5)]
    assert scored == 2 * [0, *range(5), *range(5)]
    assert bar.getvalue().count("| 5/5") >= 2


@pytest.mark.parametrize("has_generator", [False, True])
def test_a_restart_goes_on_with_the_rows_and_the_layers_that_were_due(loops, caplog, has_generator):
    def train(fails_at=None):
        forget_earlier_joins()
        trainer = Trainer()
        generator = torch.Generator().manual_seed(1) if has_generator else None
        loader = DataLoader(range(12), shuffle=True, generator=generator)
        with suppress(OSError), trainer.join() as swarm:
            trainer.model[0].requires_grad_(False)
            for epoch in swarm.epochs(3, loader):
                if epoch == 1:
                    trainer.model[0].requires_grad_(True)
                for batch in epoch:
                    if len(trainer.seen) == fails_at:
                        raise OSError
                    trainer.train(batch)
        return trainer.seen, trainer.model[0].weight.requires_grad

    (((before, _), (after, is_trained)),) = loops.together(a=lambda: (train(29), train()))
    assert sorted(before[24:] + after) == [*range(12)]
    assert is_trained
    assert "skips epochs 0 to 1; if it changes its training at one epoch" in caplog.text


@pytest.mark.parametrize("fails", [False, True])
def test_without_a_with_block_a_break_ends_the_run_and_a_caught_exception_does_not(loops, fails):
    def leaving():
        weights = np.zeros(5, np.float32)
        swarm = join(weights, name="b")
        with suppress(OSError):
            for epoch in swarm.epochs(5, range(20), wait_for=2):
                for _ in epoch:
                    weights = swarm.mix(weights + 1)
                if fails:
                    raise OSError
                break

    staying, _ = loops.together(a=Script("a", wait_for=2), b=leaving)
    assert staying.end["is_partial"] == fails
    assert (len(staying.seen) > 100) == fails


class Estimated:
    """A stream whose length is a guess."""

    def __init__(self, batches):
        self.batches = batches

    def __len__(self):
        return 6

    def __iter__(self):
        return iter(range(self.batches))


@pytest.mark.parametrize("batches", [4, 6, 9])
def test_alone_skipped_batches_and_a_wrong_length_change_no_epoch(loops, batches):
    def program():
        trainer = Trainer()
        with trainer.join() as swarm:
            for epoch in swarm.epochs(3, Estimated(batches)):
                for batch in epoch:
                    if batch % 2 == 0 and epoch != 1:
                        trainer.train(batch)
        return trainer.seen, swarm.status()["progress"]["share"]

    assert loops.together(a=program) == [(2 * [*range(0, batches, 2)], 1)]
