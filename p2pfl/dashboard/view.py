"""The display schema shared by the page, `p2pfl watch`, `/metrics` and `--json`.

`FIELDS` describes each node, `SWARM` the whole swarm and `OWN` the serving node. A new entry
appears everywhere, with the value that `node/status.py` has under its key. `view` builds
`/v1/view`: the swarm as one node knows it, in plain JSON values.

Anybody in an open swarm can invent members. So the view lists no more members known only from
rumours than members in direct contact (or `MIN_HEARD_OF`), and counts the rest. In a large honest
swarm it takes minutes until all have made contact.

All functions are pure. Peers' reports are untrusted: missing and non-finite numbers are null, never
0.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any, NamedTuple

from p2pfl.core.replication.status import summary
from p2pfl.core.wire.messages import Reason, Status
from p2pfl.support.text import LINE_MAX, one_line, printable
from p2pfl.support.units import duration_text, list_text, size_text

FORMAT = 1
LINK_S = 60.0
"""A link is shown for so long after its newest exchange."""

HEARD_OF = "only heard of"
"""State of a member known only from rumours, whatever status they give it."""

SLOW = "slow"
_SLOW_ON_PURPOSE = "throttled", "resting", "downloading"

LEFT = "left"
"""State of a member that shut down gracefully."""

ABSENT, GIVEN_UP, RETIRED = "absent", "given up", "retired"
DENIED, LOCKED_OUT = "denied", "locked out"
FORMER = ABSENT, GIVEN_UP, RETIRED, DENIED, LOCKED_OUT
"""States of a node that is no member now; `node/members/record.py` has the terms."""

MIN_HEARD_OF = 20
"""Limit on listed `HEARD_OF` members while few members are in direct contact."""

TENTH_FROM = 10
"""The worst tenth is shown from so many nodes on; of fewer it is merely the worst one."""


# --- the schema ---------------------------------------------------------------------------------


class Field(NamedTuple):
    """A displayed value.

    Attributes:
        key: its key in the view's `nodes` or `overall`, and in a node's status.
        title: column header.
        meaning: help text.
        format: one of `text`; `count`, a whole number; `ratio`, from 0 to 1; `number`;
            `seconds`; `ago`, seconds since then; `bytes`.
        metric: its name in `/metrics`, after `p2pfl_` or `p2pfl_swarm_`; counters end in
            `_total`. None: the key plus its unit. Empty: not exported; text never is.
    """

    key: str
    title: str
    meaning: str
    format: str
    metric: str | None = None

    def value(self, reported: object) -> str | float | None:
        """Return a reported value if it is text or a finite number as `format` says; else None."""
        if self.format == "text":
            return reported if isinstance(reported, str) else None
        return number(reported)


FIELDS = (
    Field("name", "node", "display name", "text"),
    Field("state", "state", "current activity or membership status", "text"),
    Field("version", "release", "the release of p2pfl that it runs", "text"),
    Field("code", "code", "digest of its task or script, with the files that it imports", "text"),
    Field("heard_ago_s", "heard", "when this node last heard of it", "ago", ""),
    Field("alarm", "alarm", "whether its score has fallen, or is at chance", "text"),
    Field("reach", "reach", "how it is reached, if not both ways", "text"),
    Field("accuracy", "accuracy", "of the swarm's model, on the node's test data", "ratio"),
    Field("test_loss", "test loss", "of the swarm's model, on the node's test data", "number"),
    Field("scored_model", "of model", "the model that the node has scored", "text"),
    Field("own_accuracy", "own", "accuracy of the node's own model", "ratio"),
    Field("loss", "loss", "mean training loss of its latest cycle", "number"),
    Field("learning_rate", "rate", "learning rate of its latest cycle", "number"),
    Field("update_norm", "update", "how far a cycle moves its weights, l2", "number"),
    Field("intended_share", "share", "how much its data are meant to count", "ratio", ""),
    Field("actual_share", "counts", "how much they count at its speed", "ratio", ""),
    Field("test", "test", "other figures on its own test data", "text"),
    Field("epsilon_spent", "epsilon", "privacy loss so far", "number", "privacy_epsilon_spent"),
    Field("budget_left", "budget", "share of its private steps that is left", "ratio"),
    Field("age", "age", "steps of all nodes in its model", "count", "model_age_steps"),
    Field("own_steps", "own steps", "local training steps", "count", "own_steps_total"),
    Field("cycles", "cycles", "training cycles it finished", "count", "training_cycles_total"),
    Field("cycle_s", "cycle", "duration of a cycle", "seconds", "cycle_duration_seconds"),
    Field("staleness", "staleness", "mean staleness of mixed models, in cycles", "number", ""),
    Field("distance", "distance", "mean l2 distance to mixed models", "number", "model_distance"),
    Field("bytes_in", "received", "bytes received from peers", "bytes", "received_bytes_total"),
    Field("bytes_out", "sent", "bytes sent to peers", "bytes", "sent_bytes_total"),
    Field("link", "link", "what this node sends it, how much or how often, and why", "text"),
    Field("plan_left", "plan left", "what is left of its data plan", "bytes"),
    Field("downloaded", "downloaded", "share of the swarm's model that it has pulled", "ratio"),
    Field("told_ago_s", "updated", "age of these figures", "ago", ""),
    Field("remarks", "remarks", "alerts, overload, refusals, faults and throttling", "text"),
    Field("serves", "serves", "the model with which it predicts", "text"),
    Field("incarnation", "starts", "how often it was started", "count", ""),
    Field("address", "address", "network address", "text"),
    Field("node", "id", "node id", "text"),
)
"""Per-node fields in display order; those after `remarks` appear only in a node's details."""

