"""Knows which weights are in the script's model, and what must be put back before it trains on.

`show` sets the script's own weights aside, and `put_back` or `on_step` returns them. They are given
up by `load_common` and `discard_changes`, and by `keep_if_loaded` if the script has loaded others.

Gossip and runs by epochs decide which model to show, and when. Together they keep the contract in
docs/training-loop.md, "What the node writes into your model".
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, cast

from p2pfl.core.parameters import Vector
from p2pfl.errors import ConfigError
from p2pfl.loop.background.arrays import ArrayWeights
from p2pfl.loop.background.learner import LoopLearner
from p2pfl.node import Node
from p2pfl.ports import Checkpoint
from p2pfl.support.pages import page_out

if TYPE_CHECKING:
    from p2pfl.learning.pytorch.weights import ModuleWeights


class Aside(NamedTuple):
    """A copy of a module's own weights.

    Attributes:
        differs: returns whether the module has other parameters now.
        is_swapped: whoever made the copy has also written the model to show.
    """

    write_back: Callable[[], None]
    differs: Callable[[], bool]
    is_swapped: bool = False


class ScriptModel:
    """A model that is changed in place, as a torch module is; it belongs to the script's thread.

    Attributes:
        is_showing: the script holds a model to evaluate or save, and its own is set aside.
        shown: the model last shown, until the next step; a report after `mixed` is still of it.
        at_meeting: the own weights as of the latest meeting, until the next step.
        keeps_edits: what is written into the shown parameters counts, as from a trainer's hooks.
        edits: what the script had written into its parameters, while the node's take their place.
        is_outdated: a script with arrays has yet to be given those of the node's checkpoint.
        is_final: gossip is closed, so the result replaces even arrays.
    """

    def __init__(self, given: Any, learner: LoopLearner, node: Node) -> None:
        self.is_showing = False
        self.shown: Checkpoint | None = None
        self.at_meeting: Aside | None = None
        self.keeps_edits = self.is_outdated = self.is_final = False
        self.edits: dict[str, Any] = {}
        self._aside: Aside | None = None  # None in gossip, where the node has the own weights
        self._synced: Vector | None = None  # what `sync` has given as arrays, until the next step
        self._edits_before: dict[str, Any] | None = None  # as of `show_own`
        self._given = given
        self._learner = learner
        self._weights = cast("ModuleWeights", learner.weights)  # arrays are never set aside
        self._node = node

    def held(self) -> Any:
        """Return the model, in the form in which the script has joined with it."""
        return self._given

    def as_arrays(self) -> ScriptArrays:
        """Return this model for `Swarm.mix`, or raise a `ConfigError`."""
        raise ConfigError("swarm.mix() is for arrays; a torch module needs swarm.step()")

    def evaluated(self, *, is_best: bool) -> Vector | None:
        """Return the weights that a report is of; a copy is made only for the best so far."""
        if self.shown is not None:
            return self.shown.weights
        return self.copy() if is_best and self._synced is None else self._synced

    def copy(self) -> Vector:
        """Return the shared values, (d,) float32, in the node's scratch space."""
        copy = self._weights.read(self._node.scratch(4 * self._weights.layout.size).view("float32"))
        page_out(copy)
        return copy

    def copy_aside(self) -> Aside:
        """Return such a copy for `show`."""
        weights, own = self._weights, self.copy()
        return Aside(partial(weights.write, own), partial(weights.differs_from, own))

    # --- transitions -----------------------------------------------------------------------------

    def show(
        self, kept: Checkpoint, set_aside: Callable[[], Aside] | None = None, *, is_earlier: bool
    ) -> Any:
        """Put another model in place of the own one, and return it as `held` does.

        Args:
            set_aside: copies the own weights; None if the node has them.
            is_earlier: it is not the present model, and so fits only the local values of its time.
        """
        self.shown = kept
        self._aside = set_aside() if set_aside else None
        self.is_showing = True  # first, so that an interrupted write is put back too
        if not (self._aside and self._aside.is_swapped):
            self._weights.write(kept.weights)
        if is_earlier:
            self._weights.restore(kept.learner)
        self._weights.on_shown()
        return self.held()

    def show_own(self) -> None:
        """The own weights are the model to show; `put_back` undoes writes to them all the same."""
        self._edits_before = self._learner.edits()
        self._weights.on_shown()

    def put_back(self) -> None:
        """Undo `show`; what the script has written into buffers and local values stays."""
        before, self._edits_before = self._edits_before, None
        if before is not None and self._learner.edits():
            with self._weights.keeping_writes():
                self._learner.load(self._node.state)
            self.edits = before
        if self.is_showing:
            self._write_own()
            self._stop_showing()
        self.redo_edits()

    def on_step(self) -> None:
        """Go back to the own weights, and forget all models that were shown."""
        self.put_back()
        self.shown = self.at_meeting = self._synced = None

    def load_common(self, common: Vector) -> None:
        """Write the common model."""
        self._stop_showing()
        self._weights.write(common)

    def discard_changes(self) -> None:
        """Give up all that is set aside, and reset the local values; the caller loads the rest."""
        self._stop_showing()
        self.at_meeting, self.edits = None, {}
        self._learner.restore_local()

    def keep_if_loaded(self) -> bool:
        """After a meeting, return whether the script has loaded weights in it, which then stay."""
        if self._aside is None or self.shown is None:
            return False
        self.at_meeting = self.at_meeting or self._aside
        if is_loaded := self._weights.differs_from(self.shown.weights):
            self._stop_showing()
        return is_loaded

    @contextmanager
    def unloaded(self, own: Aside | None, *, puts_back: bool) -> Iterator[None]:
        """A block without the file that the script has loaded; `puts_back` loads it again after.

        Args:
            own: what takes the file's place; with None, the caller sees to that.
        """
        with self._weights.undoing() if puts_back else nullcontext():
            if own is not None:
                self.is_showing, self._aside = True, own
                self._weights.on_shown()  # the buffers of a loaded file go with its weights
                self.put_back()
            yield

    def _stop_showing(self) -> None:
        self.is_showing, self._aside, self.keeps_edits = False, None, False
        self._edits_before = None

    def _write_own(self) -> None:
        shown, weights = self.shown, self._weights
        of_hooks = weights.edits(shown.weights) if shown and self.keeps_edits else {}
        with weights.keeping_writes():
            if self._aside:
                self._learner.restore_local()
                self._aside.write_back()
            else:
                if shown and not shown.provenance.has_mean:
                    self._learner.restore_local()
                self._learner.load(self._node.state)
            if of_hooks:
                weights.redo(of_hooks)

    # --- changing the own weights outside a step -------------------------------------------------

    def sync(self, edits: dict[str, Any]) -> Any:
        """Load the node's weights, set these edits aside, and return the model."""
        if edits or not self._learner.is_loaded(self._node.state) or self._learner.has_peers:
            self._learner.load(self._node.state)
            self.edits = edits
        return self.held()

    def redo_edits(self) -> None:
        """Add the edits that are set aside."""
        if self.edits:
            self._weights.redo(self.edits)
            self.edits = {}

    def between_steps(self) -> AbstractContextManager[None]:
        """Give a block outside a step, in which the node adds to the own weights."""
        return nullcontext()

    def change_in_place(self, change: Callable[[], None]) -> None:
        """Make a change that is of use only if the script sees it at once."""
        change()


