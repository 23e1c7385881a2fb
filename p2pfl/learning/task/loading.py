"""Calls a task's data functions: at the start, and again while it trains."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from copy import copy
from inspect import isfunction
from typing import TYPE_CHECKING, Any

import numpy as np

from p2pfl.errors import TaskError
from p2pfl.learning.data.data import (
    Data,
    Schema,
    as_data,
    count,
    digest_of,
    fingerprints,
    shard_of,
    subset,
)
from p2pfl.learning.partition import OWNERS, Labels, Partition, Shard
from p2pfl.learning.seeding import Generators
from p2pfl.learning.task_type import Task
from p2pfl.learning.user_code import user_errors
from p2pfl.learning.validation import Arrays, checked_data
from p2pfl.ports import Learner, Wrapper

if TYPE_CHECKING:
    from p2pfl.core.privacy.budget import Hashes
    from p2pfl.learning.private.private import Mechanism

log = logging.getLogger(__name__)


@contextmanager
def calling(task: Task, where: str) -> Iterator[None]:
    """Run a function of a task, which may raise, or import the files beside it."""
    with user_errors(where, task.path), ExitStack() as stack:
        if task.path is not None:
            from p2pfl.learning.task.modules import late_imports

            stack.enter_context(late_imports())
        yield


def read_data(task: Task, name: str, schema: Schema | None = None) -> tuple[Data, Schema]:
    """Call `train_data` or `test_data`, and validate the result against an earlier `schema`.

    Raises:
        TaskError: the function raised, or what it gives cannot be used.
    """
    return checked(task, name, call_data(task, name)[0], schema)


def call_data(
    task: Task, name: str, generators: Generators | None = None, *, is_start: bool = False
) -> tuple[Any, Hashes | None]:
    """What a data function gives, and the ids of a private task's training records.

    It draws from `generators`, or else the same numbers at every call.
    """
    with (generators or copy(task.generators)).loading(), calling(task, f"{name}()"):
        given = getattr(task, name)()
        if not task.is_private:
            return given, None
        from p2pfl.learning.private import private_data

        ids = private_data.record_ids(task, given) if name == "train_data" else None
        return private_data.with_listed_columns(task, given, is_start=is_start), ids


def checked(task: Task, name: str, given: Any, schema: Schema | None = None) -> tuple[Data, Schema]:
    """Validate what a data function gave, as `read_data` does."""
    function = getattr(task, name)
    where = f"{task.name}: {name}()"
    with user_errors(f"{name}()", task.path):
        found = Schema.of(given, setting_value(task.classes))
        if schema is not None:
            schema.check(found, given, where)
        data = as_data(given, function, schema or found, where)
    if task.scaling_in_use is not None:
        data = task.scaling_in_use.apply(data, where)
    return data, schema or found


def setting_value(setting: Any) -> Any:
    """A setting of a task, which may be given as a function."""
    return setting() if isfunction(setting) else setting


def owners_of(task: Task, partition: Partition) -> Labels | None:
    """What the task's `owners()` gives, if it has that function and the partition goes by it.

    It draws the same numbers as `train_data()`, so that the two can shuffle alike.
    """
    if partition.rule != OWNERS or task.owners is None:
        return None
    with copy(task.generators).loading(), calling(task, "owners()"):
        return np.asarray(task.owners() if callable(task.owners) else task.owners)


def own_part(task: Task, train: Data, shard: Shard | None) -> Data:
    """One node's part of a task's training data; raises as `shard_of`."""
    return train if shard is None else shard_of(train, shard, owners_of(task, shard.partition))


class Reloading(Wrapper):
    """A learner whose `train_data()` is called again while it trains.

    Attributes:
        generators: as in `call_data`.
    """

    generators: Generators | None = None

    def __init__(
        self, inner: Learner, task: Task, schema: Schema, shard: Shard | None, train: Data
    ) -> None:
        super().__init__(inner)
        self.reload_every_s = task.reload_every_s
        self.samples = count(train)
        self._task = task
        self._schema = schema
        self._shard = shard
        self._known = Counter(fingerprints(train).tolist())

    def reload(self) -> str:
        """Train on what `train_data()` gives now; describe the change."""
        train = self._use_anew()
        known = Counter(fingerprints(train).tolist())
        new = (known - self._known).total()
        dropped = (self._known - known).total()
        self._known = known
        self.samples = count(train)
        self.data_digest = digest_of(train)
        if not (new or dropped):
            return ""
        return f"{self.samples:,} training samples: {new:,} new, {dropped:,} forgotten"

    def _use_anew(self) -> Data:
        task = self._task
        given, _ = call_data(task, "train_data", self.generators)
        train = own_part(task, checked(task, "train_data", given, self._schema)[0], self._shard)
        with user_errors("train_data()", self._task.path):
            self._inner.use(train)
        return train


class PrivateReloading(Reloading):
    """Leaves bad records out; refusing the reload would let one decide about all the others."""

    def __init__(
        self, inner: Learner, task: Task, schema: Schema, train: Data, mechanism: Mechanism
    ) -> None:
        super().__init__(inner, task, schema, None, train)
        self._mechanism = mechanism
        self._like = subset(train, np.arange(1))
        self._left_out = 0

    def _use_anew(self) -> Data:
        from p2pfl.learning.private import private_data

        task = self._task
        with user_errors("train_data()", task.path):
            given, ids = call_data(task, "train_data", self.generators)
            valid = None
            if isinstance(self._like, tuple):
                valid = private_data.valid_records(given, self._schema, self._like)
            if valid is None:
                train = checked(task, "train_data", given, self._schema)[0]
                self._use(train, ids)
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