OPTIONAL = frozenset(
    {
        "version",
        "code",
        "alarm",
        "reach",
        "test_loss",
        "scored_model",
        "own_accuracy",
        "learning_rate",
        "update_norm",
        "intended_share",
        "actual_share",
        "test",
        "epsilon_spent",
        "budget_left",
        "link",
        "plan_left",
        "downloaded",
    }
)
"""Fields that are shown only while some node has a value."""

SWARM = (
    Field("count", "nodes", "number of live nodes", "count", "nodes"),
    Field("reporting", "reporting", "share of the nodes that have an accuracy", "ratio"),
    Field("mean_accuracy", "accuracy", "mean accuracy of reporting nodes", "ratio"),
    Field("worst_tenth_accuracy", "worst tenth", "mean accuracy of the worst tenth", "ratio"),
    Field("mean_loss", "training loss", "mean loss of reporting nodes", "number"),
    Field("consensus_distance", "consensus distance", "how far models are apart, rms", "number"),
)
"""Figures of the whole swarm."""

OWN = (
    Field("uptime_s", "up", "time since this node was started", "seconds"),
    Field("since_cycle_s", "idle", "time since its latest cycle", "seconds", "cycle_age_seconds"),
    Field("momentum_factor", "momentum", "how many times the momentum lengthens steps", "number"),
    Field("pending", "pending", "exchanges that have not ended", "count", "pending_exchanges"),
    Field("reply_cache_bytes", "reply cache", "replies cached for retries", "bytes"),
    Field("neighbours", "neighbours", "neighbours in the topology", "count"),
    Field("suspended", "suspended", "peers that it has suspended", "count", "suspended_peers"),
    Field("denied", "denied", "nodes that may not take part", "count", "denied_nodes"),
    Field("incompatible", "incompatible", "incompatible nodes", "count", "left_out_addresses"),
    Field("throttled", "throttled", "active throttling reasons", "count", "throttled_reasons"),
    Field("score_fell", "score fell", "1 while its score stays below what it had", "count"),
    Field("at_chance", "at chance", "1 while its accuracy is no better than guessing", "count"),
    Field("streams", "streams", "pages and terminals that watch it", "count", "live_streams"),
)
"""Fields that are not gossiped and appear in `/metrics`; a list is exported as its length."""

_FORMATTERS: Mapping[str, Callable[[float], str]] = {
    "count": "{:,.0f}".format,
    "ratio": "{:.3f}".format,
    "number": "{:.3g}".format,
    "seconds": duration_text,
    "ago": duration_text,
    "bytes": size_text,
}