class ScriptArrays(ScriptModel):
    """Arrays, which the node cannot change: the script trains on from what `Swarm.mix` returned.

    So other models are shown beside its own, and nothing is set aside.
    """

    def __init__(self, arrays: ArrayWeights, learner: LoopLearner, node: Node) -> None:
        super().__init__(None, learner, node)
        self._arrays = arrays
        self._owed: Vector | None = None

    def take(self, arrays: Any) -> bool:
        """Take what the script has trained; False if that gives way to the checkpoint."""
        if self.is_outdated:
            self.is_outdated = False
            return False
        self._arrays.take(arrays)
        if self._owed is not None:
            self._arrays.write(self._arrays.read() + self._owed)
            self._owed = None
        return True

    def held(self) -> Any:
        """See `ScriptModel`."""
        return self._arrays.tree()

    def as_arrays(self) -> ScriptArrays:
        """See `ScriptModel`."""
        return self

    def show(
        self, kept: Checkpoint, set_aside: Callable[[], Aside] | None = None, *, is_earlier: bool
    ) -> Any:
        """Return that model as new arrays."""
        if self.is_final:
            return super().show(kept, is_earlier=is_earlier)
        self.is_showing, self.shown = True, kept
        return self._arrays.tree(kept.weights)

    def _write_own(self) -> None:
        """Write nothing, since the script still has its own arrays."""

    def sync(self, edits: dict[str, Any]) -> Any:
        """Return the node's weights as new arrays."""
        if self.is_final:
            return super().sync(edits)
        self._synced = self._node.state.weights.copy()
        return self._arrays.tree(self._synced)

    @contextmanager
    def between_steps(self) -> Iterator[None]:
        """Keep what the block adds, for the next `take`."""
        before = self._arrays.read()
        yield
        added = self._arrays.read() - before
        self._owed = added if self._owed is None else self._owed + added

    def change_in_place(self, change: Callable[[], None]) -> None:
        """Skip the change, since the script would not see it."""


def script_model(given: Any, learner: LoopLearner, node: Node) -> ScriptModel:
    """Return the owner of what a script has joined with."""
    if isinstance(learner.weights, ArrayWeights):
        return ScriptArrays(learner.weights, learner, node)
    return ScriptModel(given, learner, node)
