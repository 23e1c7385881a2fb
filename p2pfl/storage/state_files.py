"""Small files of a state directory: the task, the data plan's account, requests and notes.

The JSON files carry a `format`. Those of p2pfl 0.2 have none, and its account is a bare list.
"""

from __future__ import annotations

import asyncio
import errno
import json
import logging
import os
import secrets
import threading
import time
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from p2pfl.errors import ConfigError, SaveError, StateError
from p2pfl.lan import addresses
from p2pfl.storage.identity import (
    IDENTITY,
    JOURNAL,
    default_path,
    file_name,
    is_in_use,
    node_of,
)
from p2pfl.storage.journal import last_address
from p2pfl.support.atomic_write import atomic_write, write_private
from p2pfl.support.files import no_permission, read_bounded
from p2pfl.support.system import make_file

if TYPE_CHECKING:
    from p2pfl.core.links.data_plan import DataPlan

log = logging.getLogger(__name__)

TASK = "task.json"
PLAN = "data-plan.json"
REQUEST = "export-request"
FINISH_REQUEST = "finish-request"
RETIRE_REQUEST = "retire-request"
DENY_REQUEST = "deny-request"
"""Its question is `deny` or `allow`, a space, and the member."""
KEYS_REQUEST = "keys-request"
"""Its question is a JSON object, whose `verb` is `pair`, `foresee` or `lock-out`."""
RESTORE_REQUEST = "restore-request"
RATE_REQUEST = "rate-request"
"""Its question is the swarm's learning rate, or 0 for each member's own."""
COST_REQUEST = "cost-request"
"""Its question is `deny` or `retire`, a space and the member, or else `initial`."""
COMPARE_REQUEST = "compare-request"
"""Its question is the most steps that each training may take, or 0."""
LISTENING = "listening"
"""Has `HOST:PORT` of the last start's socket; p2pfl 0.16 did not write it. The journal has only the
advertised address, which may be a port that is forwarded only from outside."""
_NOTE = "namesake-{}.json"
FORMAT = 1
_NAMESAKES_POLL_S = 5.0
"""A node of the same name may be made later, so the search is repeated."""
_ANSWER = ".answer"
_FAILED = ".failed"
"""A request that has failed is renamed, since a full disk would take no answer."""
_POLL_S, _SILENT_S = 0.5, 5.0
_UNSAVED_SHARE = 0.001
"""Of a plan; a crash forgets this much, and the last half second."""


def save_task(directory: Path, recipe: str) -> None:
    """Store the options of the node's task, given as JSON; a training loop has none."""
    values = {"format": FORMAT, **json.loads(recipe or "{}")}
    with suppress(OSError), atomic_write(directory / TASK, private=True) as file:
        file.write(json.dumps(values).encode())


def read_task(directory: Path) -> dict[str, Any]:
    """Return what `save_task` has stored; empty if there is nothing.

    Raises:
        StateError: they are damaged, or a later release wrote them.
    """
    path = directory / TASK
    if not os.path.isfile(path):
        return {}
    try:
        values: dict[str, Any] = dict(json.loads(read_bounded(path)))
    except OSError as error:
        raise StateError(f"{path} cannot be read: {error.strerror}") from None
    except ValueError, TypeError, RecursionError:
        raise damaged_task(directory) from None
    _check_format(path, values.pop("format", FORMAT))
    return values


def damaged_task(directory: Path) -> StateError:
    """Return the error for stored options that cannot be read."""
    return StateError(
        f"{directory / TASK} is damaged; put back a copy, or delete it and give the node all its "
        "earlier options again, such as --ignore and --no-share-stats"
    )


def load_task(directory: Path) -> dict[str, Any]:
    """Return the options of the task with which a node last ran.

    Raises:
        ConfigError: they are not known.
        StateError: a later release wrote them.
    """
    values = read_task(directory)
    if "task" not in values:
        raise ConfigError(
            f"{directory / TASK} does not say which task was trained; start its node once more. "
            "A training loop fine-tunes and saves by itself, after swarm.close()"
        )
    return values


def _check_format(path: Path, found: object) -> None:
    if found != FORMAT:
        raise StateError(
            f"{path} has format {str(found)[:20]}, and this p2pfl reads {FORMAT}; upgrade p2pfl"
        )


def load_plan(directory: Path, text: str) -> DataPlan:
    """Continue the account of a data plan.

    Raises:
        StateError: it cannot be read.
    """
    from p2pfl.core.links.data_plan import DataPlan  # most nodes have none

    previous_used = previous_ends = 0
    try:
        account = json.loads(read_bounded(directory / PLAN))
        if isinstance(account, dict):
            _check_format(directory / PLAN, account["format"])
            previous_used, previous_ends = map(int, account.get("previous", (0, 0)))
            account = [account["used_bytes"], account["ends_at"]]
        used, ends = map(int, account)
    except FileNotFoundError:
        used = ends = 0
    except StateError:
        raise
    except PermissionError:
        raise StateError(no_permission(directory / PLAN)) from None
    except OSError, ValueError, TypeError, OverflowError, KeyError, RecursionError:
        raise StateError(f"{directory / PLAN} is damaged; delete it to count from zero") from None
    return DataPlan(text, time.time, used, ends, (previous_used, previous_ends))