def format_value(value: object, form: str) -> str:
    """Format an untrusted value for display; an unknown value is a dash."""
    if form not in _FORMATTERS:
        return "-" if value is None else printable(str(value)[:LINE_MAX])
    known = number(value)
    try:
        return "-" if known is None else _FORMATTERS[form](known)
    except OverflowError:
        return "-"


def number(value: object) -> float | None:
    """Round a finite float to six significant digits, so that a small loss stays above 0.

    Integers are returned unchanged; anything else gives None.
    """
    if isinstance(value, bool) or not isinstance(value, int | float):
        return None
    # NaN is not less than anything
    if not abs(value) <= sys.float_info.max:
        return None
    return value if isinstance(value, int) else float(f"{value:.6g}")


# --- the view -----------------------------------------------------------------------------------

_FRESH_S = 60.0
_NOT_HERE = HEARD_OF, LEFT, Status.DEAD, *FORMER
_DENIED_SHOWN = 64
"""Of those that never were members here, such as the entries of a long deny list."""
_REFUSALS = frozenset(Reason) - {Reason.MALFORMED, Reason.UNREACHABLE}
"""Reasons that are shown as refusals; all others are shown as faults."""

_COPIED = (
    *("node", "name", "swarm", "is_keyed", "version", "fault_model", "topology", "parameters"),
    *("uptime_s", "incarnation", "incompatible"),
)
"""Status keys that are copied into the view unchanged."""

_OWN_ENTRY = "node", "name", "incarnation", "own_steps", "intended_share", "actual_share"
_NO_MEMBER: Mapping[str, Any] = {
    "name": None,
    "addresses": [],
    "status": Status.ALIVE,
    "left": False,
    "is_met": True,
    "incarnation": 0,
    "own_steps": None,
    "heard_ago_s": None,
}


def progress_of(status: Mapping[str, Any]) -> Mapping[str, Any] | None:
    """Return the state and the result of the run; None for a node that tells neither."""
    found = status.get("progress")
    return found if isinstance(found, Mapping) else None


def reports(status: Mapping[str, Any]) -> dict[str, Mapping[str, Any]]:
    """Return the gossiped status reports of other nodes, by id."""
    return {report["node"]: report for report in status.get("reports") or ()}


def listed(
    status: Mapping[str, Any], reported: Mapping[str, Mapping[str, Any]]
) -> list[Mapping[str, Any]]:
    """Select the members to show, in their order: all in direct contact, and some only heard of.

    Of the latter it prefers live ones, then those with a fresh report, then low ids, so that the
    selection is stable between views.

    Args:
        reported: see `reports`.
    """
    members = status["members"]
    heard_of = [member for member in members if not member["is_met"]]
    limit = max(MIN_HEARD_OF, len(members) - len(heard_of))
    if len(heard_of) <= limit:
        return list(members)

    def rank(member: Mapping[str, Any]) -> tuple[bool, bool, str]:
        report = reported.get(member["node"])
        is_fresh = report is not None and report["told_ago_s"] <= _FRESH_S
        return member["status"] != Status.ALIVE, not is_fresh, member["node"]

    chosen = {member["node"] for member in sorted(heard_of, key=rank)[:limit]}
    return [member for member in members if member["is_met"] or member["node"] in chosen]


def view(
    status: Mapping[str, Any], *, now: float, started: float, exchanged_at: Mapping[str, float]
) -> dict[str, Any]:
    """Build the view of the current status; `state` adds the history.

    Args:
        status: of this node, as of now.
        now, started: Unix seconds.
        exchanged_at: when this node last exchanged a model with each peer, Unix seconds.
    """
    reported = reports(status)
    members = listed(status, reported)
    shown = node_rows(status, members)
    figures = swarm_figures(status)
    unused = {key for key in OPTIONAL if all(node.get(key) in (None, "") for node in shown)}
    return {
        "format": FORMAT,
        "at": round(now, 3),
        "started": round(started, 3),
        **{key: status[key] for key in _COPIED},
        "fields": [field._asdict() for field in FIELDS if field.key not in unused],
        "nodes": shown,
        # members that were only heard of, besides those in `nodes`
        "unlisted": len(
            {one["node"] for one in status["members"]} - {one["node"] for one in shown}
        ),
        "links": _links(shown, reported, {peer: now - at for peer, at in exchanged_at.items()}),
        "overall": figures
        and {
            **{field.key: number(figures.get(field.key)) for field in SWARM},
            "histogram": _histogram(figures.get("histogram"), "share"),
        },
        "staleness": _histogram(status["staleness_histogram"], "counts"),
        **{key: status.get(key) for key in ("label", "classes", "privacy", "weighting")},
        "progress": progress_of(status),
        "warnings": list(status.get("warnings") or ()),
        "absences": _absences(status),
        "alarms": _alarms(shown),
        "scored": _scored(shown),
        "replaced": [status["replaced"]["text"]] if status.get("replaced") else [],
        "throttled": list(status.get("throttled") or ()),
    }


