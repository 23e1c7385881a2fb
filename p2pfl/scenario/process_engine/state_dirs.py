"""The state directories of a run's real nodes: their ids before it, and their models after it."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from itertools import chain, count
from pathlib import Path

from p2pfl.errors import ConfigError, StateError
from p2pfl.ports import State
from p2pfl.scenario.engine.observe import named_arrays
from p2pfl.scenario.spec.selectors import ByName
from p2pfl.storage.identity import node_key
from p2pfl.storage.kept_models import choose_model, list_models


def unused_folder(folder: Path) -> Path:
    """Return the folder, or its subfolder `2`, `3`, ... if nodes of an earlier run have used it."""
    folders = chain([folder], (folder / str(number) for number in count(2)))
    return next(one for one in folders if not any(map(Path.is_dir, one.glob("n[0-9]*"))))


def order_ids(state_dirs: Sequence[Path], swarm: str) -> None:
    """Create the directories with identities that sort as they are listed.

    Raises:
        ConfigError: one of them exists.
    """
    for path in filter(Path.exists, state_dirs):
        raise ConfigError(f"{path} is of an earlier run; give a new folder")
    drafts = [path.with_suffix(".new") for path in state_dirs]
    drafts.sort(key=lambda draft: node_key(draft, swarm=swarm).node)
    for draft, path in zip(drafts, state_dirs, strict=True):
        draft.rename(path)


def final_models(state_dirs: Iterable[Path], *, sealed: bool = False) -> ByName[State]:
    """The model that each node was scored by, if it has saved one.

    Args:
        sealed: whether seals count; in a run without an end, they are older than that model.
    """
    models = ByName[State]()
    for path in state_dirs:
        with suppress(ConfigError, StateError):
            found = choose_model(path, list_models(path).choose(sealed=sealed).name)
            models[path.name] = named_arrays(found.layout, found.saved.weights, found.saved.learner)
    return models
