"""What the node's commands need of the products, for a table or a study; see `product_loader`."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol, cast

from p2pfl import product_loader

if TYPE_CHECKING:
    from p2pfl.config import TableConfig
    from p2pfl.prediction.following import Following
    from p2pfl.prediction.server import Server
    from p2pfl.storage.model_file import SavedModel


class _ExportOnnx(Protocol):
    def __call__(
        self,
        source: Path,
        out: Path,
        *,
        model: str | None,
        levels: tuple[Path, ...],
        overwrite: bool,
        as_json: bool,
        quiet: bool,
    ) -> None: ...


class _InviteToStudy(Protocol):
    def __call__(
        self,
        path: Path,
        out: Path | None,
        hosts: Sequence[str],
        key_file: str | None,
        *,
        overwrite: bool,
        as_json: bool,
    ) -> None: ...


class _News(Protocol):
    def lines(self, status: Mapping[str, Any], now: float) -> list[str]: ...
    def last_lines(self) -> list[str]: ...


class _Study(Protocol):
    @property
    def name(self) -> str: ...


class _Products(Protocol):
    export_onnx: _ExportOnnx
    invite_to_study: _InviteToStudy
    RosterNews: Callable[[Any, Path], _News]  # takes the role's `sums`, which a product has made
    approved_study: Callable[[Path], _Study | None]
    table_server: Callable[
        [Path, str | None, SavedModel, TableConfig, int, Sequence[str]],
        tuple[Following[Any], Server[Any]],
    ]


products = cast(_Products, product_loader)
