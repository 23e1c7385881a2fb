"""Training thousands of simulated nodes as one batch.

A node asks for the result of its steps when they are over in virtual time. They are trained
together with those of other nodes (`cycles.py`), or with other jobs that were announced by `begin`,
as a stack of models: numpy models here, torch modules in `stack.py`. Models that cannot be stacked
(with buffers, dropout, an optimizer of their own, or more than `LARGE` values) are trained by
learners of their own.

Which jobs share a batch depends on the order of calls, never on the clock, so the same seed gives
the same run. A batched learner sees the same samples as a single one with its seed, and takes the
same steps up to rounding.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import contextmanager
from dataclasses import replace
from itertools import groupby
from typing import Any, Protocol, cast

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.cycle.cues import Cues
from p2pfl.core.parameters import Layout, Vector, chunks, read_only
from p2pfl.errors import LearnerError, TaskError
from p2pfl.learning.data.batches import Batches
from p2pfl.learning.data.data import Data, count, subset
from p2pfl.learning.numpy_learner import MLP, sgd_steps
from p2pfl.learning.partition import has_classes
from p2pfl.learning.private.private import Mechanism
from p2pfl.learning.simulated.cycles import Cycle, RunningCycles, Timeline
from p2pfl.learning.simulated.jobs import STACK_MAX, STACK_MIN, Job, add_flows, step_ranges
from p2pfl.learning.task import Task, is_module, prepare
from p2pfl.learning.user_code import user_errors
from p2pfl.learning.validation import IGNORED, Arrays, checked_update
from p2pfl.ports import Evaluation, Learner, Teacher, Update

log = logging.getLogger(__name__)

LARGE = 1 << 20
"""Values from which models are not stacked: their own arithmetic is as fast, and takes less."""
BATCH_VALUES = 320_000
"""Weights of a batch together: with activations about 1 MiB, a usual second-level cache."""
TEST_ROWS = 1000
"""Test samples that models are measured on; of a larger set so many are drawn, once for all."""
TOLERANCE = 1e-4
"""By how much a stack may differ from a learner alone, relative to the largest change."""


class Stack(Protocol):
    """Many models of one kind, trained with plain SGD at once."""

    def train(self, jobs: Sequence[Job]) -> None:
        """Run the jobs, which are sorted by descending number of steps."""
        ...

    def scores(self, weights: NDArray[np.float32]) -> NDArray[np.float64]:
        """Test loss and accuracy of each row of a classifier's (n, d) weights: (n, 2)."""
        ...


class JobQueue:
    """Collects jobs into a batch, which starts when it is full or a result is needed.

    Args:
        train: does them, in a thread of its own.
        size: jobs of a batch, >= 1.
        initializer: is called first in that thread.

    Attributes:
        cycles: of the nodes that defer their steps.
    """

    def __init__(
        self,
        train: Callable[[Sequence[Job]], None],
        size: int,
        initializer: Callable[[], None] | None = None,
    ) -> None:
        self._train = train
        self._size = size
        self._waiting: list[Job] = []
        self._done: dict[Job, Future[None]] = {}
        self._thread = ThreadPoolExecutor(1, "training", initializer)
        self.cycles = RunningCycles(self)

    def put(self, job: Job) -> None:
        """Add a job to the next batch."""
        self._waiting.append(job)
        if len(self._waiting) == self._size:
            self._close_batch()

    def wait(self, job: Job) -> None:
        """Return when the job is done, or raise what training raised; once for each job."""
        if job not in self._done:
            self._close_batch()
        self._done.pop(job).result()

    def drop(self, job: Job) -> None:
        """Forget a job whose result nobody wants any more."""
        if self._done.pop(job, None) is None:
            self._waiting.remove(job)

    def finish_batches(self) -> None:
        """Wait for the batches that are closed."""
        wait(self._done.values())

    def close(self) -> None:
        """End the thread; what it has not begun is dropped."""
        self._thread.shutdown(wait=True, cancel_futures=True)

    def _close_batch(self) -> None:
        jobs, self._waiting = self._waiting, []
        jobs.sort(key=lambda job: -len(job.rows))
        self._done |= dict.fromkeys(jobs, self._thread.submit(self._train, jobs))


