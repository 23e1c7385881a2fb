"""Calls a task's data functions again while it trains. Data that cannot be used change nothing.

Test data and new rows in memory are tried at once. What fails only in training, such as a sample of
a `Dataset`, costs one cycle, and earlier data return. A stream just goes on with its next batch.
"""

from __future__ import annotations

import logging
import math
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from copy import copy
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import numpy as np

from p2pfl.core.parameters import Vector
from p2pfl.errors import DeviceError, LearnerError, OutOfMemoryError, TaskError
from p2pfl.learning.data.data import (
    Data,
    as_empty,
    count,
    digest_of,
    fingerprints,
    hashes_of,
    is_empty,
    subset,
)
from p2pfl.learning.partition import OWNERS, Shard
from p2pfl.learning.task.loading import call_data, checked, own_part
from p2pfl.learning.task.training_sample import sample_training
from p2pfl.learning.user_code import user_errors
from p2pfl.learning.validation import Arrays, checked_data
from p2pfl.ports import Evaluation, Learner, Reloaded, Update, Wrapper

if TYPE_CHECKING:
    from p2pfl.core.privacy.budget import Hashes
    from p2pfl.learning.loaded_task import LoadedTask
    from p2pfl.learning.private.private import Mechanism

log = logging.getLogger(__name__)


class Reloading(Wrapper):
    """A learner that follows its task's data; `train` is its `shard` of those at the start.

    Attributes:
        generators: as in `call_data`.
        test: the test data in use.
        test_mark: changes when they are known to.
    """

    def __init__(self, inner: Learner, parts: LoadedTask, shard: Shard | None, train: Data) -> None:
        super().__init__(inner)
        self.reload_every_s = parts.task.reload_every_s or math.inf
        self.samples = count(train)
        self.awaits_data = is_empty(train)
        self.data_digest = inner.data_digest
        must_repeat = parts.repeats_draws or (shard and shard.partition.rule == OWNERS)
        self.generators = None if must_repeat else copy(parts.generators)
        self._test_generators = parts.test_generators
        self._task = parts.task
        self._schema = parts.schema
        self._shard = shard
        self._known = fingerprints(train)
        self.test_mark = count(parts.test), digest_of(parts.test)
        self.test = parts.test
        self._train = train
        self._earlier: list[Data] = []  # the first training data, and the previous ones
        self._may_have_changed = False
        self.step = self._step  # as a method it would cost the inner learner its cues
        # the learners without torch check all rows when they get them
        self._try_rows = getattr(inner, "try_rows", lambda *_: None)
        if inner.present_data is not None:
            self.present_data = lambda: (replace(parts, test=self.test), self._train, shard)

    @property
    def evaluation_steps(self) -> float | None:
        """See `Learner`; a user's learner need not know what to do without test data."""
        return getattr(self._inner, "evaluation_steps", 0.0) if not is_empty(self.test) else None

    def sample_training(self) -> Callable[[Vector], Evaluation] | None:
        """See `Learner`."""
        return sample_training(self._inner, self._train, lambda: self.test)

    def reload(self) -> str:
        """Use what the data functions give now; describe the change of the training data."""
        before, known, mark = self._train, self._known, (self.data_digest, self.awaits_data)
        self._note_train(self._use_anew())
        new = (Counter(self._known.tolist()) - Counter(known.tolist())).total()
        dropped = len(known) + new - len(self._known)
        is_edited = mark != (self.data_digest, self.awaits_data)
        if is_edited or not self.data_digest:
            self._earlier[1:] = [before]
        has_new_rows = bool(new or not dropped)
        try:
            self.reloaded = Reloaded(has_new_rows, self.reload_test())
        except TaskError as error:
            self.reloaded = Reloaded(has_new_rows, fault=str(error))
        if new or dropped:
            return f"{self.samples:,} training samples: {new:,} new, {dropped:,} forgotten"
        return "the training data have changed" if is_edited else ""

    def reload_test(self) -> bool:
        """Evaluate on what `test_data()` gives now; return whether that is known to differ.

        Raises:
            TaskError: it cannot be used.
        """
        task = self._task
        given, _ = call_data(task, "test_data", copy(self._test_generators))
        test = checked(task, "test_data", given, self._schema)[0]
        if is_empty(test):
            self._refuse_loss("test_data", had_samples=not is_empty(self.test))
            return False
        mark = count(test), digest_of(test)
        is_other = mark != self.test_mark
        if not is_other and mark[1]:
            return False
        if not hasattr(self._inner, "use_test"):
            raise TaskError(
                f"{task.name}: learner() needs a method use_test(test) for new test data"
            )
        with user_errors("test_data()", task.path):
            self._try_rows(test, "test_data()")
            self._inner.use_test(test)
        self.test_mark, self.test = mark, test
        return is_other

    def _note_train(self, train: Data) -> None:
        self._train, self._known, self.data_digest = train, fingerprints(train), digest_of(train)
        self.samples, self.awaits_data = count(train), is_empty(train)

    def _step(self, *arguments: Any) -> Update:
        """See `Learner.step`; a failure that new data may have caused only drops the update."""
        try:
            return self._inner.step(*arguments)  # type: ignore[no-any-return]
        except TaskError as error:
            is_stream = not self.samples
            # weights on a device mean that the node has memory there, which it gives up first
            may_need_less = self._earlier and isinstance(arguments[0], np.ndarray)
            is_fatal = isinstance(error, DeviceError) or (
                isinstance(error, OutOfMemoryError) and not may_need_less
            )
            # a private step leaves out each record that fails, so none has caused this
            if is_fatal or self.budget or not (self._may_have_changed or is_stream):
                raise
            if self._earlier and not is_stream:
                self._note_train(self._earlier.pop())
                if not self.awaits_data:
                    with suppress(TaskError), user_errors("train_data()"):  # as if changed in place
                        self._inner.use(self._train)
            self._inner.restore(self._inner.state_without_moments())
            self.reloaded = Reloaded(has_new_rows=False, fault=str(error))
            raise LearnerError("a step has failed on new data") from error

    def _use_anew(self) -> Data:
        task = self._task
        given, _ = call_data(task, "train_data", self.generators)
        train = own_part(task, checked(task, "train_data", given, self._schema)[0], self._shard)
        if is_empty(train):
            self._refuse_loss("train_data", had_samples=not self.awaits_data)
        else:
            with user_errors("train_data()", task.path):
                # also if they are refused, since the program may have changed the earlier in place
                self._may_have_changed |= digest_of(train) != (self.data_digest or None)
                if (is_new := ~np.isin(hashes_of(train), hashes_of(self._train))).any():
                    self._try_rows(train, "train_data()", is_new)
                self._inner.use(train)
        return train

    def _refuse_loss(self, name: str, *, had_samples: bool) -> None:
        if had_samples:
            raise TaskError(f"{self._task.name}: {name}() gives no samples any more")


