"""Calls a task's data functions, and validates what they give."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from copy import copy
from dataclasses import replace
from inspect import isfunction
from typing import TYPE_CHECKING, Any

import numpy as np

from p2pfl.errors import NoSamplesError
from p2pfl.learning.data.data import (
    NO_SAMPLES,
    Data,
    Schema,
    as_data,
    as_empty,
    count,
    is_empty,
    shard_of,
    subset,
)
from p2pfl.learning.seeding import Generators
from p2pfl.learning.task_type import Task
from p2pfl.learning.user_code import user_errors

if TYPE_CHECKING:
    from p2pfl.core.privacy.budget import Hashes
    from p2pfl.learning.partition import Labels, Partition, Shard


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
        try:
            given = getattr(task, name)()
        except NoSamplesError:
            if not task.may_be_empty:
                raise
            given = NO_SAMPLES
        if not task.is_private:
            return given, None
        from p2pfl.learning.private import private_data

        has_records = name == "train_data" and as_empty(given) is None
        ids = private_data.record_ids(task, given) if has_records else None
        return private_data.with_listed_columns(task, given, is_start=is_start), ids


def checked(task: Task, name: str, given: Any, schema: Schema | None = None) -> tuple[Data, Schema]:
    """Validate what a data function gave, as `read_data` does."""
    function = getattr(task, name)
    where = f"{task.name}: {name}()"
    with user_errors(f"{name}()", task.path):
        found = Schema.of(given, setting_value(task.classes))
        if schema is not None:
            schema.check(found, given, where)
        if task.may_be_empty and (empty := as_empty(given)) is not None:
            return empty, schema or found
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
    from p2pfl.learning.partition import OWNERS  # only a node with a shard needs it

    if partition.rule != OWNERS or task.owners is None:
        return None
    with copy(task.generators).loading(), calling(task, "owners()"):
        return np.asarray(task.owners() if callable(task.owners) else task.owners)


def own_part(task: Task, train: Data, shard: Shard | None) -> Data:
    """One node's part of a task's training data; raises as `shard_of`."""
    if shard is None or is_empty(train):
        return train
    owners = owners_of(task, shard.partition)
    # another rule needs no owners, and `shard_of` refuses those that do not fit the samples
    if owners is None or owners.shape != (count(train),):
        return shard_of(train, shard, owners)
    if shard.deal and (places := shard.deal(owners)) is not None:
        rows = np.flatnonzero(places == shard.index)
        return subset(train, rows) if len(rows) or isinstance(train, tuple) else NO_SAMPLES
    if task.may_be_empty:
        present = len(set(owners.tolist()))  # the last shards wait for further owners
        if shard.index >= present:
            return subset(train, np.arange(0)) if isinstance(train, tuple) else NO_SAMPLES
        shard = replace(shard, count=min(shard.count, present))
    return shard_of(train, shard, owners)
