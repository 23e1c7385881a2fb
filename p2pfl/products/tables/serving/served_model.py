"""The model of a table that is served, with its backbones and its id."""

from __future__ import annotations

from functools import partial
from pathlib import Path

from p2pfl.config import TableConfig
from p2pfl.prediction.following import Following, Served, id_of
from p2pfl.products.tables.cells.embedders import Embedders
from p2pfl.products.tables.model.network import Network
from p2pfl.products.tables.model.predictor import Predictor, predictor_of
from p2pfl.storage.model_file import SavedModel

type ServedModel = Served[Predictor]


class ModelSource(Following[Predictor]):
    """Follows the model of a table.

    Args:
        path, choice: as in `read_model`.
        first: as for `Following`.
        embedders: for its backbones, which all its models share.

    Raises:
        ConfigError: there is no model, it is damaged, or it was not trained on a table.
    """

    def __init__(
        self,
        path: Path,
        choice: str | None = None,
        embedders: Embedders | None = None,
        first: SavedModel | None = None,
    ) -> None:
        make = partial(_served, path=path, embedders=embedders or Embedders(TableConfig()))
        super().__init__(path, lambda: choice, make, first)


def _served(saved: SavedModel, path: Path, embedders: Embedders) -> ServedModel:
    predictor = predictor_of(saved, path, embedders)
    predictor.load_backbones()
    return Served(predictor, saved, model_id(saved, predictor))


def model_id(saved: SavedModel, predictor: Predictor) -> str:
    """The id that all sites have for a sealed model; else a digest of spec and weights."""
    layout = Network(predictor.spec).layout
    return id_of(saved, layout.digest.encode() + layout.flatten(saved.arrays).tobytes())
