"""What a sweep needs to know its finished runs again after an upgrade.

`defaults_0_2.json` holds the keys of a scenario in 0.2 with their defaults; a list of tables has
one example. It never changes: run ids are computed from it.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

INDEX_OF_0_1 = "sweep.json"
"""Marks the folder of a sweep of 0.1, and has digests of the files that its scenario names."""


def defaults_of_0_2() -> dict[str, Any]:
    """The keys of a scenario with their defaults."""
    found: dict[str, Any] = json.loads(Path(__file__).with_name("defaults_0_2.json").read_bytes())
    return found


def defaults_of_0_1() -> dict[str, Any]:
    """The values of those keys that describe what 0.1 did unless it was told otherwise."""
    found = defaults_of_0_2()
    found["node"]["gossip"]["codec"] = "float32"
    found["node"]["train"] |= {"weighting": "equal", "rest_s": 0.0}
    return found


def has_same_files(index: Mapping[str, Any]) -> bool:
    """Whether the files that a sweep of 0.1 read are as they were.

    Raises:
        OSError: one of them cannot be read.
    """
    return all(
        Path(name).is_file() and hashlib.sha256(Path(name).read_bytes()).hexdigest()[:16] == digest
        for name, digest in index["files"].items()
    )
