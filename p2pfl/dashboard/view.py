"""What is shown of a swarm: one schema for the page, `p2pfl watch`, `/metrics` and `--json`.

`FIELDS` tell of each node, `SWARM` of all together, `OWN` of the node that is asked. A new row is
shown everywhere; what `node/status.py` says under its key is its value. `view` makes `/v1/view`:
the whole swarm, as one node knows it, as plain JSON values.

Whoever is in an open swarm can make up members. So of those that this node only heard of, no more
are listed than of those that spoke to it (or `HEARD_OF_LEAST`), and it is said how many there are
besides. In a large swarm of honest nodes it takes minutes until all have spoken.

Rule of the file: pure functions. What others say of themselves is hearsay; what is no finite number
is null, and what nobody told is null too, never 0.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any, NamedTuple

from p2pfl.core.messages import Reason, Status
from p2pfl.text import LINE_MAX, printable
from p2pfl.units import duration_text, size_text

FORMAT = 1
LINK_S = 60.0
"""A link is shown for so long after its newest exchange."""

HEARD_OF = "only heard of"
"""State of a member that never spoke to this node, whatever others say of it."""

LEFT = "left"
"""State of a member that said goodbye before it fell silent: nothing went wrong."""

HEARD_OF_LEAST = 20
"""So many of these are listed however few have spoken."""


# --- the schema ---------------------------------------------------------------------------------


class Field(NamedTuple):
    """Something that is shown.

    Attributes:
        key: of `nodes` or `swarm` in the view, and of a node's status.
        title: of its column.
        meaning: in plain words.
        format: how it is written: `text`; `count`, a whole number; `ratio`, from 0 to 1; `number`;
            `seconds`; `ago`, seconds since then; `bytes`.
        metric: its name in `/metrics`, behind `p2pfl_` or `p2pfl_swarm_`; one that only grows ends
            with `_total`. None: its key with its unit; empty: it is not there, and texts never are.
    """

    key: str
    title: str
    meaning: str
    format: str
    metric: str | None = None

    def value(self, told: object) -> str | float | None:
        """What somebody said, if it is a text or a finite number, as it should; else None."""
        if self.format == "text":
            return told if isinstance(told, str) else None
        return number(told)


FIELDS = (
    Field("name", "node", "what it calls itself", "text"),
    Field("state", "state", "what it does, or what became of it", "text"),
    Field("accuracy", "accuracy", "share of right answers on its own test data", "ratio"),
    Field("loss", "loss", "mean training loss of its latest cycle", "number"),
    Field("age", "age", "steps that went into its model, anybody's", "count", "model_age_steps"),
    Field("own_steps", "own steps", "local steps that it took itself", "count", "own_steps_total"),
    Field("cycles", "cycles", "training cycles it finished", "count", "training_cycles_total"),
    Field(
        "cycle_s", "cycle", "how long a training cycle takes", "seconds", "cycle_duration_seconds"
    ),
    Field("staleness", "staleness", "mean age of what it mixes, in cycles", "number", ""),
    Field("distance", "distance", "mean l2 distance to what it mixes", "number", "model_distance"),
    Field("bytes_in", "received", "what peers sent it", "bytes", "received_bytes_total"),
    Field("bytes_out", "sent", "what it sent peers", "bytes", "sent_bytes_total"),
    Field("heard_ago_s", "heard", "when this node last heard of it", "ago", ""),
    Field("told_ago_s", "told", "how old these figures are", "ago", ""),
    Field("remarks", "remarks", "what was refused, what failed, and what it holds back", "text"),
    Field("incarnation", "start", "how often it was started", "count", ""),
    Field("address", "address", "where it can be reached", "text"),
    Field("node", "id", "what it is known by", "text"),
)
"""What is shown of every node, in this order; a table ends with the remarks, details go on."""

SWARM = (
    Field("count", "nodes", "nodes that are there", "count", "nodes"),
    Field("reporting", "reporting", "share of the nodes that have an accuracy", "ratio"),
    Field("mean_accuracy", "accuracy", "mean accuracy of all that have one", "ratio"),
    Field("worst_tenth_accuracy", "worst tenth", "mean accuracy of the worst tenth", "ratio"),
    Field("mean_loss", "loss", "mean loss of all that have one", "number"),
    Field("consensus_distance", "consensus distance", "how far models are apart, rms", "number"),
)
"""Figures of the whole swarm."""

OWN = (
    Field("uptime_s", "up", "time since this node was started", "seconds"),
    Field("since_cycle_s", "idle", "time since its latest cycle", "seconds", "cycle_age_seconds"),
    Field("pending", "pending", "exchanges that have not ended", "count", "pending_exchanges"),
    Field("reply_cache_bytes", "reply cache", "replies kept for who asks again", "bytes"),
    Field("neighbours", "neighbours", "members that the topology makes it talk to", "count"),
    Field("suspended", "suspended", "peers that it has suspended", "count", "suspended_peers"),
    Field("denied", "denied", "nodes that may not take part", "count", "denied_nodes"),
    Field("incompatible", "left out", "addresses that do not mix", "count", "left_out_addresses"),
    Field(
        "throttled", "throttled", "reasons to hold itself back now", "count", "throttled_reasons"
    ),
    Field("streams", "streams", "pages and terminals that watch it", "count", "live_streams"),
)
"""What only the node itself tells, in `/metrics`; of a list its length counts."""

_WRITTEN: Mapping[str, Callable[[float], str]] = {
    "count": "{:,.0f}".format,
    "ratio": "{:.3f}".format,
    "number": "{:.3g}".format,
    "seconds": duration_text,
    "ago": duration_text,
    "bytes": size_text,
}


def written(value: object, form: str) -> str:
    """A value as people read it, whatever a stranger made of it; what is not known is a dash."""
    if form not in _WRITTEN:
        return "-" if value is None else printable(str(value)[:LINE_MAX])
    known = number(value)
    try:
        return "-" if known is None else _WRITTEN[form](known)
    except OverflowError:
        return "-"


def number(value: object) -> float | None:
    """A finite number with six digits that matter, so that a small loss stays more than 0.

    Whole numbers stay as they are; of everything else it is None.
    """
    if isinstance(value, bool) or not isinstance(value, int | float):
        return None
    # NaN is not less than anything
    if not abs(value) <= sys.float_info.max:
        return None
    return value if isinstance(value, int) else float(f"{value:.6g}")


# --- the view -----------------------------------------------------------------------------------

_FRESH_S = 60.0
_DENIED_SHOWN = 64
_REFUSALS = frozenset(Reason) - {Reason.MALFORMED, Reason.UNREACHABLE}
"""Reasons for which this node refused something; all others are faults, where nobody refused."""

_ABOUT = (
    *("node", "name", "swarm", "is_keyed", "version", "fault_model", "topology", "parameters"),
    *("uptime_s", "incarnation", "incompatible"),
)
"""What the view has of the status as it is."""

_NO_MEMBER: Mapping[str, Any] = {
    "name": None,
    "addresses": [],
    "status": Status.ALIVE,
    "is_met": True,
    "incarnation": 0,
    "own_steps": None,
    "heard_ago_s": None,
}


def reports(status: Mapping[str, Any]) -> dict[str, Mapping[str, Any]]:
    """What the others say of themselves, by id; empty where nobody tells."""
    return {report["node"]: report for report in status.get("reports") or ()}


def listed(
    status: Mapping[str, Any], told: Mapping[str, Mapping[str, Any]]
) -> list[Mapping[str, Any]]:
    """The members that are shown, in their order: all that were met, and some only heard of.

    Of these the alive come first, then those with fresh figures, then the others by their ids, so
    that the choice stays the same from one view to the next.

    Args:
        told: see `reports`.
    """
    members = status["members"]
    heard_of = [member for member in members if not member["is_met"]]
    most = max(HEARD_OF_LEAST, len(members) - len(heard_of))
    if len(heard_of) <= most:
        return list(members)

    def rank(member: Mapping[str, Any]) -> tuple[bool, bool, str]:
        report = told.get(member["node"])
        is_fresh = report is not None and report["told_ago_s"] <= _FRESH_S
        return member["status"] != Status.ALIVE, not is_fresh, member["node"]

    chosen = {member["node"] for member in sorted(heard_of, key=rank)[:most]}
    return [member for member in members if member["is_met"] or member["node"] in chosen]


def view(
    status: Mapping[str, Any], *, now: float, started: float, exchanged_at: Mapping[str, float]
) -> dict[str, Any]:
    """What is known now; what happened before is added by `state`.

    Args:
        status: of this node, as of now.
        now, started: Unix seconds.
        exchanged_at: when this node last exchanged a model with each peer, Unix seconds.
    """
    told = reports(status)
    members = listed(status, told)
    shown = _nodes(status, told, members)
    figures = status.get("overall")
    return {
        "format": FORMAT,
        "at": round(now, 3),
        "started": round(started, 3),
        **{key: status[key] for key in _ABOUT},
        "fields": [field._asdict() for field in FIELDS],
        "nodes": shown,
        # members that were only heard of, besides those in `nodes`
        "unlisted": len(status["members"]) - len(members),
        "links": _links(shown, told, {peer: now - at for peer, at in exchanged_at.items()}),
        "overall": figures
        and {
            **{field.key: number(figures.get(field.key)) for field in SWARM},
            "histogram": _histogram(figures.get("histogram"), "share"),
        },
        "staleness": _histogram(status["staleness_histogram"], "counts"),
        "warnings": list(status.get("warnings") or ()),
        "throttled": list(status.get("throttled") or ()),
    }


def _nodes(
    status: Mapping[str, Any],
    told: Mapping[str, Mapping[str, Any]],
    members: Iterable[Mapping[str, Any]],
) -> list[dict[str, Any]]:
    """This node first, then the members that are shown, then who is denied or convicted.

    These are no members any more, and still to be seen, with the reason.
    """
    me = {key: status[key] for key in ("node", "name", "incarnation", "own_steps")}
    me |= {"addresses": [status["address"]], "heard_ago_s": 0.0}
    own = {**status, "throttled": "; ".join(status.get("throttled") or ()), "told_ago_s": 0.0}
    known = {status["node"], *(member["node"] for member in status["members"])}
    convicted = [node for node, why in status["suspended"].items() if Reason.EQUIVOCATION in why]
    banned = [node for node in (*status["denied"], *convicted) if node not in known]
    return [
        _node({**_NO_MEMBER, **me}, own, status),
        *(_node(member, told.get(member["node"], {}), status) for member in members),
        *(_node({**_NO_MEMBER, "node": node}, {}, status) for node in banned[:_DENIED_SHOWN]),
    ]


def _node(
    member: Mapping[str, Any], told: Mapping[str, Any], status: Mapping[str, Any]
) -> dict[str, Any]:
    """One node, as `members` of the status know it, and as it tells of itself."""

    said = {field.key: field.value(told.get(field.key)) for field in FIELDS}
    node, state = member["node"], member["status"]
    if not member["is_met"]:
        state = HEARD_OF
    elif state == Status.ALIVE:
        state = said["state"] or "unknown"
    elif state == Status.DEAD and member["left"]:
        state = LEFT
    steps = [count for count in (said["own_steps"], member["own_steps"]) if count is not None]
    throttled = told.get("throttled")
    found = said | {
        "node": node,
        "name": member["name"] or said["name"] or None,
        "is_self": node == status["node"],
        "state": state,
        "incarnation": member["incarnation"],
        "addresses": member["addresses"],
        "address": next(iter(member["addresses"]), None),
        "own_steps": max(steps, default=None),
        "throttled": throttled if isinstance(throttled, str) else "",
        "heard_ago_s": member["heard_ago_s"],
        "refusals": status["refusals"].get(node, {}),
        "suspended": status["suspended"].get(node),
        "denied": node in status["denied"],
    }
    return found | {"remarks": remarks(found)}


def remarks(node: Mapping[str, Any]) -> str:
    """What is held against a node of the view, and what it holds back itself."""
    counts: Mapping[str, int] = node["refusals"]
    refused = {why: times for why, times in counts.items() if why in _REFUSALS}
    faults = {why: times for why, times in counts.items() if why not in _REFUSALS}
    parts = ["denied by this node's owner"] if node["denied"] else []
    parts += [f"suspended: {_counted(node['suspended'])}"] if node["suspended"] else []
    parts += [f"refused: {_counted(refused)}"] if refused else []
    parts += [f"faults: {_counted(faults)}"] if faults else []
    parts += [f"holds back: {node['throttled']}"] if node["throttled"] else []
    return "; ".join(parts)


def _counted(reasons: Mapping[str, int]) -> str:
    """`timeout ×3, busy`, the most frequent first."""
    often = sorted(reasons.items(), key=lambda item: -item[1])
    return ", ".join(f"{why} ×{times}" if times > 1 else why for why, times in often)


def _links(
    shown: Collection[Mapping[str, Any]],
    told: Mapping[str, Mapping[str, Any]],
    own: Mapping[str, float],
) -> list[dict[str, str | float]]:
    """The newest exchange of each pair of nodes that are shown, of the last `LINK_S`.

    Args:
        shown: the first of them is this node.
        told: see `reports`.
        own: seconds since this node last exchanged a model with each peer.
    """
    me, *_ = among = [node["node"] for node in shown]
    newest: dict[tuple[str, str], float] = {}
    seen = [(me, peer, ago_s) for peer, ago_s in own.items()]
    seen += [
        (node, recent["peer"], recent["ago_s"])
        for node, report in told.items()
        for recent in report["recent"]
    ]
    is_shown = set(among).__contains__
    for one, other, ago_s in seen:
        if one != other and is_shown(one) and is_shown(other) and ago_s <= LINK_S:
            pair = (one, other) if one < other else (other, one)
            newest[pair] = min(max(ago_s, 0.0), newest.get(pair, math.inf))
    return [{"a": a, "b": b, "ago_s": round(ago_s, 2)} for (a, b), ago_s in newest.items()]


def _histogram(found: Mapping[str, Any] | None, values: str) -> dict[str, list[float | None]]:
    """A histogram with its edges; one without end is null."""
    return {
        key: [number(value) for value in (found or {}).get(key, ())] for key in ("edges", values)
    }
