"""The restrictions of a start that the next one must not forget: denials, addresses and limits.

They are a part of protection.json. A start that gives another value for one has chosen that value,
and only one that leaves the option out has forgotten it.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from pydantic import BaseModel, ConfigDict

from p2pfl.config import DeviceConfig
from p2pfl.errors import ConfigError
from p2pfl.lan.credentials import revocations
from p2pfl.support.units import list_text

type Forgotten = tuple[str, tuple[str, ...]]
"""The words that complete "state directory D ...", and the options that keep the restriction."""

_EVERYWHERE = ("", "0.0.0.0", "::")  # noqa: S104 (compared, not bound)
_LIMITS = {
    "data_plan": ("a data plan", "--data-plan"),
    "rate_bytes_per_s": ("a rate limit", "--rate"),
    "quiet_hours": ("quiet hours", "--quiet-hours"),
    "only_on_ac": ("a pause on battery", "--only-on-ac"),
    "only_when_load_below": ("a limit of load", "--only-when-load-below"),
}
"""The keys of `throttle`, each with its words and its option."""


class Restrictions(BaseModel):
    """What a start was told.

    Attributes:
        deny: the members of `--deny`, as they were typed.
        deny_list: an absolute path.
        listens: the options that kept the node from listening on every address.
        limits: the options of each key of `throttle` that limited the node.
    """

    model_config = ConfigDict(frozen=True)

    deny: tuple[str, ...] = ()
    deny_list: str | None = None
    listens: tuple[str, ...] = ()
    limits: dict[str, tuple[str, ...]] = {}

    @classmethod
    def of(cls, config: DeviceConfig) -> Restrictions:
        """Return those of a configuration."""
        listens: tuple[str, ...] = () if config.bind in _EVERYWHERE else ("--bind", config.bind)
        if not config.bind or listens:
            listens += _options("--interface", config.interfaces)
        limits = {
            key: _options(option, value)
            for key, (_, option) in _LIMITS.items()
            if (value := getattr(config.throttle, key))
        }
        deny_list = config.deny_list and str(Path(config.deny_list).absolute())
        return cls(deny=config.deny, deny_list=deny_list, listens=listens, limits=limits)

    def forgotten_by(self, config: DeviceConfig) -> Iterator[Forgotten]:
        """Yield the restrictions that a start with this configuration would drop."""
        yield from self._denials_forgotten_by(config)
        if self.listens and not (config.bind or config.interfaces):
            text = f"listened only on {self.listens[1]}, and this start would on every address"
            yield text, self.listens
        for key, (words, _) in _LIMITS.items():
            if key in self.limits and key not in config.throttle.model_fields_set:
                yield f"had {words}, and this start has none", self.limits[key]

    def _denials_forgotten_by(self, config: DeviceConfig) -> Iterator[Forgotten]:
        denied = {*config.deny, *_local_bans(config.deny_list)}
        if missing := [word for word in self.deny if word not in denied]:
            yield f"denied {list_text(missing)}, and this start would not", _each("--deny", missing)
        if self.deny_list is None:
            return
        had = f"had the deny list {self.deny_list}"
        if config.deny_list is None:
            yield f"{had}, and this start has none", ("--deny-list", self.deny_list)
        elif missing := sorted(_local_bans(self.deny_list) - denied):
            yield f"{had}, some of whose nodes the new one lacks", _each("--deny", missing)


def _local_bans(deny_list: str | None) -> set[str]:
    """Return the bare ids of a list, since the swarm keeps signed ones; none if it was moved."""
    with suppress(ConfigError):
        entries = revocations.read(Path(deny_list)) if deny_list else {}
        return {node for node, entry in entries.items() if not entry.proof}
    return set()


def _options(option: str, value: object) -> tuple[str, ...]:
    if isinstance(value, tuple):
        return _each(option, list(value))
    return (option,) if value is True else (option, str(value).removesuffix(".0"))


def _each(option: str, values: list[str]) -> tuple[str, ...]:
    return tuple(word for value in values for word in (option, value))