def swarm_figures(status: Mapping[str, Any]) -> Mapping[str, Any] | None:
    """Return the figures of the live nodes; after a run, with its sites that have left since."""
    figures: Mapping[str, Any] | None = status.get("overall")
    progress = progress_of(status) or {}
    if not figures or progress.get("state") != "ended":
        return figures
    sites = (progress.get("result") or {}).get("sites", ())
    rows = [
        row
        for row in node_rows(status, listed(status, reports(status)))
        if row["is_self"]
        or row["state"] not in _NOT_HERE
        or (row["state"] == LEFT and row["name"] in sites)
    ]
    return {**figures, **summary(rows), "count": figures.get("count")}


def _absences(status: Mapping[str, Any]) -> list[str]:
    """Name the members that the swarm misses; after the end of a run it misses none."""
    kept = {one["node"]: one["text"] for one in status.get("kept_classes") or ()}
    absent = _absent(status)
    names = sorted(
        one["name"] or node[:8]
        for node, one in absent.items()
        if one["state"] == ABSENT and node not in kept
    )
    texts = list(kept.values())
    if (progress_of(status) or {}).get("state") == "ended":
        return texts
    texts += [
        one_line(
            f"{one['name']} is locked out; `p2pfl retire {node[:8]}` ends the warning about it"
        )
        for node, one in absent.items()
        if one["state"] == LOCKED_OUT and one["name"] in (status.get("may_have_forgotten") or ())
    ]
    if names:
        texts.append(f"{list_text(names)} {'is' if len(names) == 1 else 'are'} absent")
    return texts


def is_earlier(scored_model: object) -> bool:
    """Return whether a score with this `scored_model` is not that of the present model."""
    return scored_model not in (None, "", "mean", "latest")


def _scored(shown: Iterable[Mapping[str, Any]]) -> str:
    """Say which models the present members have scored, in words that follow a score."""
    scoring = [one for one in shown if one["scored_model"] and one["state"] not in _NOT_HERE]
    earlier = [one for one in scoring if one["scores_earlier"]]
    if not earlier:
        return "of the present model" if scoring else ""
    names = sorted({f"'{one['scored_model']}'" for one in earlier})
    text = f"of the earlier model{'s' * (len(names) > 1)} {list_text(names)}"
    if len(earlier) < len(scoring):
        text += f" at {len(earlier)} of {len(scoring)} nodes"
    return one_line(text)


def _alarms(shown: Iterable[Mapping[str, Any]]) -> list[str]:
    """Name the present members that report an alarm; this node's own is among its warnings."""
    alarms = sorted(
        one_line(f"{one['name'] or one['node'][:8]}: {one['alarm']}")
        for one in shown
        if one["alarm"] not in (None, "", "none")
        and not one["is_self"]
        and one["state"] not in _NOT_HERE
    )
    return [list_text(alarms)] if alarms else []


