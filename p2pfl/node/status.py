"""Node status: `FIELDS` are gossiped to peers, and `describe` builds the status JSON.

Nothing here affects the node's behaviour. Keys include their unit, ids are never abbreviated, and
names are only labels. If `status.enabled` is off, no status is sent or stored.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from itertools import islice
from typing import TYPE_CHECKING, Any

import p2pfl
from p2pfl.core.events import CHANCE, FALL, STALENESS_EDGES, Evaluated
from p2pfl.core.generations import generation_of, steps_of
from p2pfl.core.links.links import Basis
from p2pfl.core.replication.status import StatusEntry
from p2pfl.core.wire import Value
from p2pfl.node import alerts, member_status, weighting
from p2pfl.ports import Evaluation
from p2pfl.support.text import LINE_MAX, first_figures, one_line
from p2pfl.support.units import list_text, size_text

if TYPE_CHECKING:
    from p2pfl.node.components import Components

NO_DATA = "no data"
"""The state of a member without data."""
_OVERDUE_S, _OVERDUE_CYCLES = 30.0, 10
"""A node that has contributed nothing for both of these does not count as training."""
_METRICS_BYTES = 1 << 18
"""Of JSON, for each of two models."""
_ALARMS = {FALL: "score fell", CHANCE: "at chance"}
_METRICS_IN_TEXT, _WARNINGS_MAX = 20, 100


def state_of(node: Components) -> str:
    """Return the node's current activity in a word or two."""
    if node.responder.is_leaving:
        return "leaving"
    if node.throttle.is_held:
        return "paused"
    if node.throttle.throttled and not node.throttle.is_only_rate_limited:
        return "throttled"
    if not node.learner.has_data or node.learner.awaits_data:
        return NO_DATA
    if node.learner.awaits_batch:
        return "waiting"
    if (spending := node.mode.spending) and not spending.is_stepping:
        return "spent" if spending.is_over else "waiting"
    if node.state.is_downloading:
        return "downloading"
    if node.rest.pause_s(node.clock()):
        return "resting"
    if node.progress.cycles == 0:
        return "starting"
    return "alone" if node.peers.is_alone() else _state_in_company(node)


def _state_in_company(node: Components) -> str:
    """Tell a node whose steps reach its peers from one that is merely connected."""
    overdue_s = max(_OVERDUE_S, _OVERDUE_CYCLES * node.state.cycle_s)
    if node.clock() - node.progress.last_cycle_at > overdue_s:
        return member_status.IDLE
    is_failing = node.recorder.failing_s > overdue_s
    return member_status.NOT_MIXING if is_failing else "training"


def format_metrics(found: Evaluated | Evaluation | None) -> str:
    """Format an evaluation's metrics; with the test loss if it has no accuracy."""
    if found is None:
        return ""
    has_loss = found.accuracy is None and not math.isnan(found.loss)
    figures = dict(islice(found.metrics.items(), _METRICS_IN_TEXT))
    more = len(found.metrics) - len(figures)
    figures |= {"test loss": found.loss} if has_loss else {}
    text = "  ".join(f"{name} {value:.3g}" for name, value in figures.items())
    return one_line(f"{text}  and {more:,} more" if more else text)


def _test_loss(node: Components) -> float | None:
    measured = node.progress.evaluation
    return measured.loss if measured and math.isfinite(measured.loss) else None


def _serves(node: Components) -> str | None:
    """Name the served model, unless private test data have a say in that."""
    return None if node.config.hides_test_results else node.result(sealed=False).name


def _alarm(node: Components) -> str | None:
    """Name the kinds of the warnings about the score; None while the node publishes no score.

    Their sentences stay here, since they have figures and would not fit into a gossiped status.
    """
    if node.keeper is None:
        return None
    if kinds := node.keeper.public_warnings():
        return ", ".join(name for kind, name in _ALARMS.items() if kind in kinds)
    return None if node.progress.evaluation is None else "none"


def _first_warnings(warnings: list[str]) -> list[str]:
    """Shorten the list, and its texts, which may quote a user's error or list many members."""
    shown = [text if len(text) <= LINE_MAX else one_line(text) for text in warnings[:_WARNINGS_MAX]]
    more = len(warnings) - len(shown)
    return [*shown, f"{more:,} more warnings are left out"] if more else shown


def _privacy(node: Components) -> dict[str, Any]:
    if (spending := node.mode.spending) is None:
        return {}
    from p2pfl.core.privacy.privacy import round_up

    budget = spending.budget
    figures = {key: getattr(budget, key) for key in ("spent", "steps_left", "share_left", "sigma")}
    text = (
        f"epsilon {round_up(budget.spent):g} of {budget.config.epsilon:g} spent, "
        f"{budget.steps_left} steps left; {spending.activity}"
    )
    if budget.inherited is None:
        text += "; earlier steps may have spent more"
    return budget.config.model_dump(include={"epsilon", "delta"}) | figures | {"text": text}