async def keep_plan(directory: Path, plan: DataPlan) -> None:
    """Save the account as it changes, and when cancelled."""

    def save() -> None:
        account = {
            "format": FORMAT,
            "used_bytes": round(plan.used),
            "ends_at": round(plan.ends),
            "previous": [round(one) for one in plan.previous],
        }
        try:
            write_private(directory / PLAN, json.dumps(account))
        except OSError as error:
            log.warning("the data plan's account is not saved: %s", error.strerror)

    saved = plan.used
    try:
        while True:
            await asyncio.sleep(_POLL_S)
            if abs(plan.used - saved) > _UNSAVED_SHARE * plan.nbytes:
                saved = plan.used
                await asyncio.to_thread(save)
    finally:
        save()


async def serve_requests(request: Path, prepare: Callable[[], Coroutine[Any, Any, None]]) -> None:
    """Run `prepare` whenever the file appears; touch it meanwhile, and then remove it.

    A `SaveError` of `prepare` reaches the one who asks.
    """

    async def succeeds() -> bool:
        with suppress(SaveError):
            await prepare()
            return True
        return False

    directory = request.parent
    while True:
        await asyncio.sleep(_POLL_S)
        if os.access(request, os.F_OK) and os.access(directory, os.W_OK):
            async with asyncio.TaskGroup() as tasks:
                work = tasks.create_task(succeeds())
                while not work.done():
                    with suppress(OSError):
                        os.utime(request)
                    await asyncio.wait([work], timeout=_POLL_S)
            with suppress(OSError):
                if work.result():
                    await asyncio.to_thread(request.unlink)
                else:
                    await asyncio.to_thread(request.replace, request.with_suffix(_FAILED))


async def serve_questions(
    request: Path, answer: Callable[[str], Awaitable[Mapping[str, object]]]
) -> None:
    """Answer each `ask_question`; a `ConfigError` is passed on to the one who asks."""

    async def reply() -> None:
        try:
            token, question = map(str, json.loads(read_bounded(request)))
        except OSError, ValueError, TypeError, RecursionError:
            return
        found: dict[str, object] = {"token": token}
        try:
            found["answer"] = await answer(question)
        except ConfigError as error:
            found["refusal"] = str(error)
        with suppress(OSError), atomic_write(request.with_suffix(_ANSWER), private=True) as file:
            file.write(json.dumps(found).encode())

    await serve_requests(request, reply)


def ask_question(request: Path, question: str) -> dict[str, Any] | None:
    """Ask the node that runs in a directory, and return its answer; None if it takes no question.

    Raises:
        ConfigError: the node refuses.
        StateError: its answer is lost, or is to another question.
        OSError: the request cannot be written.
    """
    token, reply = secrets.token_hex(8), request.with_suffix(_ANSWER)
    write_private(request, json.dumps([token, question]))
    if not ask_node(request):
        return None
    found = {}
    with suppress(OSError, ValueError):
        found = json.loads(read_bounded(reply))
    if found.get("token") != token:
        raise StateError(
            f"the answer of the node in {request.parent} is lost, as when its disk is full or two "
            "commands ask at once; repeat the command"
        )
    reply.unlink(missing_ok=True)
    if "refusal" in found:
        raise ConfigError(found["refusal"])
    return dict(found["answer"])


def answer_of(request: Path, question: str, fix: str) -> dict[str, Any]:
    """As `ask_question`, for a command; `fix` says what to do about a node that takes none.

    Raises:
        ConfigError: the node refuses.
        StateError: it cannot be asked, or gives no answer.
    """
    try:
        answer = ask_question(request, question)
    except OSError as error:
        raise StateError(f"cannot write to {request.parent}: {error.strerror}") from None
    if answer is not None:
        return answer
    with suppress(OSError):
        if not is_in_use(request.parent):
            raise StateError(
                f"the node of {request.parent} has stopped before it answered, so the command may "
                "or may not have taken effect; start the node, and repeat the command"
            )
    raise StateError(
        f"the node of {request.parent} runs, but has not answered for {_SILENT_S:g} s; repeat the "
        f"command, and if it stays silent, {fix}"
    )


