"""Says in words how two models differ.

A node that refuses a peer's layout attaches a description of its own: a compressed JSON object of
texts. It is untrusted, bounded, and used for nothing but the message.
"""

from __future__ import annotations

import hashlib
import json
import zlib
from itertools import takewhile
from operator import eq

from p2pfl.core.parameters import SQRT, Layout
from p2pfl.core.parameters.parameters import AmbiguousNames
from p2pfl.core.wire.messages import DESCRIPTION_BYTES_MAX

_TEXT_BYTES_MAX = 1 << 20
_SHOWN = 90
_SHAPE, _SIZE = "shape of ", "number of shared values"
_CLASSES = "classes"
_HIDDEN = "hidden"
_FROZEN = "frozen base"
_ROUNDING = (
    " (frozen values must be equal to the last bit; those that are drawn or computed need a fixed "
    "seed, and even then processors such as ARM and x86 may round them differently)"
)


def describe(layout: Layout) -> bytes:
    """Describe a layout in at most `DESCRIPTION_BYTES_MAX`; a huge one without its details."""
    for is_brief in (False, True):
        text = json.dumps([is_brief, _texts(layout, is_brief)]).encode()
        data = zlib.compress(text)
        if len(data) <= DESCRIPTION_BYTES_MAX and len(text) <= _TEXT_BYTES_MAX:
            return data
    return b""


def difference(layout: Layout, description: bytes) -> str:
    """The first difference to a peer's description; empty if that is unusable or shows none."""
    ours, theirs = _both(layout, description)
    for key in sorted(ours | theirs, key=lambda key: key == _SIZE):
        yours, other = ours.get(key, ""), theirs.get(key, "")
        if yours == other:
            continue
        if key.startswith(_SHAPE) and not (yours and other):
            who = "you" if yours else "they"
            return f"other model: only {who} share {key.removeprefix(_SHAPE)[:_SHOWN]}"
        equal = sum(takewhile(bool, map(eq, yours, other, strict=False)))
        start = equal - _SHOWN // 3 if equal > 2 * _SHOWN // 3 else 0
        both = f"yours {_excerpt(yours, start)}, theirs {_excerpt(other, start)}"
        hint = _ROUNDING if key == _FROZEN and _has_other_frozen_values(ours, theirs) else ""
        return f"other {key[:_SHOWN]}: {both}{hint}"
    return "" if list(ours) == list(theirs) else "other model: the same arrays in another order"


def fix(layout: Layout, description: bytes) -> str:
    """What to do if the sites differ in privacy, frozen values or perhaps classes; else empty."""
    ours, theirs = _both(layout, description)
    if _HIDDEN in ours and _HIDDEN in theirs and ours[_HIDDEN] != theirs[_HIDDEN]:
        return (
            "--epsilon trains a table's model without layers, so give --epsilon at both sites or "
            "at neither, or give both a --spec from `p2pfl spec TABLE --private`"
        )
    if _has_other_frozen_values(ours, theirs):
        return (
            "save the frozen layers once with torch.save(layer.state_dict(), FILE), and load that "
            "file on every device; where that changes them, start with another --state-dir"
        )
    if any(ours.get(key) != theirs.get(key) for key in layout.facts.keys() - {_CLASSES}):
        return ""
    if ours.get(_CLASSES) != theirs.get(_CLASSES):
        names = {name for one in (ours, theirs) for name in one.get(_CLASSES, "").split(", ")}
        listed = json.dumps(sorted(names - {""}), ensure_ascii=False)
        is_split_wrongly = isinstance(layout.facts.get(_CLASSES), AmbiguousNames)
        if is_split_wrongly or len(listed) > _SHOWN or "... hash" in listed:
            listed = "[...]"
        return f"list all classes alike on both, also those that a site lacks: classes = {listed}"
    last = next((key for key in reversed(ours) if key.startswith(_SHAPE)), "")
    if last in theirs and ours[last] != theirs[last]:
        return (
            "give the model the same outputs on both, also if a site lacks a class: "
            "classes = [...] lists all of them"
        )
    return ""


def _has_other_frozen_values(ours: dict[str, str], theirs: dict[str, str]) -> bool:
    """Whether the frozen bases have one size and type, and differ only in their hash."""
    yours, other = (one.get(_FROZEN, "") for one in (ours, theirs))
    return yours != other and yours.partition(" hash ")[0] == other.partition(" hash ")[0]


def _both(layout: Layout, description: bytes) -> tuple[dict[str, str], dict[str, str]]:
    """Our texts and the peer's; none if its description is unusable."""
    try:
        text = zlib.decompressobj().decompress(description, _TEXT_BYTES_MAX)
        is_brief, theirs = json.loads(text)
    except zlib.error, ValueError, TypeError, RecursionError:
        return {}, {}
    if not isinstance(theirs, dict) or not all(isinstance(one, str) for one in theirs.values()):
        return {}, {}
    return _texts(layout, bool(is_brief)), theirs


def _texts(layout: Layout, is_brief: bool) -> dict[str, str]:
    texts = dict(sorted(layout.facts.items()))
    if is_brief:
        for key, text in texts.items():
            if len(text) > _SHOWN:
                texts[key] = f"{text[:40]}... hash {hashlib.sha256(text.encode()).hexdigest()[:8]}"
    else:
        for entry in layout.entries:
            shape = " x ".join(map(str, entry.shape)) or "scalar"
            texts[f"{_SHAPE}'{entry.name.removesuffix(SQRT)}'"] = shape
    return texts | {_SIZE: f"{layout.size:,}"}


def _excerpt(text: str, start: int) -> str:
    before, after = "..." * (start > 0), "..." * (len(text) > start + _SHOWN)
    return f"'{before}{text[start : start + _SHOWN]}{after}'" if text else "none"
