"""The tensors of a model that change but do not travel: saved, exported and rolled back.

They are the private ones, and whatever turns out to belong with them: a frozen tensor that
changes, and one that the model gets while it trains.
"""

from __future__ import annotations

import logging
from collections.abc import Collection

import torch
from torch import Tensor, nn

from p2pfl.core.parameters.sparse import shape_of, tensor_names
from p2pfl.errors import StateError
from p2pfl.learning.pytorch.arrays import copied_arrays, from_arrays
from p2pfl.learning.pytorch.frozen import FrozenWatch
from p2pfl.learning.pytorch.tensors import NamedTensors, abbreviated
from p2pfl.ports import MODEL, PROGRESS, TIED, UNWRAPPED, State, pack_json, unpack_json, with_prefix

log = logging.getLogger(__name__)

RESHAPED = "reshaped"
"""JSON entry of a `State`: names of tensors that training made, or gave another shape."""
TABLES = nn.Embedding, nn.EmbeddingBag


class LocalTensors:
    """Copies a module's own values to arrays and back.

    Args:
        tensors: of the module.
        private, frozen, shared: their names at the start.
    """

    def __init__(
        self,
        tensors: NamedTensors,
        private: Collection[str],
        frozen: Collection[str],
        shared: Collection[str],
    ) -> None:
        self._tensors = tensors
        self._shared = set(shared)
        self._frozen = set(frozen)
        self._saved = dict.fromkeys(private)
        self._trained = [name for name in private if tensors[name].requires_grad]
        self._first_shapes = {name: tensors[name].shape for name in (*private, *frozen)}
        self._first_shapes |= {name: tensors[first].shape for name, first in tensors.tied.items()}
        self.watch = FrozenWatch(tensors.__getitem__, frozen)

    @property
    def names(self) -> Collection[str]:
        """Those of all local tensors."""
        return self._saved.keys()

    @property
    def thawed(self) -> set[str]:
        """The names of frozen tensors that have changed."""
        return self._frozen & self._saved.keys()

    def state(self, *, is_thorough: bool = False) -> State:
        """A copy of the values, and the names of tied ones; see `FrozenWatch.changed`."""
        self.follow_changes(is_thorough=is_thorough)
        tensors = {name: self._tensors[name] for name in self._saved if self._tensors.has(name)}
        state = {
            key: array
            for name, tensor in tensors.items()
            for key, array in copied_arrays(MODEL + name, tensor).items()
        }
        if reshaped := [n for n, one in tensors.items() if one.shape != self._first_shapes.get(n)]:
            state[RESHAPED] = pack_json(reshaped)
        if self._tensors.tied:
            state[TIED] = pack_json(self._tensors.tied)
        if self._tensors.unwrapped:
            state[UNWRAPPED] = pack_json(self._tensors.unwrapped)
        return state

    def restore(self, state: State) -> None:
        """Set the values; an embedding table that has grown since keeps its further rows.

        One that training has made, and for which a new model has no place, is dropped with a
        warning: the program may be unchanged, so a refusal would bar it from ever resuming.

        Raises:
            StateError: the model has changed in any other way.
        """
        arrays = with_prefix(state, MODEL)
        names = tensor_names(arrays)
        reshaped = unpack_json(state[RESHAPED]) if RESHAPED in state else []
        self.follow_changes()
        for name in names:
            self._check_fit(name, shape_of(arrays, name), is_reshaped=name in reshaped)
        unsaved = [name for name in self._trained if name not in names and self._tensors.has(name)]
        if unsaved and (names or PROGRESS in state):  # any other state is not a learner's own
            raise _changed(f"it has no local '{unsaved[0]}'")
        for name in self._saved.keys() - set(names):
            self._undo(name)
        for name in names:
            value = with_new_rows(self._tensors, name, from_arrays(arrays, name))
            if not self._tensors.assign(name, value):
                log.warning("saved '%s' is dropped; to keep it, make it with the model", name)
        self._saved |= dict.fromkeys(names)
        self.watch.forget(names)

    def _check_fit(self, name: str, shape: tuple[int, ...], *, is_reshaped: bool) -> None:
        now = self._first_shapes.get(name)
        if name in self._shared or (now is None and not is_reshaped):
            raise _changed(f"it has a local '{name}', and the model now has none")
        if not (is_reshaped or shape == now or _has_grown(self._tensors, name, shape)):
            raise _changed(
                f"its local '{name}' has the shape {tuple(shape)}, now {tuple(now or ())}, and "
                "only an nn.Embedding may change, by further rows"
            )

    def _undo(self, name: str) -> None:
        """Roll back a tensor that changed, or was made, after the restored state was taken."""
        if name in self.watch.originals:
            self._tensors.assign(name, self.watch.originals[name].clone())
        elif name not in self._first_shapes and self._tensors.has(name):
            self._tensors[name].detach().nan_to_num_(0.0, 0.0, 0.0)

    def follow_changes(self, *, is_thorough: bool = False) -> None:
        """Count the tensors that are new, or were frozen and have changed, as local from now on."""
        new = self._tensors.refresh()
        self._saved |= dict.fromkeys(new)
        if trained := [name for name in new if self._tensors[name].requires_grad]:
            log.warning(
                "%s is new since the node started: it is saved, but not shared; to share it, add "
                "it before",
                abbreviated(trained, self._shared),
            )
        if changed := self.watch.changed(is_thorough=is_thorough):
            log.warning(
                "%s was frozen at the start and has changed: it is saved, but not shared; to "
                "share it, freeze it only after the node has started",
                abbreviated(changed, self._shared),
            )
            self._saved |= dict.fromkeys(changed)


def with_new_rows(tensors: NamedTensors, name: str, saved: Tensor) -> Tensor:
    """Return a saved value, followed by the rows that its embedding table has gained since."""
    if not _has_grown(tensors, name, saved.shape):
        return saved
    return torch.cat([saved, tensors[name].detach()[len(saved) :].to(saved)])


def _has_grown(tensors: NamedTensors, name: str, shape: tuple[int, ...]) -> bool:
    """Only in an embedding table is a row known to keep its meaning when others follow."""
    if not (tensors.has(name) and isinstance(tensors.places[name][0], TABLES)):
        return False
    now = tensors[name].shape
    return len(shape) == 2 and shape[1:] == now[1:] and shape[0] < now[0]


def _changed(how: str) -> StateError:
    return StateError(
        f"the model has changed since it was saved: {how}; undo that change to continue, or start "
        "anew with another --state-dir"
    )
