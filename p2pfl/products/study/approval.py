"""The approved study in a state directory.

    approved-study/approval.json   the digest, the site, its data and its choices; written last
    approved-study/study.toml      the text that was approved
    approved-study/spec.toml       its label and columns, for the node
    approved-study/task/           its task file, and a link to the site's data
    earlier-N/                     what an earlier study has left, for `report` and `predict`

An amended study goes on in the same directory with the same node key, because secure sums bind
rows to the ids of a roster. It starts with no model, statistic or document of the earlier one.
"""

from __future__ import annotations

import json
import logging
import os
import shutil
from datetime import UTC, datetime
from itertools import count
from pathlib import Path
from typing import Any, Literal

from pydantic import BaseModel

from p2pfl.config import DeviceConfig
from p2pfl.errors import ConfigError, StateError
from p2pfl.lan.credentials.keys import NODE_KEY
from p2pfl.products.study.own_choices import OwnChoices
from p2pfl.products.study.study import Study, parse_study
from p2pfl.products.study.task_file import place_data
from p2pfl.products.tables.spec.spec_file import spec_text
from p2pfl.products.tables.task.resuming import EMBEDDINGS
from p2pfl.storage import protection
from p2pfl.storage.garbled_keys import ungarbled
from p2pfl.storage.identity import (
    IDENTITY,
    LOCK,
    QUESTIONS,
    STUDY_FOLDER,
    change_swarm,
    default_path,
    locked,
    swarm_of,
)
from p2pfl.support.atomic_write import write_private
from p2pfl.support.files import read_bounded
from p2pfl.support.presence import exists

log = logging.getLogger(__name__)

APPROVAL = "approval.json"
STUDY_FILE = "study.toml"
SPEC_FILE = "spec.toml"
TASK_FOLDER = "task"
_EARLIER = "earlier-"
_STAYS = (NODE_KEY, IDENTITY, LOCK, EMBEDDINGS, QUESTIONS, protection.PROTECTION, STUDY_FOLDER)


class Approval(BaseModel):
    """The content of approval.json.

    Attributes:
        data: the absolute path of the site's data; empty for a task that needs none.
        at: in ISO 8601.
        found: the names that the directory held before its first study, which are not the node's.
        accepted: the keys of the losses of protection that its screen has named.
    """

    format: Literal[1] = 1
    digest: str
    site: str
    data: str
    at: str
    found: tuple[str, ...] = ()
    choices: OwnChoices = OwnChoices()
    accepted: tuple[str, ...] = ()


def read_approval(state_dir: Path, *, warns: bool = False) -> Approval | None:
    """Return the approval that a state directory holds, if any; `warns` of a garbled key.

    Raises:
        StateError: it is damaged, or from a newer release.
    """
    file = state_dir / STUDY_FOLDER / APPROVAL
    try:
        return _parsed(json.loads(read_bounded(file)), file if warns else None)
    except FileNotFoundError, NotADirectoryError:
        return None
    except OSError as error:
        raise StateError(f"{file} cannot be read: {error.strerror}") from None
    except ValueError, TypeError, RecursionError:
        raise StateError(
            f"{file} is damaged, or from a newer p2pfl; upgrade, or delete it and approve again"
        ) from None


def _parsed(found: dict[str, Any], file: Path | None) -> Approval:
    """Read the file's entries, so that a garbled key does not pass for a choice to send more.

    Raises:
        ValueError, TypeError: they are invalid, or have lost what a start must be compared with.
    """
    fields = ungarbled(found, Approval.model_fields, file)
    if "choices" not in fields:  # they are the file's only mapping
        fields["choices"] = next((one for one in fields.values() if isinstance(one, dict)), {})
    choices = ungarbled(fields["choices"], OwnChoices.model_fields, file)
    is_garbled = bool(choices.keys() - OwnChoices.model_fields.keys())
    lost = OwnChoices.model_fields.keys() - choices.keys() if is_garbled else set()
    if lost & {"epsilon", "delta"} and (choices.get("epsilon") or choices.get("delta")):
        raise ValueError("the approved privacy is lost")
    if "share_stats" in lost:
        choices["share_stats"] = False
        if file is not None:
            log.warning(
                "%s is damaged, so the approval may have had --no-share-stats; that holds until "
                "you approve with --share-stats",
                file,
            )
    return Approval.model_validate(fields | {"choices": choices})


