"""The roster of secure sums, as a TOML file that people write.

Its table `sites` has a line `north = "NODE-ID"` for each site. `colluding` may stand above it.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

from p2pfl.errors import ConfigError
from p2pfl.lan.credentials.keys import parse_node
from p2pfl.products.sums.rules.question import Roster
from p2pfl.support.files import errors_of, read_user_file
from p2pfl.support.text import one_line
from p2pfl.support.toml import parse_toml

_BYTES_MAX = 1 << 20
_NAME_MAX = 64
_FORM = 'write [sites], then a line such as north = "NODE-ID" for each; `p2pfl id` prints the id'


def read_roster(path: Path) -> Roster:
    """Read a roster file.

    Raises:
        ConfigError: it cannot be read, or is no roster.
    """
    data = read_user_file(path, "--roster", _BYTES_MAX)
    with errors_of(f"--roster {path}"):
        return _roster(parse_toml(data))


def _roster(values: dict[str, Any]) -> Roster:
    sites = values.get("sites")
    if not isinstance(sites, dict):
        raise ConfigError(f"it lists no sites; {_FORM}")
    if unknown := sorted(values.keys() - {"sites", "colluding"}):
        raise ConfigError(f"unknown key '{unknown[0]}'; a roster has `colluding` and [sites]")
    if not isinstance(sites.get("colluding", ""), str):
        raise ConfigError("`colluding` stands among the sites; move it above [sites]")
    colluding = values.get("colluding", 1)
    if type(colluding) is not int:
        raise ConfigError("colluding must be a whole number of sites, such as 1")
    names: dict[str, str] = {}
    for given, text in sites.items():
        name = one_line(given).strip()
        if not 0 < len(name) <= _NAME_MAX or name in names.values():
            raise ConfigError(f"each site needs a name of its own, of 1 to {_NAME_MAX} characters")
        site = _id_of(name, text)
        if site in names:
            raise ConfigError(f"{names[site]} and {name} have the same id; each site makes its own")
        names[site] = name
    return Roster(names, colluding)


def _id_of(name: str, text: object) -> str:
    if isinstance(text, dict):
        raise ConfigError(f"site {name}: put a name that has a dot in double quotes")
    if not isinstance(text, str):
        raise ConfigError(f"site {name}: put its id in double quotes")
    with errors_of(f"site {name}"):
        return parse_node(text)