class PrivateReloading(Reloading):
    """Leaves bad records out; refusing the reload would let one decide about all the others."""

    def __init__(
        self, inner: Learner, parts: LoadedTask, train: Data, mechanism: Mechanism
    ) -> None:
        super().__init__(inner, parts, None, train)
        self._mechanism = mechanism
        self._like = _first_record(train)
        self._left_out = 0

    def _use_anew(self) -> Data:
        from p2pfl.learning.private import private_data

        task = self._task
        with user_errors("train_data()", task.path):
            given, ids = call_data(task, "train_data", self.generators)
            if (empty := as_empty(given)) is not None:
                self._refuse_loss("train_data", had_samples=not self.awaits_data)
                return empty
            valid = None
            if isinstance(self._like, tuple):
                valid = private_data.valid_records(given, self._schema, self._like)
            if valid is None:
                train = checked(task, "train_data", given, self._schema)[0]
                if self.awaits_data and ids is not None:
                    train, ids = private_data.with_labels(train, ids)
                self._use(train, ids)
                self._like = self._like or _first_record(train)
                return train
            records = len(given[0])
            private_data.check_id_count(ids, records)
            train = self._use_known_classes(valid[0], None if ids is None else ids[valid[1]])
        if (left_out := records - count(train)) not in (0, self._left_out):
            log.warning("%d records are left out: not numbers, or of no known class", left_out)
        self._left_out = left_out
        return train

    def _use_known_classes(self, train: Arrays, ids: Hashes | None) -> Data:
        """Use the records; only the learner knows its classes, so try without the highest ones."""
        x, y = checked_data(*train, f"{self._task.name}: train_data()")
        highest = y.reshape(len(y), -1).max(axis=1)
        while True:
            try:
                self._use((x, y), ids)
            except TaskError:
                rows = highest < highest.max()
                if y.dtype.kind != "i" or not rows.any():
                    raise
                x, y, highest = x[rows], y[rows], highest[rows]
                ids = None if ids is None else ids[rows]
            else:
                return x, y

    def _use(self, train: Data, ids: Hashes | None) -> None:
        self._mechanism.ids = ids
        self._inner.use(train)


def _first_record(train: Data) -> Data | None:
    return subset(train, np.arange(1)) if isinstance(train, tuple) and count(train) else None
