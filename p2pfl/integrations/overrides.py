"""Wraps methods of a trainer's objects, where it offers no hook. Classes are never changed."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from p2pfl.errors import ConfigError

_WORKING = "lightning 2.4 to 2.6, and transformers 4.50 to 5.27"


def require(owner: Any, *names: str) -> None:
    """Raise a `ConfigError` unless a trainer's object has these members, which may be private."""
    for name in names:
        if not hasattr(owner, name):
            raise ConfigError(
                f"SwarmCallback: wait_for= needs {type(owner).__name__}.{name}, which this release "
                f"of the trainer lacks; it works with {_WORKING}, so install one of those, or "
                "upgrade p2pfl"
            )


class Overrides:
    """Those of one training."""

    def __init__(self) -> None:
        self._made: list[_Override] = []

    def add(self, owner: Any, name: str, wrapper: Callable[..., Any]) -> None:
        """Have calls of a method go to `wrapper(method, *arguments)`.

        Raises:
            ConfigError: this release of the library has no such method.
        """
        require(owner, name)
        self._made.append(_Override(owner, name, wrapper))

    def undo(self) -> None:
        """Give all objects their methods back."""
        while self._made:
            self._made.pop().undo()


class _Override:
    def __init__(self, owner: Any, name: str, wrapper: Callable[..., Any]) -> None:
        self._owner, self._name = owner, name
        self._earlier = vars(owner).get(name)
        self._call = partial(wrapper, getattr(owner, name))
        setattr(owner, name, self)

    def __call__(self, *arguments: Any, **options: Any) -> Any:
        return self._call(*arguments, **options)

    def __reduce__(self) -> tuple[Any, ...]:
        """A copy, as in a loader's spawned worker, has no node and gets the plain method."""
        return partial, (getattr(type(self._owner), self._name), self._owner)

    def undo(self) -> None:
        delattr(self._owner, self._name)
        if self._earlier is not None:
            setattr(self._owner, self._name, self._earlier)
