"""Turns exceptions in a user's task file into one-sentence errors with the line number.

p2pfl's own errors pass through, so a node survives non-finite training; an exception in user code
shuts it down cleanly.
"""

from __future__ import annotations

import ast
import traceback
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from copy import copy
from pathlib import Path

from p2pfl.errors import P2pflError, TaskError, lack_of_memory
from p2pfl.learning.seeding import Generators
from p2pfl.learning.task_type import Task
from p2pfl.ports import Learner, Wrapper

_EXTRAS = {"torch": "torch", "sklearn": "all", "mlxtend": "all"}
_ASSERTED = (
    "a check has failed on the GPU, here or earlier, most often for a label or an index that is "
    "out of range; give --device cpu, which names the value and the line"
)
_OF_BUILT_IN_LEARNERS = (
    "learning_rate batch_size eval_batch_size weight_decay loss step optimizer scheduler clip_norm "
    "shared buffers metrics monitor device precision"
)


@contextmanager
def user_errors(where: str, path: Path | None = None) -> Iterator[None]:
    """Run the user's code; what it raises becomes a `TaskError` that names the line.

    Args:
        where: what is called, as in `model()`.
        path: the user's file, whose line is named.

    Raises:
        TaskError: the code raised; our own errors pass as they are.
    """
    try:
        yield
    except P2pflError:
        raise
    except (Exception, SystemExit) as error:  # foreign code may raise anything; none is swallowed
        if lack := lack_of_memory(error, where):
            raise lack from error
        raise TaskError(f"{_place(error, where, path)}: {_reason(error)}") from error


def _place(error: BaseException, where: str, path: Path | None) -> str:
    if path is None:
        return where
    if isinstance(error, SyntaxError) and error.filename == str(path):
        return f"{path.name}, line {error.lineno}"
    frames = traceback.extract_tb(error.__traceback__)
    lines = [frame.lineno for frame in frames if frame.filename == str(path)]
    return f"{path.name}, line {lines[-1]}: {where}" if lines else f"{path.name}: {where}"


def _reason(error: BaseException) -> str:
    if isinstance(error, SyntaxError):
        return f"{type(error).__name__}: {error.msg}"
    text = " ".join(str(error).split())
    if "device-side assert" in text:
        return _ASSERTED
    reason = f"{type(error).__name__}: {text}" if text else type(error).__name__
    if isinstance(error, ModuleNotFoundError) and error.name in _EXTRAS:
        reason += f"; pip install 'p2pfl-node[{_EXTRAS[error.name]}]'"
    return reason


class UserLearner(Wrapper):
    """Wraps the `Learner` of the task file at `path`, so that exceptions become `TaskError`.

    Its steps draw from global generators with the node's `seed`. Its initial weights and all its
    evaluations draw from `swarm_seed`, so that measuring changes no run.
    """

    def __init__(self, inner: Learner, path: Path | None, swarm_seed: int, seed: int) -> None:
        super().__init__(inner)
        own, common = Generators(seed), Generators(swarm_seed)

        @contextmanager
        def running(where: str, generators: Generators | None = None) -> Iterator[None]:
            with (generators or copy(common)).in_use(), user_errors(where, path):
                yield

        self.initial = running("model()")(inner.initial)
        self.step = running("training", own)(inner.step)
        self.evaluate = running("evaluation")(inner.evaluate)
        self.evaluate_kept = running("evaluation")(Wrapper(inner).evaluate_kept)
        self.restore = user_errors("resuming from the checkpoint", path)(Wrapper(inner).restore)


def unreceived(task: Task, given: Mapping[str, object]) -> list[str]:
    """Return a warning if there are settings that the task's own learner never gets.

    Args:
        task: as its file defines it. A name that the file reads itself may reach the learner so.
        given: the settings of the node or the scenario.
    """
    if task.learner is None:
        return []
    keys = _OF_BUILT_IN_LEARNERS.split()
    read = set(keys)
    with suppress(OSError, SyntaxError):  # a notebook has no file
        parts = ast.walk(ast.parse(Path(task.path or "").read_bytes()))
        loads = (one for one in parts if isinstance(getattr(one, "ctx", None), ast.Load))
        read = {getattr(one, "id", getattr(one, "attr", "")) for one in loads}
    defined = {key for key in keys if getattr(task, key) != Task.__dataclass_fields__[key].default}
    lost = ", ".join(key for key in keys if given.get(key) is not None or key in defined - read)
    text = f"{task.name}: your learner never receives {lost}; set that in the learner's own code"
    return [text] if lost else []


def check_shared(shared: Callable[[str], bool] | None, names: Collection[str]) -> None:
    """Refuse a `shared` that keeps nothing local, as when it looks for a word that no name has.

    Raises:
        TaskError: all values would be sent, though the user meant to keep some.
    """
    if shared is not None and all(map(shared, names)):
        examples = ", ".join(f"'{name}'" for name in list(names)[:4])
        raise TaskError(
            f"shared() excludes nothing; it gets names such as {examples}. Correct it, or remove "
            "it to send all trained values"
        )