class BatchedLearner(Learner):
    """One node's learner, whose steps are taken in a batch with others; a `Learner`.

    Args:
        trainer: of the task.
        queue: takes its jobs.
        rows: (m,) its training samples, m >= 1.
        seed: of its batch order, >= 0.
    """

    def __init__(
        self, trainer: BatchedTrainer, queue: JobQueue, rows: NDArray[np.intp], seed: int
    ) -> None:
        self.layout, self.samples, self._trainer = trainer.layout, len(rows), trainer
        self._task, self._queue, self._rows = trainer.task, queue, rows
        self._batches = Batches(len(rows), self._task.batch_size, np.random.default_rng(seed))
        self._job: Job | None = None
        self._teacher: Teacher | None = None
        self._alone: Learner | None = None
        self._seed = seed
        self._cycle: Cycle | None = None
        self.class_rows, self.use_test = trainer.class_rows(rows), trainer.use_test
        if trainer.has_cues:
            self.cues = Cues(self.layout.size, lambda: 0.0)

    @property
    def can_defer(self) -> bool:
        """Whether the next cycle's steps can be batched; those with a teacher cannot."""
        return self._teacher is None

    @contextmanager
    def deferring(
        self, timeline: Timeline, weights: Vector, momentum: Vector | None
    ) -> Iterator[None]:
        """Within this context, `step` gives the update of the whole timeline, once that is over."""
        push = np.zeros_like(weights) if momentum is None else momentum.copy()
        rows = self._rows[self._batches.next(timeline.last)]
        self._cycle = Cycle(timeline, weights.copy(), push, rows)
        try:
            with self._queue.cycles.running(self._cycle):
                yield
        finally:
            self._cycle = None

    def keep_classes(self, teacher: Teacher | None) -> None:
        """Follow this teacher from the next step on, outside the batch."""
        self._teacher = teacher

    def initial(self) -> Vector:
        """The weights all nodes of the swarm start from: (d,) float32, new."""
        return self._trainer.initial()

    def evaluate(self, weights: Vector) -> Evaluation:
        """Evaluate (d,) weights on the test data."""
        return self._trainer.evaluate(weights)

    def begin(self, weights: Vector, steps: int, momentum: Vector | None) -> None:
        """Queue the job of the next `step`, which will have the same arguments; they are copied."""
        if self._teacher is not None:
            return
        if self._job is not None:
            self._queue.drop(self._job)  # of a process that was killed meanwhile
        push = np.zeros_like(weights) if momentum is None else momentum.copy()
        self._job = Job(weights.copy(), push, self._rows[self._batches.next(steps)])
        self._queue.put(self._job)

    def step(self, weights: Vector, steps: int, momentum: Vector | None) -> Update:
        """The delta of the steps that were begun, or of new ones if none were.

        Raises:
            LearnerError: loss or weights became non-finite; other learners do not notice.
            TaskError: the user's code raised.
        """
        if (cycle := self._cycle) is not None:
            with user_errors("training", self._task.path):
                self._queue.cycles.finish(cycle)
            return checked_update(cycle.weights - weights, np.array(cycle.losses), self._task.rate)
        if self._teacher is not None:
            self._alone = self._alone or self._trainer.alone(self._rows, self._seed)
            self._alone.keep_classes(self._teacher)
            return self._alone.step(weights, steps, momentum)
        if self._job is None:
            self.begin(weights, steps, momentum)
        job, self._job = self._job, None
        assert job is not None
        with user_errors("training", self._task.path):
            self._queue.wait(job)
        return checked_update(job.ended - job.weights, job.losses, self._task.rate)


