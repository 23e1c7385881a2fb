"""Whether the extra `media` is installed, found out without importing it."""

from __future__ import annotations

from importlib.util import find_spec

from p2pfl.errors import ConfigError

INSTALL = "pip install 'p2pfl-node[media]'"

_TEXT = {"torch": "torch", "transformers": "transformers"}
_PACKAGES = {"text": _TEXT, "image": _TEXT | {"PIL": "pillow"}}
"""For each kind of backbone, module -> its package."""


def missing_packages(kind: str) -> list[str]:
    """The packages that a pretrained backbone of this kind needs, and that are not installed."""
    return [package for module, package in _PACKAGES[kind].items() if find_spec(module) is None]


def require_extra(kind: str, what: str) -> None:
    """Raises `ConfigError`, with the command that installs them, if packages are missing."""
    if missing := missing_packages(kind):
        raise ConfigError(f"{what} needs {', '.join(missing)}; run: {INSTALL}")