FIELDS: Mapping[str, Callable[[Components], Value]] = {
    "name": lambda node: node.config.name,
    "state": state_of,
    "version": lambda node: p2pfl.__version__,
    "code": lambda node: node.code or None,
    "alarm": _alarm,
    "age": lambda node: steps_of(node.state.age),
    "own_steps": lambda node: node.state.own_steps,
    "cycles": lambda node: node.progress.cycles,
    "cycle_s": lambda node: node.state.cycle_s,
    "loss": lambda node: node.progress.loss,
    "learning_rate": lambda node: node.progress.learning_rate,
    "update_norm": lambda node: node.progress.update_norm,
    "accuracy": lambda node: node.progress.accuracy,
    "test_loss": _test_loss,
    "serves": _serves,
    "scored_model": lambda node: node.progress.scored_model if node.progress.evaluation else "",
    "own_accuracy": lambda node: node.progress.own_accuracy,
    "test": lambda node: format_metrics(node.progress.evaluation),
    "epsilon_spent": lambda node: _privacy(node).get("spent"),
    "budget_left": lambda node: _privacy(node).get("share_left"),
    "plan_left": lambda node: round(node.throttle.plan.left) if node.throttle.plan else None,
    "downloaded": lambda node: node.puller.downloaded_share,
    "staleness": lambda node: node.recorder.counters.staleness,
    "distance": lambda node: (
        node.recorder.counters.distance if any(node.recorder.counters.staleness_counts) else None
    ),
    "bytes_in": lambda node: node.transport.traffic.bytes_in,
    "bytes_out": lambda node: node.transport.traffic.bytes_out,
    "throttled": lambda node: "; ".join(node.throttle.throttled),
    "overloaded": lambda node: member_status.tells_of_overload(node) or None,
    "certificate_until": lambda node: own.until if (own := node.trust.certificate) else None,
    "refused_copies": alerts.refused_copies,
}
"""The status fields that every node gossips; `dashboard.view` defines how they are shown."""


def read_fields(node: Components) -> dict[str, Value]:
    """The present values of `FIELDS`."""
    return {key: read(node) for key, read in FIELDS.items()}


def gossiped_fields(node: Components) -> dict[str, Value]:
    """`read_fields`, and what only `core/mismatch.py` and `results/choice.py` read."""
    fields = read_fields(node) | node.mode.compared_fields()
    fields |= node.keeper.stated_fields() if node.keeper else {}
    return fields | {"has_lost_start": node.progress.has_lost_start or None}