class BatchedTrainer:
    """Creates the learners of all simulated nodes, which share one copy of the data.

    Args:
        task: what to learn.
        swarm: name of the swarm; its hash seeds the initial weights.
        nodes: how many learners there will be at once.
        initializer: is called first in the thread that trains the batches.

    Attributes:
        task: what is learnt.
        layout: names and shapes of the model's arrays.
        train: (x, y), all training samples; x may be changed until the first job begins.
        size: models that are trained at once; 1 if they are not stacked.
        has_cues: a device's learner has them for this task.

    Raises:
        TaskError: as `build_learner`.
    """

    def __init__(
        self, task: Task, *, swarm: str, nodes: int, initializer: Callable[[], None] | None = None
    ) -> None:
        parts = prepare(task, swarm, test_rows=TEST_ROWS)
        self._parts = replace(
            parts, train=_aligned_copy(parts.train), test=_aligned_copy(parts.test)
        )
        self.task, self.train, self.test = task, self._parts.train, self._parts.test
        self._single = self._parts.learner(self.train, 0, parts.model)
        self.layout: Layout = self._single.layout
        self._initial = read_only(self._single.initial())
        self.has_cues = self._single.cues is not None
        self.size = min(default_stack_size(self.layout.size), nodes)
        self._queue: JobQueue | None = None
        self._stack = self._build_stack()
        if self._stack is not None:
            self._queue = JobQueue(self._stack.train, self.size, initializer)
            if not self._matches_single(self._queue):
                self._queue.close()
                self._queue = self._stack = None
        if self._stack is None:
            self.size = 1

    def initial(self) -> Vector:
        """The weights all nodes of the swarm start from: (d,) float32, new."""
        return self._initial.copy()

    def learner(
        self,
        *,
        seed: int,
        rows: NDArray[np.intp],
        mechanism: Mechanism | None = None,
        needs_cues: bool = False,
    ) -> Learner:
        """One node's learner.

        Args:
            seed: of its batch order, >= 0.
            rows: (m,) its training samples.
            mechanism: of a private task.
            needs_cues: a torch module gets the learner of a device, even if it could be stacked.

        Raises:
            TaskError: there are no rows.
        """
        if len(rows) == 0:
            raise TaskError("rows is empty, a learner needs at least one sample")
        is_single = self.task.epochs or (
            needs_cues and self.has_cues and is_module(self._parts.model)
        )
        if self._queue is not None and self._fills_batch(len(rows)) and not is_single:
            return BatchedLearner(self, self._queue, rows, seed)
        return self.alone(rows, seed, mechanism)

    def alone(
        self, rows: NDArray[np.intp], seed: int, mechanism: Mechanism | None = None
    ) -> Learner:
        """Return the learner that a device with these rows would have."""
        return self._parts.learner(subset(self.train, rows), seed, mechanism=mechanism)

    def class_rows(self, rows: NDArray[np.intp]) -> NDArray[np.intp] | None:
        """Return that learner's `class_rows`."""
        if (of_all := self._single.class_rows) is None or not isinstance(self.train, tuple):
            return None
        return np.bincount(self.train[1][rows], minlength=of_all.size)

    def use_test(self, test: Data) -> None:
        """Have `evaluate` use these data from now on."""
        cast(Any, self._single).use_test(test)

    def evaluate(self, weights: Vector) -> Evaluation:
        """Evaluate (d,) weights on the test data."""
        return self._single.evaluate(weights)

    def evaluate_all(self, weights: NDArray[np.float32]) -> list[Evaluation]:
        """Evaluate each row of (n, d) weights on the test data; plain classifiers all at once.

        Raises:
            TaskError: the user's code raised.
        """
        task, test = self.task, self.test
        is_plain = isinstance(test, tuple) and has_classes(test[1])
        if self._stack is None or task.metrics or task.loss or not is_plain:
            return [self._single.evaluate(row) for row in weights]
        with user_errors("evaluation", task.path):
            scores = self._stack.scores(weights).tolist()
        return [Evaluation(loss, accuracy, count(test)) for loss, accuracy in scores]

    def finish_batches(self) -> None:
        """Wait until the thread that trains is idle."""
        if self._queue is not None:
            self._queue.finish_batches()

    def close(self) -> None:
        """End the thread that trains."""
        if self._queue is not None:
            self._queue.close()

    def _build_stack(self) -> Stack | None:
        """A `Stack` for this task, or None if its model cannot be batched."""
        task, model, train, test = self.task, self._parts.model, self.train, self._parts.test
        if task.is_private or any(
            (task.optimizer, task.learner, task.step, task.scheduler, task.clip_norm, task.shared)
        ):
            return None
        if not (isinstance(train, tuple) and isinstance(test, tuple)) or self.layout.size > LARGE:
            return None
        if not self._fills_batch(count(train)) or IGNORED in train[1] or IGNORED in test[1]:
            return None
        if not is_module(model):
            return NumpyStack(task, model, train, test) if isinstance(model, MLP) else None
        from p2pfl.learning.simulated.stack import TorchStack, can_be_stacked

        return TorchStack(task, model, train, test, self.size) if can_be_stacked(model) else None

    def _fills_batch(self, samples: int) -> bool:
        """Whether a shard can be batched: only the default loss masks a short batch's padding."""
        return self.task.loss is None or samples >= self.task.batch_size

    def _matches_single(self, queue: JobQueue) -> bool:
        """Whether the stack's steps equal a single learner's, on the first samples."""
        rows = np.arange(min(count(self.train), self.task.batch_size))
        job = self.initial(), 2, np.full_like(self._initial, 0.01)
        alone = self._parts.learner(subset(self.train, rows), 0)
        try:
            found = BatchedLearner(self, queue, rows, 0).step(*job).delta
            expected = alone.step(*job).delta
            bound = TOLERANCE * float(np.abs(expected).max()) + 1e-7
            if bool((np.abs(found - expected) <= bound).all()):
                return True
            reason = "their steps would not be those of a model alone"
        except LearnerError:
            return True  # not finite from the start: nothing to compare with, and nothing to lose
        except TaskError as error:
            reason = str(error)
        log.warning("%s: nodes are trained one by one, not as a batch: %s", self.task.name, reason)
        return False


