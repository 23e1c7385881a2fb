"""Whether a newcomer is an absent member that has lost its state directory, and so has a new id.

A name proves nothing, since all devices of one image have the same host name. To take another
device for the absent one would end the wait for its data, and the keeping of its classes. So a
namesake replaces a member only where nothing speaks against it. Otherwise the swarm goes on waiting
for that member, until an operator retires it.

A run by epochs gives away seats, by the steps in them; see `epochs/members/namesakes.py`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from itertools import combinations

_LEVELS_APART_MAX = 1
"""A count is stated by its bit length, so a few rows more or less can change that by one."""


def replaced_members(
    absent: Mapping[str, str],
    present: Mapping[str, str],
    *,
    were_together: Callable[[str, str], bool],
    levels_of: Callable[[str], bytes | None],
) -> set[str]:
    """Return the ids of the absent members whose place a present one has taken.

    Args:
        absent, present: names by id.
        were_together: whether two ids are known to have been members at the same time.
        levels_of: returns the bit length of a member's count of each class. It is empty if the
            member has stated none, and None if it cannot be asked.
    """
    found: set[str] = set()
    for name in set(absent.values()).intersection(present.values()):
        gone = [node for node, its_name in absent.items() if its_name == name]
        here = [node for node, its_name in present.items() if its_name == name]
        if len(here) > 1:  # several devices have this name
            continue
        if any(were_together(*pair) for pair in combinations([*gone, *here], 2)):  # or have had it
            continue
        levels = levels_of(here[0])
        found.update(node for node in gone if _may_be_same_data(levels_of(node), levels))
    return found


def _may_be_same_data(old: bytes | None, new: bytes | None) -> bool:
    if not old or new is None:  # there is nothing to compare
        return True
    if len(old) != len(new):  # the same device would state its classes again, after its first step
        return False
    return all(abs(one - other) <= _LEVELS_APART_MAX for one, other in zip(old, new, strict=True))