def node_rows(
    status: Mapping[str, Any], members: Iterable[Mapping[str, Any]]
) -> list[dict[str, Any]]:
    """Return the rows of this node, of these members, and of those that are no members now.

    The status may be of any release, and so lack the newer keys.
    """
    reported = reports(status)
    me = {key: status.get(key) for key in _OWN_ENTRY}
    me |= {"addresses": [status["address"]] if "address" in status else [], "heard_ago_s": 0.0}
    own = {**status, "throttled": "; ".join(status.get("throttled") or ()), "told_ago_s": 0.0}
    absent = _absent(status)
    rows = [_node({**_NO_MEMBER, **me}, own, status)]
    for member in members:
        node = member["node"]
        entry = {**_NO_MEMBER, **member}
        rows.append(_node(entry, reported.get(node, {}), status, absent.pop(node, None)))
    for node, absence in absent.items():
        entry = {**_NO_MEMBER, "node": node, "is_met": False, "incarnation": None}
        rows.append(_node(entry, reported.get(node, {}), status, absence))
    return rows


def _absent(status: Mapping[str, Any]) -> dict[str, dict[str, Any]]:
    """Return what is known of each node that is no member now, with its `state`, by id."""
    found = {
        one["node"]: {**one, "state": GIVEN_UP if one["is_given_up"] else ABSENT}
        for one in status.get("absent") or ()
    }
    keys, members = status.get("keys") or {}, {one["node"] for one in status["members"]}
    unconfirmed = keys.get("unconfirmed", {})
    for node in [one for one in unconfirmed if one not in members][:_DENIED_SHOWN]:
        found.setdefault(node, {"name": unconfirmed[node], "state": ABSENT})
    for node, name in (status.get("retired") or {}).items():
        found[node] = {"name": name, **found.get(node, {}), "state": RETIRED}
    equivocators = [node for node, why in status["suspended"].items() if Reason.EQUIVOCATION in why]
    banned = [*status["denied"], *equivocators]
    strangers = [node for node in banned if node not in found]
    for node in [*found.keys() & set(banned), *strangers[:_DENIED_SHOWN]]:
        found[node] = {**found.get(node, {}), "state": DENIED}
    locked_out, known = keys.get("locked_out", {}), {*found, *members}
    forgotten = [node for node in locked_out if node not in known]
    for node in [*known.intersection(locked_out), *forgotten[-_DENIED_SHOWN:]]:
        found[node] = {**found.get(node, {}), "name": locked_out[node], "state": LOCKED_OUT}
    return found


def _node(
    member: Mapping[str, Any],
    reported: Mapping[str, Any],
    status: Mapping[str, Any],
    absence: Mapping[str, Any] | None = None,
) -> dict[str, Any]:
    """Build a node's row from its membership entry, its own report, and its entry of `_absent`."""
    absence = absence or {}
    values = {field.key: field.value(reported.get(field.key)) for field in FIELDS}
    node = member["node"]
    steps = [count for count in (values["own_steps"], member["own_steps"]) if count is not None]
    throttled = reported.get("throttled")
    data = values | {
        "node": node,
        "name": member["name"] or absence.get("name") or values["name"] or None,
        "is_self": node == status["node"],
        "state": _state(member, values["state"], absence),
        "intended_share": number(member.get("intended_share")),
        "actual_share": number(member.get("actual_share")),
        "link": member.get("link", ""),
        "reach": member.get("reach", ""),
        "incarnation": member["incarnation"],
        "addresses": member["addresses"],
        "address": next(iter(member["addresses"]), None),
        "own_steps": max(steps, default=None),
        "scores_earlier": is_earlier(values["scored_model"]),
        "throttled": throttled if isinstance(throttled, str) else "",
        "overloaded": reported.get("overloaded") is True and _is_here(member, absence),
        "heard_ago_s": _heard_ago_s(member, reported, absence),
        "refusals": status["refusals"].get(node, {}),
        "suspended": status["suspended"].get(node),
        "denied": node in status["denied"],
        "denied_at": absence.get("denied_at"),
        "alerts": _alerts(node, status, absence),
    }
    return data | {"remarks": remarks(data)}


def _alerts(node: str, status: Mapping[str, Any], absence: Mapping[str, Any]) -> list[str]:
    """Return what an operator must know of a node besides its state, in a few words each."""
    if absence.get("state") == LOCKED_OUT:
        return [RETIRED] if node in (status.get("retired") or ()) else []
    is_unconfirmed = node in (status.get("keys") or {}).get("unconfirmed", ())
    return [*["new key not confirmed"] * is_unconfirmed, *status.get("alerts", {}).get(node, ())]


