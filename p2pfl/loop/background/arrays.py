"""The model of a loop that passes arrays, as with numpy, JAX and Keras."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.parameters import Entry, Layout, Vector
from p2pfl.core.parameters.settings import Setting, Settings
from p2pfl.core.results.seal import model_digest
from p2pfl.errors import TaskError
from p2pfl.learning.user_code import check_shared, user_errors
from p2pfl.ports import MODEL, State, with_prefix


class ArrayWeights:
    """`Weights` that are an array, nested dicts, lists and tuples of arrays, or a pytree of JAX.

    Arrays are named by their path, as in `layer.0.bias`. The caller's are never changed.

    Args:
        tree: the initial weights.
        shared, facts: as for `ModuleWeights`; integer arrays are always private, and so are
            variables of Keras that are not trainable.

    Raises:
        TaskError: something in it is no array of numbers, or nothing is shared.
    """

    is_exact = is_viewable = has_private_head = False
    """As for `ModuleWeights`; arrays may be of any type."""

    def __init__(
        self, tree: Any, shared: Callable[[str], bool] | None, facts: Mapping[str, str]
    ) -> None:
        self._tree, self._arrays = tree, _arrays(tree)
        self.settings = Settings()
        trained = [n for n, leaf in _leaves(tree).items() if getattr(leaf, "trainable", True)]
        names = [n for n in trained if self._arrays[n].dtype.kind not in "biu"]
        entries = [Entry(n, self._arrays[n].shape) for n in names if shared is None or shared(n)]
        if not entries:
            raise TaskError("the weights have no floating array to share")
        check_shared(shared, self._arrays)
        self.layout = Layout(tuple(entries), facts)
        self._private = sorted(self._arrays.keys() - {entry.name for entry in entries})
        self.summary = f"{self.layout.size:,} values travel"
        if self._private:
            self.summary += f"; local: {', '.join(self._private)}"

    def take(self, tree: Any) -> None:
        """Take the loop's present weights.

        Raises:
            TaskError: they have other names or shapes than at first.
        """
        arrays = _arrays(tree)
        for name in self._arrays | arrays:
            now, first = (a[name].shape if name in a else None for a in (arrays, self._arrays))
            if now != first:
                raise TaskError(f"weights: '{name}' has shape {now}, expected {first} as at first")
        self._tree, self._arrays = tree, arrays

    def tree(self, vector: Vector | None = None) -> Any:
        """The weights, or those of `vector`, as numpy arrays in the given structure and types."""
        arrays = self._arrays | ({} if vector is None else self._typed(self.layout.views(vector)))
        return _map_leaves(lambda name, _: arrays[name], self._tree)

    def read(self, out: Vector | None = None) -> Vector:
        """Copy the shared values into `out` or a new vector, (d,) float32."""
        return self.layout.flatten(self._arrays, out)

    def write(self, vector: Vector, *, read_back: bool = False) -> None:
        """Set the shared values from (d,) float32."""
        self._replace(self.layout.views(vector))
        if read_back:
            self.read(vector)

    def load(self, vector: Vector, *, in_place: bool = False) -> Vector:
        """Set the shared values, and return them as their types have rounded them."""
        self.write(vector)
        return self.read(vector if in_place else None)

    def descent(self, direction: Vector) -> Callable[[float], None]:
        """Return a function that subtracts rate x `direction`, (d,), from the shared values."""
        parts = self.layout.views(direction).items()
        return lambda rate: self._replace({n: self._arrays[n] - rate * part for n, part in parts})

    def digest(self) -> bytes:
        """The `model_digest` of what `read` gives."""
        return model_digest(self.layout.digest, self.read())

    def edits(self, written: Vector) -> dict[str, Any]:
        """None: a loop passes all its changes as steps."""
        return {}

    def local_buffers(self) -> tuple[Setting, ...]:
        """Arrays have no buffers."""
        return ()

    def on_shown(self) -> None:
        """Arrays have no buffers."""

    def wait(self) -> None:
        """Nothing is queued."""

    def hold(self) -> None:
        """Arrays have no modes."""

    def release(self) -> None:
        """Arrays have no modes."""

    def after_training(self) -> None:
        """Arrays have no settings."""

    def state(self, *, is_thorough: bool = False) -> State:
        """A copy of the private values."""
        return {MODEL + name: self._arrays[name].copy() for name in self._private}

    def restore(self, state: State) -> None:
        """Set the private values that still fit."""
        saved = with_prefix(state, MODEL).items()
        self._replace(
            {n: a for n, a in saved if n in self._private and a.shape == self._arrays[n].shape}
        )

    def frozen(self) -> State:
        """Nothing: what is constant is not passed."""
        return {}

    def _replace(self, arrays: State) -> None:
        self._arrays |= self._typed(arrays)

    def _typed(self, arrays: State) -> dict[str, NDArray[Any]]:
        return {n: np.array(a, self._arrays[n].dtype) for n, a in arrays.items()}


def _arrays(tree: Any) -> dict[str, NDArray[Any]]:
    arrays = {}
    for name, leaf in _leaves(tree).items():
        with user_errors(f"weights: '{name}'"):
            arrays[name] = np.asarray(leaf)
        if arrays[name].dtype.kind in "OSUc":
            raise TaskError(
                f"'{name}' is {type(leaf).__name__}, expected a torch module, an array of real "
                "numbers, or dicts, lists and tuples of such arrays, like model.weights in Keras"
            )
    return arrays


def _leaves(tree: Any) -> dict[str, Any]:
    """The leaves of a tree, sorted by name, because JAX reorders dicts."""
    found: dict[str, Any] = {}

    def add(name: str, leaf: Any) -> None:
        if found.setdefault(name, leaf) is not leaf:
            raise TaskError(f"weights: two arrays are called '{name}'; rename one")

    _map_leaves(add, tree)
    return dict(sorted(found.items()))


def _map_leaves(function: Callable[[str, Any], Any], tree: Any, path: str = "") -> Any:
    jax = sys.modules.get("jax.tree_util")
    is_plain = type(tree) is dict or isinstance(tree, list | tuple)
    if jax and not is_plain and not jax.all_leaves([tree]):  # only JAX can rebuild this container

        def child(keys: Any, item: Any) -> Any:
            return _map_leaves(function, item, path + str(keys[0]).strip(".[]'") + ".")

        return jax.tree_map_with_path(child, tree, is_leaf=lambda item: item is not tree)
    if isinstance(tree, Mapping):
        return {key: _map_leaves(function, item, f"{path}{key}.") for key, item in tree.items()}
    if isinstance(tree, list | tuple):
        items = [_map_leaves(function, item, f"{path}{at}.") for at, item in enumerate(tree)]
        return getattr(tree, "_make", type(tree))(items)
    return None if tree is None else function(path[:-1] or "weights", tree)