def request_export(directory: Path, choice: str | None = None) -> None:
    """Ask the node that runs in a directory to save; wait while it shows signs of life.

    Args:
        choice: the model that will be read. One that is chosen by its id is on the disk already.

    Raises:
        SaveError: the node does not answer or cannot save, so the stored model may be out of date.
    """
    from p2pfl.storage.checkpoint_file import newest
    from p2pfl.storage.kept_models import list_models

    if choice and choice.lower() in {model.id for model in list_models(directory).models}:
        return
    failed, why = (directory / REQUEST).with_suffix(_FAILED), ""
    full = (
        f"the node cannot write its model to {directory}, whose disk is full or faulty; free some "
        "space and repeat this"
    )
    try:
        if not is_in_use(directory):
            return
        failed.unlink(missing_ok=True)
        if ask_node(directory / REQUEST):
            why = full if failed.exists() else ""
        elif (found := newest(directory, training=False)) and found.saved.is_last:
            # it has ended and its program holds the lock, or it is still starting
            log.warning("the node does not answer; the checkpoint of its last stop is taken")
        else:
            why = f"the node in {directory} does not answer; repeat this once it runs or has ended"
    except OSError as error:  # a reader without the right to write takes what is there
        why = full if error.errno in (errno.ENOSPC, errno.EDQUOT) else ""
    if why:
        raise SaveError(
            f"{why}, or give --model with the id of an older model from `p2pfl models {directory}`"
        )


def ask_node(request: Path) -> bool:
    """Make a request, and wait while the node shows signs of life; False if it took none.

    Raises:
        OSError: the file cannot be made.
    """
    make_file(request)
    # file times may come from a server's clock, so only their change means something
    touched_ns, gives_up_at = None, 0.0
    with suppress(FileNotFoundError):
        while True:
            now, found_ns = time.monotonic(), request.stat().st_mtime_ns
            if found_ns != touched_ns:
                touched_ns, gives_up_at = found_ns, now + _SILENT_S
            elif now >= gives_up_at:
                break
            threading.Event().wait(0.05)
        request.unlink()
        return False
    return True


def leave_notes(path: Path, name: str, node: str) -> None:
    """Tell the directories that `name` finds where the node with this id keeps its state.

    Commands look for a name among the default state directories and in the current folder. Without
    these notes, they would take an abandoned node there for one with another `--state-dir`.
    The notes of nodes that no longer exist are removed on the way.
    """
    own, defaults = os.path.realpath(path), []
    _remove_outdated_notes(path)
    with suppress(OSError, StateError):
        usual = default_path("any", name)
        defaults = list(usual.parent.parent.glob(f"*/{usual.name}"))
    if own in map(os.path.realpath, defaults):
        return
    text = json.dumps({"format": FORMAT, "path": own})
    for other in (Path(file_name(name)), *defaults):
        note = other / _NOTE.format(node)
        with suppress(OSError):
            is_namesake = (other / IDENTITY).is_file() and os.path.realpath(other) != own
            if is_namesake and not (note.is_file() and read_bounded(note) == text.encode()):
                write_private(note, text)
            if is_namesake:
                _remove_outdated_notes(other)


def _remove_outdated_notes(state_dir: Path) -> None:
    for note in state_dir.glob(_NOTE.format("*")):
        with suppress(OSError, StateError, ValueError):
            path = _noted_path(note)
            # without its parent, it may lie on a disk that is not mounted now
            if path and path.parent.is_dir() and note.name != _NOTE.format(node_of(path)):
                note.unlink()


def _noted_path(note: Path) -> Path | None:
    """Return the directory that a note names; None if it is damaged, or of a later release."""
    with suppress(OSError, ValueError, TypeError, KeyError, RecursionError):
        stated = json.loads(read_bounded(note))
        return Path(stated["path"]) if stated["format"] == FORMAT else None
    return None


async def keep_notes(path: Path, name: str, node: str) -> None:
    """Call `leave_notes` now and then, until cancelled."""
    while True:
        await asyncio.to_thread(leave_notes, path, name, node)
        await asyncio.sleep(_NAMESAKES_POLL_S)


def noted_in(state_dir: Path) -> list[Path]:
    """The state directories of the nodes that have left a note here, and are still there."""
    found = []
    for note in sorted(state_dir.glob(_NOTE.format("*"))):
        with suppress(OSError, StateError, ValueError):
            if (path := _noted_path(note)) and note.name == _NOTE.format(node_of(path)):
                found.append(path)
    return found


def save_listening(state_dir: Path, address: str) -> None:
    """Note where the node listens; a full disk does not keep it from starting."""
    with suppress(OSError), atomic_write(state_dir / LISTENING, private=True) as file:
        file.write(f"{address}\n".encode())


def saved_listening(state_dir: Path) -> str | None:
    """Return what `save_listening` has noted, whose host may be unspecified; None if it is lost."""
    try:
        text = read_bounded(state_dir / LISTENING).decode().strip()
        return addresses.join(*addresses.parse(text))
    except OSError, ValueError, ConfigError:
        return None


def local_address(state_dir: Path) -> str | None:
    """Return where this device reaches the node; None if it was never started.

    Raises:
        StateError: its journal is needed, and cannot be read.
    """
    address = saved_listening(state_dir) or last_address(state_dir / JOURNAL)
    if address is None:
        return None
    host, port = addresses.parse(address)
    return addresses.join("127.0.0.1" if host in ("::", "0.0.0.0") else host, port)  # noqa: S104
