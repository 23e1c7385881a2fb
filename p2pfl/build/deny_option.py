"""Finds whom `--deny` names, before the node starts."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from pathlib import Path

from p2pfl.core.membership.naming import find_member
from p2pfl.core.results.provenance import UNKNOWN
from p2pfl.errors import ConfigError
from p2pfl.lan.credentials.keys import kind_of, parse_node
from p2pfl.storage.kept_models import list_models
from p2pfl.support.presence import is_dir
from p2pfl.support.text import nfc, one_line

log = logging.getLogger(__name__)


def denied_ids(words: Sequence[str], state_dir: Path) -> tuple[str, ...]:
    """Return the ids for `--deny`; names and short ids are looked up in the node's checkpoint.

    Raises:
        ConfigError: a word is no id, and does not fit exactly one member.
    """
    return tuple(_denied_id(word, state_dir) for word in words)


def _denied_id(word: str, state_dir: Path) -> str:
    try:
        return parse_node(word)
    except ConfigError as error:
        if kind_of(word) is not None:  # a secret, which no message may repeat
            raise
        names = _saved_names(state_dir, word)
        if not names:
            raise ConfigError(
                f"--deny: a new state directory knows no names, and {error}; give the whole id, "
                "or start without it and use `p2pfl deny`"
            ) from None
        try:
            return find_member(word, names)
        except ConfigError as unknown:
            raise ConfigError(f"--deny: {unknown}, and {error}") from None


def _saved_names(state_dir: Path, word: str) -> dict[str, str]:
    """Return the names by id; a name that was denied does not pass to the device's successor."""
    latest = list_models(state_dir).latest if is_dir(state_dir) else None
    saved = latest.provenance if latest else UNKNOWN
    known = saved.node_state
    names = {one.node: one.name for one in known.retirements}
    names |= {one.node: one.name for one in known.denials}
    names |= {**saved.contributors, **saved.trained_by}
    names |= {one.node: one.name for one in known.members}
    namesakes = {node for node, name in names.items() if nfc(name) == nfc(word)}
    if len(namesakes) > 1 and len(excluded := namesakes.intersection(known.excluded)) == 1:
        (node,) = excluded
        log.warning(
            "--deny %s is taken as node %s, which was denied or retired before; to deny another "
            "of that name, give its id",
            one_line(word),
            node[:8],
        )
        return {node: names[node]}
    return names
