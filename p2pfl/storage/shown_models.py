"""What a desk gets of a node's models, which is no more than its members are told anyway.

A model leaves the device with its shared weights alone: without local layers, frozen weights, the
optimizer's state or rate, addresses, or marks of the data. A node with private scores shows none,
nor a model that they have picked, and the result is chosen among what is left. A node with privacy
shows no kept model from before that.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

from p2pfl.config import NodeConfig
from p2pfl.core.results.listing import Listed, Listing
from p2pfl.core.results.node_state import NodeState
from p2pfl.core.results.provenance import BEST, LATEST, Provenance
from p2pfl.errors import ConfigError, StateError
from p2pfl.ports import MODEL, TIED, UNWRAPPED, Checkpoint, own_prefixes, renamed
from p2pfl.storage import checkpoint_file, privacy_mark, provenance_text
from p2pfl.storage.checkpoint_file import KEPT_AS, LACKS_LOCAL, MODELS, NEWEST, CheckpointFile
from p2pfl.storage.kept_models import list_models

_ID = re.compile(r"[0-9A-Za-z_-]{1,64}")
_TRIES = 3
_BATCH_COUNTER = "num_batches_tracked"
"""BatchNorm's, which `load_state_dict` does not miss."""
_WITHOUT_SCORES = [
    "clock_at",
    "contributors",
    "steps_apart",
    "sealed",
    "run",
    "trained_by",
    "has_mean",
    "is_of_gossip_loop",
    "new_data_age",
    "keeps_absent",
]
"""The fields of a provenance that no private score has had a say in."""


class ShownModel(NamedTuple):
    """One model on its way to a desk.

    Attributes:
        description: its `name`, the `id` of its file, and the names of its `local` arrays.
        chunks: those of its file.
    """

    description: Mapping[str, Any]
    chunks: Iterator[bytes]


class ShownModels:
    """The models of a state directory at one moment; reading them blocks.

    Attributes:
        listing: those that a desk may see.
    """

    def __init__(self, state_dir: Path, config: NodeConfig) -> None:
        self._state_dir, self._config = state_dir, config
        self._whole = whole = list_models(state_dir)
        scores = (model.provenance.score for model in whole.models)
        self._hides_scores = config.hides_test_results or any(s and s.is_private for s in scores)
        models = [
            replace(model, provenance=self._shown(model.provenance))
            for model in whole.models
            if self._may_leave(model)
        ]
        self.listing = Listing(models, whole.damaged)

    def _may_leave(self, model: Listed) -> bool:
        if not _ID.fullmatch(model.id) or (self._hides_scores and model.reason == BEST):
            return False
        if model.reason == LATEST or not self._config.privacy.is_on:
            return True
        own, latest = (
            privacy_mark.read(Path(one.path)) or "" for one in (model, self._whole.latest or model)
        )
        # steps without noise that the present model has too go to every peer in any case
        return bool(privacy_mark.guarantee_of(own) or not privacy_mark.guarantee_of(latest))

    def _shown(self, provenance: Provenance) -> Provenance:
        state, score = provenance.node_state, provenance.score
        if self._hides_scores or (score is not None and score.is_private):
            kept = {name: getattr(provenance, name) for name in _WITHOUT_SCORES}
            decided = NodeState(
                retirements=state.retirements, denials=state.denials, excluded=state.excluded
            )
            return Provenance(provenance.at, provenance.age, node_state=decided, **kept)
        provenance = replace(provenance, progress="", score_history="")
        return provenance.with_node_state(
            data_mark="", experiment=None, members=(), training_time=None
        )

    def shown_text(self, encoded: str) -> str:
        """Return what a desk may see of an encoded provenance."""
        provenance = provenance_text.decode({provenance_text.KEY: encoded})
        return provenance_text.encode(self._shown(provenance))

    def entries(self) -> list[list[Any]]:
        """Return the listing as JSON values, which `read_listing` reads."""
        return [
            [one.id, one.reason, provenance_text.encode(one.provenance), one.layout, one.nbytes]
            for one in self.listing.models
        ]

    def has_id(self, choice: str | None) -> bool:
        """Return whether a choice is the id of a kept model, which no newer file replaces."""
        kept = (model.id for model in self.listing.models if model.reason != LATEST)
        return choice is not None and choice.lower() in kept

    def check_not_withheld(self, choice: str) -> None:
        """Raise `ConfigError` for a model that stays on the device."""
        is_withheld = self._whole.find(choice) is not None and self.listing.find(choice) is None
        if is_withheld or (self._hides_scores and choice.lower() == BEST):
            raise ConfigError(
                f"model '{choice}' stays on this member's device, since no privacy budget covers "
                "it; choose another that `p2pfl models` lists"
            )

    def load(self, choice: str | None, table_fact: str) -> tuple[ShownModels, ShownModel | None]:
        """List the models anew, and read one of them; by default the swarm's result.

        Args:
            table_fact: the key of the metadata by which the model of a table is known.

        Returns:
            The new listing, and the model unless there is no such one.

        Raises:
            ConfigError: it is withheld or damaged, or may be missing for that reason.
        """
        for _ in range(_TRIES):  # the node may replace the file meanwhile
            now = ShownModels(self._state_dir, self._config)
            if choice is None and (damage := now.listing.damaged_result()):
                raise StateError(f"{damage}; it may hold the result, so choose one with --model")
            now.check_not_withheld(name := (choice or now.listing.default).lower())
            if (listed := now.listing.find(name)) is None:
                return now, None
            with suppress(OSError):
                found = checkpoint_file.read(Path(listed.path), training=False)
                if provenance_text.decode(found.about).at == listed.provenance.at:
                    return now, _outgoing(found, listed, name, is_table=table_fact in found.about)
        raise StateError(f"model '{name}' cannot be read just now; repeat the command")