class NumpyStack:
    """A `Stack` for the built-in numpy `MLP`, whose methods accept a leading model axis."""

    def __init__(self, task: Task, model: MLP, train: Arrays, test: Arrays) -> None:
        self._model, self._task = model, task
        self._train, self._test = ((x.astype(np.float32, copy=False), y) for x, y in (train, test))

    def train(self, jobs: Sequence[Job]) -> None:
        """Run the jobs (most steps first), grouped by minibatch size."""
        for _, alike in groupby(sorted(jobs, key=_batch), key=_batch):
            self._train_alike(list(alike))

    def scores(self, weights: NDArray[np.float32]) -> NDArray[np.float64]:
        """Test loss and accuracy of each row of (n, d) weights: (n, 2)."""
        (x, y), found = self._test, np.empty((len(weights), 2))
        with np.errstate(all="ignore"):
            for at in chunks(len(weights), STACK_MIN):
                outputs = self._model.outputs(self._model.layout.views(weights[at]), x)
                found[at, 1] = (outputs.argmax(axis=-1) == y).mean(axis=-1)
                by_class = outputs.swapaxes(1, 2).copy()  # numpy reduces a short last axis slowly
                by_class -= by_class.max(axis=1, keepdims=True)
                right = by_class[:, y, np.arange(len(y))]
                found[at, 0] = (np.log(np.exp(by_class).sum(axis=1)) - right).mean(axis=-1)
        return found

    def _train_alike(self, jobs: list[Job]) -> None:
        weights = np.stack([job.weights for job in jobs])
        momentum = np.stack([job.momentum for job in jobs])
        losses = np.empty((len(jobs[0].rows), len(jobs)), np.float32)
        rows = np.zeros((*losses.shape, _batch(jobs[0])), np.int64)
        for at, job in enumerate(jobs):
            rows[: len(job.rows), at] = job.rows
        for begin, end, n in step_ranges(jobs):
            add_flows(jobs, weights, begin)
            losses[begin:end, :n] = sgd_steps(
                self._model, self._task, self._train, rows[begin:end, :n], weights[:n], momentum[:n]
            )
        for job, ended, lost in zip(jobs, weights, losses.T, strict=True):
            job.ended, job.losses = ended, lost[: len(job.rows)]


def default_stack_size(size: int) -> int:
    """How many models of `size` weights are trained at once: a power of two."""
    models = max(1, BATCH_VALUES // size)
    return min(STACK_MAX, max(STACK_MIN, 1 << (models.bit_length() - 1)))


def _batch(job: Job) -> int:
    return int(job.rows.shape[1])


def _aligned_copy(data: Data) -> Data:
    """Copies that can be written to, and begin at a multiple of 64 bytes.

    Matrix products may round otherwise where memory begins elsewhere, which is up to chance.
    """
    if not isinstance(data, tuple):
        return data.in_process()
    copies = []
    for array in data:
        memory = np.empty(array.nbytes + 64, np.uint8)
        start = -memory.ctypes.data % 64
        copy = memory[start : start + array.nbytes].view(array.dtype).reshape(array.shape)
        np.copyto(copy, array)
        copies.append(copy)
    return copies[0], copies[1]
