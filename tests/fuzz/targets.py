"""All targets by name."""

from __future__ import annotations

from tests.fuzz.access import ACCESS
from tests.fuzz.feeding import Target
from tests.fuzz.files import FILES
from tests.fuzz.keys import KEYS
from tests.fuzz.peers import PEERS
from tests.fuzz.updates import UPDATES

TARGETS: dict[str, Target] = PEERS | FILES | KEYS | ACCESS | UPDATES
