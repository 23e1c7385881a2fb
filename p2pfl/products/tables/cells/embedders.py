"""The backbones with which one site or command embeds its images and texts."""

from __future__ import annotations

from pathlib import Path

from p2pfl.config import TableConfig
from p2pfl.products import media
from p2pfl.products.media import Backbone, Embedder


class Embedders:
    """Opens each backbone once, when it is first asked for.

    Args:
        config: names them, and says where they and their embeddings are kept.
        quiet: show no progress.
        is_dry: open no pinned backbone; see `Embedder.dry`.
    """

    def __init__(self, config: TableConfig, *, quiet: bool = False, is_dry: bool = False) -> None:
        self._is_dry = is_dry
        self._names = {"image": config.image_model, "text": config.text_model}
        self._places = media.Places(
            cache=_path(config.embedding_cache), backbones=_path(config.backbones), quiet=quiet
        )
        self._named: dict[media.Kind, Embedder] = {}
        self._opened: dict[Backbone, Embedder] = {}

    def named(self, medium: media.Kind) -> Embedder:
        """That of the user's option, or the default.

        Raises:
            ConfigError: it cannot be had.
        """
        if medium not in self._named:
            found = media.named(medium, self._names[medium], self._places)
            self._named[medium] = self._opened.setdefault(found.backbone, found)
        return self._named[medium]

    def pinned(self, backbone: Backbone) -> Embedder:
        """That of a spec.

        Raises:
            ConfigError: it cannot be had, or the user's option names another.
        """
        if self._is_dry:
            return Embedder.dry(backbone, self._places.cache)
        if backbone not in self._opened:
            name = self._names[backbone.kind]
            self._opened[backbone] = media.pinned(backbone, name, self._places)
        return self._opened[backbone]

    def check(self, backbone: Backbone) -> None:
        """Raise as `pinned`, as far as that needs no download."""
        media.check_pinned(backbone, self._names[backbone.kind], self._places.backbones)

    def download_of(self, backbone: Backbone) -> str | None:
        """The name of what `pinned` would have to download, if anything."""
        return media.download_of(backbone, self._names[backbone.kind], self._places.backbones)


def _path(text: str | None) -> Path | None:
    return None if text is None else Path(text).expanduser()
