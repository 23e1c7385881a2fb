"""A site's configuration under a study.

Whatever concerns only the device is the site's to choose, and it may always send less. Any other
setting must be the study's, so that a new key of the configuration is refused until it is listed.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import product
from pathlib import Path
from typing import Any

from p2pfl.build import config_from_options
from p2pfl.config import DeviceConfig, TableConfig
from p2pfl.config.auto import AUTO
from p2pfl.config.configuring import put
from p2pfl.errors import ConfigError
from p2pfl.products.study.approval import SPEC_FILE, TASK_FOLDER, state_dir_for
from p2pfl.products.study.own_choices import OwnChoices
from p2pfl.products.study.study import Study
from p2pfl.products.tables.columns.table import Table, name_key
from p2pfl.products.tables.task.resuming import with_earlier_options
from p2pfl.runtime.privacy import study_hours
from p2pfl.storage import state_files
from p2pfl.storage.identity import STUDY_FOLDER
from p2pfl.support import shell
from p2pfl.support.text import nfc
from p2pfl.support.units import list_text

ROSTER_FILE = "roster.toml"

_OWN = (
    *("name", "state_dir", "bind", "port", "advertise", "peers", "mdns", "interfaces"),
    *("deny", "deny_list", "page", "tensorboard", "kept_models_bytes", "change_protection"),
    *("checkpoint_every_s", "checkpoint_bytes_per_day", "checkpoint_share", "check_memory"),
    *("seed", "threads", "device", "precision", "nice", "step_s", "gossip.codec"),
    *("throttle", "limits", "membership", "status", "stop.wait_minutes", "stop.run_number"),
    *("privacy.directory", "privacy.data", "privacy.records", "privacy.hours"),
    *("stop.next_run", "table", "gossip.on_device"),
)
"""The keys and tables of keys that are a site's own, but for those below."""
_OF_THE_STUDY = tuple(
    f"table.{key}"
    for key in ("label", "negative", "kind", "spec", "outline", "holdout", "subgroup")
)
_OWN_WITH_SUMS = ("roster", "approve_all")
_SMALLER_IS_STRICTER = ("privacy.epsilon", "privacy.delta")


def has_roster_file(config: DeviceConfig) -> bool:
    """Whether a site of a study with secure sums has given a `--roster` of its own."""
    return Path(config.roster or "").parts[-2:] != (STUDY_FOLDER, ROSTER_FILE)


def configure(study: Study, data: Path | None, own: Mapping[str, Any]) -> DeviceConfig:
    """Return the configuration of a site's node.

    Args:
        data: the site's table, folder or other data.
        own: the site's settings, nested as in a TOML file.

    Raises:
        ConfigError: the site is not listed, or a setting is wrong or disagrees with the study.
    """
    given = dict(_flattened(own))
    given["name"] = site = _site(study, given.get("name"))
    given["state_dir"] = given.get("state_dir") or str(state_dir_for(study, site))
    fixed = _of_study(study, data, Path(str(given["state_dir"])))
    agreed = _config(fixed | {"name": site})
    values = dict(fixed)
    for key, value in given.items():
        if not _is_own(study, key):
            _check_agrees(study, agreed, key, value)
        # an equal value keeps the study's own spelling,
        # but a kind that the site repeats says that the column names no people
        if _is_own(study, key) or key in (*_SMALLER_IS_STRICTER, "table.kind"):
            values[key] = value
    return _config(values)


def _site(study: Study, name: object) -> str:
    listed = list_text(study.sites, len(study.sites))
    if name is None:
        raise ConfigError(f"say which site this is with --name; the study has {listed}")
    for site in study.sites:
        if site.casefold() == nfc(str(name)).casefold():
            return site
    raise ConfigError(f"the study has no site '{name}'; give --name with one of {listed}")


def _of_study(study: Study, data: Path | None, state_dir: Path) -> dict[str, Any]:
    """Return the settings that follow from the study, by their dotted keys."""
    folder = state_dir.absolute() / STUDY_FOLDER
    values: dict[str, Any] = {
        "swarm": study.swarm,
        "study": study.digest,
        "fault_model": study.fault_model,
        "privacy.epsilon": study.epsilon,
        "stop.minutes": study.minutes,
    }
    if study.method == "sums":
        values["roster"] = str(folder / ROSTER_FILE)
    else:
        values["stop.members"] = len(study.sites)
        values["stop.sites"] = study.sites
        if study.epsilon is not None:
            values["privacy.members"] = len(study.sites)
            values["privacy.hours"] = study_hours(study.minutes)
    if (spec := study.spec) is None:
        values["task"] = str(folder / TASK_FOLDER / Path(str(study.task)).name)
    else:
        values |= {
            "task": str(data),
            "table.label": spec.label.name,
            "table.negative": spec.negative,
            "table.outline": str(folder / SPEC_FILE),
            "table.spec": str(folder / SPEC_FILE) if study.is_pinned else None,
            "table.holdout": study.holdout,
            "table.subgroup": study.subgroups,
        }
    return {key: value for key, value in values.items() if value is not None}


def _is_own(study: Study, key: str) -> bool:
    if key in _OF_THE_STUDY:
        return False
    if study.method == "sums" and key in _OWN_WITH_SUMS:
        return True
    return key in _OWN or key.partition(".")[0] in _OWN


