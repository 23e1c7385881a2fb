import hashlib

import pytest

from p2pfl.products import media
from tests.products.media.tiny import StandIn


class Backbones(StandIn):
    """Stands in for every backbone but `hashed`, and notes which pins were asked for."""

    def __init__(self):
        super().__init__()
        self.pins = []
        self._named = media.named

    def named(self, kind, name, places):
        if name == "hashed":
            return self._named(kind, name, places)
        digest = hashlib.sha256(f"{kind} {name}".encode()).hexdigest()[:32]
        backbone = media.Backbone(kind, name or "stand-in", digest, 16)
        return media.Embedder(backbone, self._load, side=8, cache=places.cache)

    def pinned(self, backbone, name, places):
        self.pins.append(backbone)
        if backbone == media.HASHED:
            return self._named("text", "hashed", places)
        return media.Embedder(backbone, self._load, side=8, cache=places.cache)


@pytest.fixture(autouse=True)
def backbones(monkeypatch):
    found = Backbones()
    monkeypatch.setattr(media, "named", found.named)
    monkeypatch.setattr(media, "pinned", found.pinned)
    return found
