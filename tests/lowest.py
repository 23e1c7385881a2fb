"""Prints the lowest versions that pyproject.toml allows, as constraints for `make test-lowest`."""

import re
import tomllib
from pathlib import Path

EXTRAS = ("all", "demo", "watch")
OF_THEIR_TIME = ("pyparsing<3.3",)
"""Later releases warn about how the oldest matplotlib calls them, and warnings fail a test."""


def lowest(requirement: str) -> str:
    """`name==version` with the requirement's marker; every requirement has a lower bound."""
    bounds, semicolon, marker = requirement.partition(";")
    found = re.match(r"([\w.-]+)>=([\d.]+)", bounds)
    assert found, f"{requirement} has no lower bound"
    return f"{found[1]}=={found[2]}{semicolon}{marker}"


if __name__ == "__main__":
    project = tomllib.loads((Path(__file__).parents[1] / "pyproject.toml").read_text())["project"]
    optional = [one for extra in EXTRAS for one in project["optional-dependencies"][extra]]
    pins = {lowest(one) for one in (*project["dependencies"], *optional)} | {*OF_THEIR_TIME}
    print(*sorted(pin for pin in pins if not pin.startswith("torch==")), sep="\n")  # noqa: T201