def describe(node: Components) -> dict[str, Any]:
    """Return a node's full status as JSON-compatible data."""
    now, state, counters = node.clock(), node.state, node.recorder.counters
    measured, own, shared = node.progress.evaluation, node.progress.own_score, node.status
    of_score = node.keeper.public_warnings() if node.keeper else {}
    result = node.result()
    absences = node.mode.absences
    unsealed = node.result(sealed=False).provenance
    at_risk = absences.at_risk(unsealed) if absences else []
    risk = (
        "keeps the classes of absent members, but may forget what is special about their data"
        if unsealed.keeps_absent
        else "may have forgotten absent members"
    )
    absent = one_line(list_text(at_risk, 4)) if at_risk else ""
    weighted, shares = weighting.describe(node)
    actual_shares = node.speeds.actual_shares(shares)
    # Members can read this status, and a single private record may cause a refusal.
    refusal = "" if node.config.privacy.is_on else node.progress.refused_reload
    idle_stage = "data_share" if node.masses.are_in_force else None
    metrics = first_figures(measured.metrics, _METRICS_BYTES) if measured else {}
    left_out = len(measured.metrics) - len(metrics) if measured else 0
    warnings = [
        *of_score.values(),
        *([member_status.OVERLOAD_WARNING] if member_status.tells_of_overload(node) else ()),
        *node.trust.warnings(),
        *node.incompatible.warnings(),
        *alerts.warnings(node),
        *(node.responder.fault_models.warnings if node.responder.fault_models else ()),
        *node.rpc.settings.warnings(node.peers.present()),
        *node.rpc.experiments.warnings(node.peers.present()),
        *(shared.warnings if shared else ()),
        *node.progress.warnings,
        *node.recorder.warnings.values(),
        *(node.decisions.rate.warnings() if absences else ()),
        *weighting.warnings(node),
        *node.speeds.warnings(),
        *([f"the served model {risk}: {absent}"] if absent else ()),
    ]
    if left_out:
        kept = f"the status has only the first {len(metrics):,} metrics"
        warnings.insert(0, f"{kept}, and leaves out {left_out:,}; the journal has more")
    return {
        **read_fields(node),
        "node": node.id,
        "swarm": node.config.swarm,
        "layout": node.layout.digest,
        "parameters": node.layout.size,
        "label": node.layout.facts.get("label"),
        "classes": node.layout.facts.get("classes", "")[:LINE_MAX] or None,
        "address": node.transport.address,
        "incarnation": node.incarnation,
        "uptime_s": round(now - node.started_at, 3),
        "cycle_steps": state.cycle_steps,
        "since_cycle_s": round(now - node.progress.last_cycle_at, 3),
        "metrics": metrics,
        "metrics_left_out": left_out,
        "own_metrics": first_figures(own.metrics, _METRICS_BYTES) if own else {},
        "own_test_loss": own.loss if own and math.isfinite(own.loss) else None,
        "measured_ago_s": round(now - measured.at, 3) if measured else None,
        "result": {"model": result.name, "reason": result.reason, "age": steps_of(result.age)},
        "may_have_forgotten": at_risk,
        "kept_classes": absences.kept_classes() if absences else [],
        "retired": node.member_record.retired(),
        "swarm_rate": node.decisions.rate.describe() if absences else None,
        "replaced": node.restoring.replaced() if node.restoring else None,
        "rows": node.learner.samples if node.config.tells_samples else None,
        "refused_reload": refusal or None,
        "update_rule": [stage for stage in node.mode.update_rule if stage != idle_stage],
        "update_share": state.rule.factors.share,
        "momentum_factor": round(state.rule.momentum.factor, 2),
        "weighting": weighted,
        "intended_share": shares.get(node.id),
        "actual_share": actual_shares.get(node.id),
        "privacy": _privacy(node) or None,
        "progress": node.mode.describe(),
        "generation": generation_of(state.age),
        "topology": node.partners.topology,
        "codec": node.config.gossip.codec,
        "neighbours": list(node.initiator.neighbours()),
        "members": [
            {
                **member,
                "link": _link(node, member["node"]),
                "intended_share": shares.get(member["node"]),
                "actual_share": actual_shares.get(member["node"]),
            }
            for member in member_status.rows(node)
        ],
        "absent": member_status.absent(node),
        "alerts": alerts.by_node(node),
        "incompatible": {
            address: other.text for address, other in node.incompatible.others.items()
        },
        "exchanges": {"initiator": dict(counters.initiator), "responder": dict(counters.responder)},
        "staleness_cycles": round(counters.staleness, 4),
        "staleness_histogram": {
            # JSON has no infinity: the last bin is open
            "edges": [*STALENESS_EDGES[:-1], None],
            "counts": list(counters.staleness_counts),
            "sum": counters.staleness_sum,
        },
        "pending": len(state.open_exchanges),
        "unresolved": len(state.open_exchanges) - len(state.open_exchanges.in_flight),
        "reply_cache_bytes": state.reply_cache.nbytes,
        "memory_estimate_bytes": node.memory_estimate_bytes,
        "faults": dict(counters.faults),
        "warnings": _first_warnings(warnings),
        "score_fell": int(FALL in of_score),
        "at_chance": int(CHANCE in of_score),
        "throttled": list(node.throttle.throttled),
        "overloaded": member_status.tells_of_overload(node),
        "energy_j": node.throttle.energy_j,
        "fault_model": node.config.fault_model,
        "is_keyed": node.transport.authenticates,
        "keys": node.describe_keys() if node.describe_keys else None,
        "suspended": node.trust.reputation.suspended(now),
        "denied": sorted(node.trust.denied),
        "refusals": member_status.refusals(node),
        "reports": [_report(known, now) for known in shared.gossip.others()] if shared else [],
        "overall": shared.overall() if shared else None,
    }


_REASONS = {
    Basis.CONFIGURED: "as configured",
    Basis.DATA_PLAN: "data plan",
    Basis.STEPS: "the shortest cycle",
    Basis.PROCESSOR: "the processor's share",
    Basis.ROUND_TRIP: "the round trip",
}


def _link(node: Components, peer: str) -> str:
    """How this node exchanges with a peer, and why; empty for whole models in float32."""
    if peer in node.peers.metered and node.throttle.plan is None:
        return "the peer chooses: data plan"
    link = node.state.times.known(peer)
    if link is None or link.choice is None or link.choice[:2] == ("float32", 1):
        return ""
    codec, share, basis, cycle_s, rank = link.choice
    if basis in _REASONS:
        why = _REASONS[basis]
    elif basis is Basis.RATE_LIMIT and link.rate_limit < math.inf:
        why = f"limited to {size_text(link.rate_limit)}/s"
    else:
        rate = node.state.times.rate(peer)
        why = f"the link moves {size_text(rate)}/s" if rate < math.inf else "not measured yet"
    if cycle_s:
        what = f"{codec} {rank}" if rank else codec
        return f"{what}, every {max(cycle_s, node.state.cycle_s):.2g} s: {why}"
    return f"{codec}, {100 * share:.3g} %: {why}"


def _report(known: StatusEntry, now: float) -> dict[str, Any]:
    """Convert a peer's gossiped state, whose values are untrusted and may have any type."""
    ago_s, values = max(now - known.written_at, 0.0), known.values
    peers, ago = (
        each if isinstance(each := values.get(key), list) else []
        for key in ("recent", "recent_ago_s")
    )
    return {
        **{key: values.get(key) for key in FIELDS},
        "node": known.status.node,
        "incarnation": known.status.incarnation,
        "number": known.status.version,
        "told_ago_s": round(ago_s, 3),
        "recent": [
            {"peer": peer, "ago_s": round(ago_s + since_s, 3)}
            for peer, since_s in zip(peers, ago, strict=False)
            if isinstance(peer, str) and isinstance(since_s, float)
        ],
    }