def _check_agrees(study: Study, agreed: DeviceConfig, key: str, value: Any) -> None:
    """Raise `ConfigError` unless a site's setting is the study's, or stricter."""
    theirs: Any = agreed
    for part in key.split("."):
        if part not in getattr(type(theirs), "model_fields", ()):
            _config({"task": "any", key: value})  # it names the nearest known key
        table, theirs = theirs, getattr(theirs, part, None)
    # A number that is given is no longer adapted, even if it equals the default.
    if part in getattr(table, "AUTO_KEYS", ()) and (value == AUTO or type(theirs) in (int, float)):
        theirs = AUTO
    if key == "table.kind" and study.spec is not None:
        described = (study.spec.label, *study.spec.columns)
        theirs = tuple(f"{one.name}={one.kind}" for one in described)
        if set(_comparable(value)) <= set(_comparable(theirs)):
            return
    if _comparable(value) == _comparable(theirs):
        return
    if key in _SMALLER_IS_STRICTER and (number := _number(value)) is not None:
        if key == "privacy.epsilon" and theirs is None and study.spec and study.method == "model":
            raise ConfigError(
                "the study has no epsilon, and a private site cannot mix with the others; ask for "
                "an amended study, or send less with --no-share-stats"
            )
        if theirs is None or number <= theirs:
            return
    advice = "leave it out"
    if key == "stop.minutes":
        advice = (
            "leave --minutes out, since a time limit holds for all sites. Ctrl-C pauses this one"
        )
    raise ConfigError(f"{key} is {_shown(value)}, but the study has {_shown(theirs)}; {advice}")


def with_reading_options(
    study: Study, config: DeviceConfig, earlier: Study | None, approved: OwnChoices
) -> DeviceConfig:
    """Add the study's spellings of a missing value, and the site's options of its last start.

    Args:
        earlier: the study of that start, if it was another one.
        approved: the site's choices at its last approval.

    Raises:
        ConfigError: an option takes a column or a missing value away from the study.
    """
    assert study.spec is not None and config.state_dir is not None
    path = Path(config.state_dir)
    saved = state_files.read_task(path).get("table", {})
    kept = approved.table_options(has_started=bool(saved))
    table = TableConfig.model_validate(kept | config.table.model_dump(exclude_unset=True))
    missing = list(table.missing)
    if "missing" not in config.table.model_fields_set:
        last = saved.get("missing", table.missing)
        missing = [one for one in last if not earlier or one not in earlier.missing]
    # Naming the study's keys keeps those of an earlier study in this directory from coming back.
    keys = (key.removeprefix("table.") for key in _OF_THE_STUDY)
    update = {key: getattr(table, key) for key in keys}
    update["missing"] = tuple(dict.fromkeys((*study.missing, *missing)))
    table = with_earlier_options(table.model_copy(update=update), path)
    is_the_earlier_studys = earlier is not None and table.group == earlier.group
    if config.table.group is None and (table.group is None or is_the_earlier_studys):
        table = table.model_copy(update={"group": study.group})
    needed = {name_key(name): name for name in (study.spec.label.name, *study.spec.kinds)}
    ignored = [part for text in table.ignore for part in (text, *text.split(","))]
    for option, names in (("--ignore", ignored), ("--group", [table.group or ""])):
        if used := [needed[key] for key in map(name_key, names) if key in needed]:
            raise ConfigError(f"{option} names '{used[0]}', but the study uses it; leave that out")
    for kept_value, gap in product(table.not_missing, study.missing):
        if _name_same_cells(kept_value, gap):
            raise ConfigError(
                f"--not-missing names '{kept_value}', but the study counts '{gap}' as missing; "
                "give --set table.not_missing=[] in its place"
            )
    return config.model_copy(update={"table": table})


def check_group(study: Study, config: DeviceConfig, table: Table) -> None:
    """Raise `ConfigError` unless the site holds its rows out by the study's groups.

    Their column stays at the site, so a table that lacks it may have it under another name.
    """
    if study.group is None:
        return
    group, key = config.table.group or "", name_key(study.group)
    rule = f"the study holds out rows with the same '{study.group}' together"
    if name_key(group) != key and (not group or key in map(name_key, table.left_out)):
        raise ConfigError(
            f"{rule}, but this site has --group '{group}'; give --group {shell.quote(study.group)}"
        )
    if config.table.layout and not any(len(one.sizes) for one in table.groups):
        raise ConfigError(f"{rule}, but --layout {config.table.layout} has no patient; name one")


def _name_same_cells(first: str, second: str) -> bool:
    """Whether two values of the form [COLUMN=]TEXT apply to some cell both."""
    (column, _, text), (other_column, _, other) = first.rpartition("="), second.rpartition("=")
    is_apart = column and other_column and name_key(column) != name_key(other_column)
    return not is_apart and text.strip().casefold() == other.strip().casefold()


def _config(values: Mapping[str, Any]) -> DeviceConfig:
    nested: dict[str, Any] = {}
    for key, value in values.items():
        put(nested, key, value)
    return config_from_options({}, nested, where="options")


def _flattened(values: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    for key, value in values.items():
        if isinstance(value, Mapping):
            yield from _flattened(value, f"{prefix}{key}.")
        else:
            yield f"{prefix}{key}", value


def _number(value: Any) -> float | None:
    try:
        return float(value)
    except TypeError, ValueError:
        return None


def _comparable(value: Any) -> list[str]:
    """Return a value in a form in which "3", 3 and 3.0 are equal, and so are "a" and ["a"]."""
    items = value if isinstance(value, list | tuple) else [value]
    return sorted(name_key(str(one)) if _number(one) is None else str(float(one)) for one in items)


def _shown(value: Any) -> str:
    if value in (None, (), []):
        return "none"
    if value == "":
        return "empty"
    if isinstance(value, list | tuple):
        return list_text([_shown(one) for one in value], 8)
    return f"{value:g}" if isinstance(value, float) else str(value)