def _outgoing(found: CheckpointFile, listed: Listed, name: str, *, is_table: bool) -> ShownModel:
    saved = found.saved
    local = {key: array for key, array in saved.learner.items() if key.startswith(MODEL)}
    sent = {key: array for key, array in saved.learner.items() if key in (TIED, UNWRAPPED)}
    if is_table:  # a table's entries only say how its numbers are written
        sent, local = sent | local, {}
    counts = saved.age, saved.own_steps, saved.cycles
    weights = saved.as_model(name).weights
    model = Checkpoint(weights, None, None, *counts, learner=sent, provenance=listed.provenance)
    lacking = (key.removeprefix(MODEL) for key in local if not key.endswith(_BATCH_COUNTER))
    names = list(renamed(dict.fromkeys(lacking), own_prefixes(sent)))
    more = {} if listed.reason == LATEST else {KEPT_AS: listed.reason}
    if names:
        more[LACKS_LOCAL] = json.dumps(names)
    about = {key: text for key, text in found.about.items() if key != "rates"}
    found = replace(found, about=about)
    return ShownModel({"name": name, "id": listed.id, "local": names}, found.chunks_as(model, more))


# --- at the desk ----------------------------------------------------------------------------------


def read_listing(answer: Mapping[str, Any]) -> Listing:
    """Read a member's untrusted `entries`; each path is relative to its state directory.

    Raises:
        ValueError, TypeError, LookupError, AttributeError: they are malformed.
    """
    models = [
        Listed(
            name,
            file_of(name),
            str(reason),
            provenance_text.decode({provenance_text.KEY: provenance}),
            str(layout),
            int(nbytes),
        )
        for name, reason, provenance, layout, nbytes in answer["models"]
    ]
    return Listing(models, {str(name): str(text) for name, text in answer["damaged"].items()})


def file_of(model_id: str) -> Path:
    """Return where a state directory has the model with an untrusted id, or raise `ValueError`."""
    if not _ID.fullmatch(model_id):
        raise ValueError("a model's id is malformed")
    return Path(NEWEST) if model_id == LATEST else Path(MODELS, f"{model_id}.safetensors")


def write_headers(folder: Path, listing: Listing) -> None:
    """Give each model that a folder lacks a file without weights, so that `list_models` has it."""
    for model in listing.models:
        if not (path := folder / model.path).exists():
            about = {"layout": model.layout, KEPT_AS: model.reason}
            about[provenance_text.KEY] = provenance_text.encode(model.provenance)
            with path.open("wb") as file:
                checkpoint_file.write(file, {}, about)