def approved_study(state_dir: Path) -> Study | None:
    """Return the study that was last approved in a state directory, if that can be read."""
    try:
        return parse_study(read_bounded(state_dir / STUDY_FOLDER / STUDY_FILE).decode())
    except OSError, UnicodeDecodeError, ConfigError:
        return None


def state_dir_for(study: Study, site: str) -> Path:
    """Return a site's default state directory, which an amendment shares and no other study."""
    usual = default_path(f"{study.name}-study", site)
    apart = default_path(f"{study.name}-study-{study.id or 'without-id'}", site)
    holder = approved_study(usual)
    return apart if os.path.isdir(apart) or (holder and holder.id != study.id) else usual


def check_owner(state_dir: Path, study: Study, site: str, before: Approval | None) -> None:
    """Raise `StateError` if the directory is another site's, or that of a node without a study."""
    if before is not None and before.site != site and before.digest == study.digest:
        raise StateError(
            f"state directory {state_dir} belongs to the site '{before.site}'; give that --name, "
            "or another --state-dir"
        )
    has_run = os.path.isfile(state_dir / protection.PROTECTION)
    if before is None and has_run and (swarm := swarm_of(state_dir)) != study.swarm:
        raise StateError(
            f"state directory {state_dir} belongs to swarm '{swarm}'; give another --state-dir"
        )


def store_approval(
    state_dir: Path,
    study: Study,
    config: DeviceConfig,
    data: Path | None,
    accepted: tuple[str, ...] = (),
) -> None:
    """Record an approval, after setting aside what an earlier study has left.

    Raises:
        StateError: a node runs in the directory, or it cannot be written.
    """
    with locked(state_dir):
        before = read_approval(state_dir)
        found = before.found if before else _foreign_names(state_dir)
        if before is not None and before.digest != study.digest:
            _set_aside(state_dir, study, found, data)
        approval = Approval(
            digest=study.digest,
            site=config.name,
            data="" if data is None else str(data),
            at=datetime.now(UTC).isoformat(timespec="seconds"),
            found=found,
            choices=OwnChoices.of(config),
            accepted=accepted,
        )
        folder = state_dir / STUDY_FOLDER
        folder.mkdir(mode=0o700, exist_ok=True)
        write_private(folder / STUDY_FILE, study.text)
        write_private(folder / APPROVAL, approval.model_dump_json(indent=2))


def write_node_files(state_dir: Path, study: Study, data: Path | None) -> None:
    """Write the spec or the task file anew, so that an edited copy is never what runs.

    Raises:
        StateError: a node runs in the directory, or it cannot be written.
    """
    folder = state_dir / STUDY_FOLDER
    with locked(state_dir):
        if study.spec is not None:
            write_private(folder / SPEC_FILE, spec_text(study.spec))
            return
        folder /= TASK_FOLDER
        folder.mkdir(mode=0o700, exist_ok=True)
        write_private(folder / Path(str(study.task)).name, study.code)
        if data is not None:
            place_data(folder / (study.data or data.name), data)


def _foreign_names(state_dir: Path) -> tuple[str, ...]:
    """Where a node has run, its files cannot be told from others, so an amendment moves all."""
    if exists(state_dir / protection.PROTECTION):
        return ()
    return tuple(sorted(one.name for one in state_dir.iterdir()))


def _set_aside(state_dir: Path, study: Study, found: tuple[str, ...], data: Path | None) -> None:
    """Move an earlier study's files into a folder. After a crash, a second call completes it."""
    folders = (state_dir / f"{_EARLIER}{number}" for number in count(1))
    folder = next(one for one in folders if not (one / STUDY_FOLDER).exists())
    folder.mkdir(mode=0o700, exist_ok=True)
    for name in (IDENTITY, protection.PROTECTION):
        if exists(state_dir / name) and not exists(folder / name):
            shutil.copy2(state_dir / name, folder)
    for path in sorted(state_dir.iterdir()):
        holds_data = data is not None and data.is_relative_to(path.absolute())
        is_kept = path.name in (*_STAYS, *found) or path.name.startswith(_EARLIER)
        if not (is_kept or holds_data):
            path.rename(folder / path.name)
    protection.carry_to_amended_study(state_dir)
    change_swarm(state_dir, study.swarm)
    (state_dir / STUDY_FOLDER).rename(folder / STUDY_FOLDER)
