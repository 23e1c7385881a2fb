"""The `ModelStore` of every node: what it keeps of a model, and within which budget."""

from __future__ import annotations

import errno
import logging
from collections.abc import Callable
from dataclasses import replace

from p2pfl.core.results.listing import Listed, Listing, model_id, surplus
from p2pfl.core.results.provenance import (
    LATEST,
    MEAN,
    REPLACED,
    SEALED,
    SHARED,
    Provenance,
    supersedes,
)
from p2pfl.errors import ConfigError, StateError
from p2pfl.ports import OPTIMIZER, Checkpoint, ModelFiles, StoredModel
from p2pfl.support.units import size_text
from p2pfl.support.wall_clock import elapsed_s, is_set

log = logging.getLogger(__name__)

_BUDGET_BYTES = 1e9
_BUDGET_MODELS = 3.5
"""The default budget is the larger of the two: room for the shared, the best and an earlier one."""
_FREE_MODELS = 5
"""So much of the disk stays free for the next checkpoint, which has moments too."""
_TICKS_S = 1.0
"""A smaller lead over the clock comes from readings at one instant, and is left to vanish."""


class KeptModels:
    """Keeps models in a node's files, and thins them out.

    Args:
        files: a state directory, or a simulated disk.
        budget_bytes: for all kept models; None is `default_bytes`, or more for a large model.
        wall: returns Unix seconds.
    """

    def __init__(
        self,
        files: ModelFiles,
        budget_bytes: float | None,
        wall: Callable[[], float],
        default_bytes: float = _BUDGET_BYTES,
    ) -> None:
        self.is_enabled = budget_bytes != 0
        self._files = files
        self._budget_bytes = budget_bytes
        self._default_bytes = default_bytes
        self._wall = wall
        self._has_warned = False
        self._now = max((model.provenance.at for model in files.listing().models), default=0.0)
        self._read_at = wall()

    def now(self) -> float:
        """Unix seconds that always grow, even if the device's clock is set back.

        They order the models. While they are ahead of the clock they keep its pace, so that their
        differences are still durations.
        """
        before, wall = self._read_at, self._wall()
        passed_s = elapsed_s(before, wall) if self._now > wall + _TICKS_S else 0.0
        self._read_at, self._now = wall, max(wall, self._now + max(passed_s, 1e-6))
        return self._now

    def today(self) -> float:
        """The Unix seconds to show as a date: the clock's, unless it has never been set."""
        wall = self._wall()
        return wall if is_set(wall) else self.now()

    def listing(self) -> Listing:
        """The models that fit this node."""
        models = self._files.listing().models
        return Listing([model for model in models if model.layout == self._files.layout.digest])

    def earlier(self, saved: Checkpoint) -> tuple[Checkpoint | None, Provenance | None]:
        """Return the shared model and describe the best, as `ModelStore.earlier` says."""
        if not self.is_enabled:
            return None, None
        listing = self.listing()
        best = listing.best.provenance if listing.best else None
        kept = Listing([model for model in listing.models if model.reason != LATEST]).shared
        if kept is None or supersedes(saved.provenance, kept.provenance):
            if not saved.provenance.is_shared:
                return None, best
            shared = without_training(saved)
            return replace(shared, weights=shared.weights.copy()), best
        try:
            return self.load(kept.id), best
        except (OSError, ConfigError) as error:
            log.warning("the last shared model is lost: %s", error)
            return None, best

    def load(self, choice: str) -> Checkpoint:
        """Load a model; see `ModelFiles.load`."""
        return self._files.load(choice).saved

    def find(self, choice: str) -> tuple[StoredModel, Listed | None]:
        """See `ModelStore`."""
        return self._files.load(choice), self._files.listing().find(choice)

    def keep(self, model: Checkpoint, reason: str) -> None:
        """Write a model, and delete those for which there is no room any more.

        Raises:
            OSError: it could not be written.
        """
        model = without_training(model)
        nbytes = model.weights.nbytes + sum(array.nbytes for array in model.learner.values())
        budget = self._budget_bytes
        if budget is None:
            budget = max(self._default_bytes, _BUDGET_MODELS * nbytes)
        if nbytes > budget and reason not in (SEALED, REPLACED):
            if self.is_enabled and not self._has_warned:
                log.warning(
                    "only the latest model is kept: one takes %s, and kept_models_bytes is %s",
                    size_text(nbytes),
                    size_text(budget),
                )
            self._has_warned = True
            return
        files = self._files
        with files.lock:
            if reason not in (SEALED, SHARED) and files.free_bytes() < _FREE_MODELS * nbytes:
                raise OSError(errno.ENOSPC, "the rest of the disk is left to checkpoints")
            files.write(model, reason)
            for unwanted in surplus(files.listing(), budget, self.now()):
                files.delete(unwanted)

    def keep_again(self, model: Checkpoint, reason: str) -> None:
        """Write a kept model anew with another provenance, in the layout that it has on the disk.

        Raises:
            OSError: it could not be read or written.
        """
        with self._files.lock:
            try:
                found = self._files.load(model_id(model.provenance))
            except (ConfigError, StateError) as error:
                raise OSError(errno.EIO, str(error)) from None
            saved = replace(found.saved, provenance=model.provenance)
            self._files.write_copy(replace(found, saved=saved), reason)


def without_training(saved: Checkpoint) -> Checkpoint:
    """A checkpoint as a kept model has it: without momentum, moments and peers."""
    saved = saved.as_model(MEAN)
    own = {name: array for name, array in saved.learner.items() if not name.startswith(OPTIMIZER)}
    return replace(saved, momentum=None, previous=None, correction=None, peers={}, learner=own)
