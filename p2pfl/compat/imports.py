"""The import hook that brings back old module paths, and old names in today's modules.

It is asked only for modules of p2pfl. Its tables are read when the first of those is imported, so
`import p2pfl` stays instant.
"""

from __future__ import annotations

import importlib.util
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any


def install() -> None:
    """Put the hook in front of Python's own finders."""
    if _Finder not in sys.meta_path:
        sys.meta_path.insert(0, _Finder)


class _Finder:
    @classmethod
    def find_spec(
        cls, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if not name.startswith("p2pfl.") or name.startswith("p2pfl.compat"):
            return None
        from p2pfl.compat import names

        loader: Any
        if name.split(".")[1] in names.PRODUCTS:
            new = name.replace("p2pfl.", "p2pfl.products.", 1)
            loader = _Alias(new)
            return ModuleSpec(name, loader) if importlib.util.find_spec(new) else None
        if name in names.MOVED:
            loader = _Alias(names.MOVED[name])
            return ModuleSpec(name, loader)
        if name in names.MODULES:
            loader = _OldModule()
            return ModuleSpec(name, loader)
        if name not in names.AMENDED:
            return None
        others = (finder for finder in sys.meta_path if finder is not cls)
        spec = next(filter(None, (other.find_spec(name, path, target) for other in others)), None)
        if spec is not None:
            loader = _Amending(spec.loader)
            spec.loader = loader
        return spec


class _Alias:
    """Loads a moved module: the old path gives the very same module as the new one."""

    def __init__(self, new: str) -> None:
        self._new = new

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = importlib.import_module(self._new)


class _OldModule:
    """Loads a module of 0.1 whose names live elsewhere."""

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        from p2pfl.compat.forwarding import revive

        revive(module)


class _Amending:
    """Loads a module with its own loader, and then adds its old names."""

    def __init__(self, loader: Any) -> None:
        self._loader = loader

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: ModuleType) -> None:
        from p2pfl.compat.forwarding import amend

        assert module.__spec__ is not None
        module.__loader__ = module.__spec__.loader = self._loader
        self._loader.exec_module(module)
        amend(module)