def _is_here(member: Mapping[str, Any], absence: Mapping[str, Any]) -> bool:
    return not absence and member["status"] != Status.DEAD


def _state(member: Mapping[str, Any], reported: object, absence: Mapping[str, Any]) -> object:
    # "dead" and "left" say more than "absent", for as long as the failure detector remembers
    if absence and not (absence["state"] == ABSENT and member["is_met"]):
        return absence["state"]
    if not member["is_met"]:
        return HEARD_OF
    # a starved member is suspected again and again; a live one's own report may give the reason
    has_reason = member["status"] == Status.ALIVE and reported in _SLOW_ON_PURPOSE
    if member.get("is_slow") and not has_reason:
        return SLOW
    if member["status"] == Status.ALIVE:
        return reported or "unknown"
    return LEFT if member["status"] == Status.DEAD and member["left"] else member["status"]


def _heard_ago_s(
    member: Mapping[str, Any], reported: Mapping[str, Any], absence: Mapping[str, Any]
) -> object:
    if member["is_met"] or not absence:
        return member["heard_ago_s"]
    # a rumour that it is dead is no sign of life, but its last report, step and vouch are
    signs = reported.get("told_ago_s"), absence.get("trained_ago_s"), absence.get("vouched_ago_s")
    return min((ago_s for ago_s in signs if ago_s is not None), default=None)


def remarks(node: Mapping[str, Any]) -> str:
    """Summarise a node's denial, alerts, overload, suspension, refusals, faults and throttling."""
    counts: Mapping[str, int] = node["refusals"]
    refused = {why: times for why, times in counts.items() if why in _REFUSALS}
    faults = {why: times for why, times in counts.items() if why not in _REFUSALS}
    where = f"at {node['denied_at']}" if node.get("denied_at") else "by this node's owner"
    parts = [f"denied {where}"] if node["denied"] else []
    parts += node.get("alerts", ())
    parts += ["overloaded"] if node.get("overloaded") else []
    parts += [f"suspended: {_format_counts(node['suspended'])}"] if node["suspended"] else []
    parts += [f"refused: {_format_counts(refused)}"] if refused else []
    parts += [f"faults: {_format_counts(faults)}"] if faults else []
    parts += [f"throttled: {node['throttled']}"] if node["throttled"] else []
    return "; ".join(parts)


def _format_counts(reasons: Mapping[str, int]) -> str:
    """`timeout ×3, busy`, the most frequent first."""
    ranked = sorted(reasons.items(), key=lambda item: -item[1])
    return ", ".join(f"{why} ×{times}" if times > 1 else why for why, times in ranked)


def _links(
    shown: Collection[Mapping[str, Any]],
    reported: Mapping[str, Mapping[str, Any]],
    own: Mapping[str, float],
) -> list[dict[str, str | float]]:
    """The newest exchange of each pair of nodes that are shown, of the last `LINK_S`.

    Args:
        shown: the first of them is this node.
        reported: see `reports`.
        own: seconds since this node last exchanged a model with each peer.
    """
    me, *_ = ids = [node["node"] for node in shown]
    newest: dict[tuple[str, str], float] = {}
    seen = [(me, peer, ago_s) for peer, ago_s in own.items()]
    seen += [
        (node, recent["peer"], recent["ago_s"])
        for node, report in reported.items()
        for recent in report["recent"]
    ]
    is_shown = set(ids).__contains__
    for one, other, ago_s in seen:
        if one != other and is_shown(one) and is_shown(other) and ago_s <= LINK_S:
            pair = (one, other) if one < other else (other, one)
            newest[pair] = min(max(ago_s, 0.0), newest.get(pair, math.inf))
    return [{"a": a, "b": b, "ago_s": round(ago_s, 2)} for (a, b), ago_s in newest.items()]


def _histogram(data: Mapping[str, Any] | None, values: str) -> dict[str, list[float | None]]:
    """Sanitise a histogram; an infinite edge becomes null."""
    return {
        key: [number(value) for value in (data or {}).get(key, ())] for key in ("edges", values)
    }
