"""Notes on the settings of a scenario that have no effect, or another than one would think.

They are no errors, since a sweep over one key may leave another idle in some of its cells.
"""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

from p2pfl.core.parameters.parts import BLOCK
from p2pfl.node.config_checks import idle_warnings, overruled
from p2pfl.scenario.engine.traces import note_on_step_times, read_changes
from p2pfl.scenario.load import common_config, dump, later_graph, topology_rule, topology_rules
from p2pfl.scenario.spec import CLINICS, MODELLED, Faults, Scenario
from p2pfl.scenario.spec.selectors import is_reserved
from p2pfl.scenario.trace import Trace

_EXCHANGED_MIN = 0.8


def caveats(scenario: Scenario) -> list[str]:
    """The notes that are known before the run.

    Raises:
        ConfigError: the topology or the churn trace cannot be used.
    """
    values = dump(scenario)
    notes = [
        f"{table}.{key} does nothing {when}"
        for table, keys, when in _idle_keys(scenario)
        for key in keys.split()
        if key in values.get(table, ())
    ]
    notes += overruled(common_config(scenario))
    notes += _of_names(scenario)
    return [*notes, *_of_events(scenario), *_of_topology(scenario), *_of_churn_trace(scenario)]


def caveats_of_run(trace: Trace) -> Iterator[str]:
    """The notes that depend on the engine, on the task or on the length of the run."""
    scenario = trace.scenario
    churn = scenario.churn
    times = {"churn.begins_s": churn.begins_s, "adversary.begins_s": scenario.adversary.begins_s}
    for what, at in times.items():
        if at > trace.seconds:
            yield f"{what} at {at:g} s comes after the end, {trace.seconds:.3g} s"
    source = "task" if scenario.program is None else "program"
    for name in sorted(scenario.expect.metrics.keys() - trace.metrics.keys()):
        known = ", ".join(trace.metrics) or "none"
        yield f"expect.metrics.{name}: the {source}'s metrics are {known}"
    yield from idle_warnings(scenario.node, _idle_node_keys(trace))
    yield from _of_comparison(trace)
    # a program that gossips seals nothing
    is_free = any(one.epochs or (scenario.program and one.sealed) for one in trace.members.values())
    if is_free and trace.engine == "virtual" and scenario.compute.overhead not in (None, 1):
        yield "compute.overhead does nothing in a run by epochs"
    if trace.engine != "virtual":
        if scenario.lean:
            yield "lean does nothing with real processes"
        for key in ("jitter", "overhead"):
            if key in dump(scenario).get("compute", ()):
                yield f"compute.{key} does nothing with real processes"
        bursts_s = [e.cpu_share * e.every_s for e in scenario.faults.events if e.kind == "starve"]
        if 2 * min(bursts_s, default=np.inf) < scenario.compute.step_s:
            yield (
                "a starved node may take more than its share of the steps: real processes sleep "
                "for compute.step_s, also in a stall, so each burst completes a step"
            )


def _of_comparison(trace: Trace) -> Iterator[str]:
    """Yield what would make a comparison of methods mislead."""
    scenario, node = trace.scenario, trace.scenario.node
    is_own = scenario.measure.model == "own"
    if any(member.epochs for member in trace.members.values()):
        if node.limits.max_peers < scenario.nodes - 1:
            yield "a run by epochs may stall or end partial unless limits.max_peers holds all nodes"
        if is_own:
            yield "measure.model is meant for gossip; a run by epochs ends with one common model"
    elif node.preset == "ad-psgd" and trace.steps:
        if (share := len(trace.exchanges) * node.train.steps_max / trace.steps) < _EXCHANGED_MIN:
            yield f"ad-psgd has made only {share:.0%} of its exchanges, since steps never wait"
        if not (is_own or scenario.program or scenario.task.name in MODELLED):
            yield (
                "the scores are of each node's estimate of the mean, which is no part of ad-psgd; "
                'measure.model = "own" scores the models themselves'
            )


def _idle_keys(scenario: Scenario) -> Iterator[tuple[str, str, str]]:
    """Yield a table, those of its keys that this scenario does not read, and why."""
    task, churn, network = scenario.task, scenario.churn, scenario.network
    if task.name in MODELLED:
        rate = "learning_rate" if task.name == "averaging" else ""
        yield "task", f"partition minimum batch_size {rate}", f"for the task {task.name}"
        yield "measure", "model", f"for the task {task.name}"
    else:
        yield "task", "size spread", "for a task with data"
    if task.tables or task.split_by or task.name == CLINICS:
        yield "task", "partition minimum", "where each node has a table of its own"
    by_mode = {
        "none": "state amnesia begins_s ends_s",
        "on-off": "period_s",
        "diurnal": "session_s steady_start",
        "trace": "offline session_s period_s steady_start",
    }
    yield "churn", by_mode[churn.mode], f'with churn.mode = "{churn.mode}"'
    crashes = churn.mode != "none" and (churn.state != "kept" or churn.amnesia)
    if not (crashes or any(event.kill for event in churn.events)):
        yield "churn", "silent", "unless a node is killed"
    if churn.state == "lost":
        yield "churn", "amnesia", 'with churn.state = "lost"'
    if not (network.latency_s or network.nodes or network.links):
        yield "network", "latency_sigma", "without latency"
    rates = network.up_bytes_per_s, network.down_bytes_per_s, network.shared_bytes_per_s
    has_lines = any(rates) or network.nodes
    if not (network.latency_sigma or has_lines or scenario.faults != Faults()):
        yield "network", "fifo", "while all messages take equally long"
    if not scenario.byzantine:
        yield "adversary", "who begins_s ends_s adaptive keyed", "without an attack"
    elif scenario.node.fault_model == "crash" or scenario.node.robust.rule != "clip":
        yield "adversary", "adaptive", "except against the rule clip"
    if not (churn.events or scenario.faults.events or scenario.byzantine):
        yield "measure", "recovered_within", "without a scripted fault"
    has_list = any(rule.links for rule in topology_rules(scenario))
    if scenario.node.repair_topology and not has_list:  # else see `overruled`
        yield "node", "repair_topology", "unless the topology lists its links"
    if scenario.lean and scenario.node.seal:
        yield "node", "seal", "in a lean simulation"


def _idle_node_keys(trace: Trace) -> Iterator[tuple[str, str]]:
    """Yield the keys of `[node]` that a device reads and this run does not, and why."""
    scenario, node = trace.scenario, trace.scenario.node
    yield "privacy.directory", "in a scenario, whose budgets end with it"
    if scenario.task.name in MODELLED:
        yield "train.weighting", f"for the task {scenario.task.name}"
    model = next(iter(trace.models.values()), None) if node.gossip.part < 1 else None
    if model and sum(values.size for values in model.values()) <= BLOCK:
        yield "gossip.part", f"for a model of up to {BLOCK} values"
    if np.isnan(trace.accuracy).all():
        yield "stop.target_accuracy", "for a task without accuracy"
    if trace.engine == "virtual":
        yield "limits.connections limits.idle_timeout_s privacy.data", "in the simulator"
        of_seals = "stop.members stop.sites stop.wait_minutes stop.run_number stop.next_run"
        if scenario.lean:
            yield of_seals, "in a lean simulation"


def _of_names(scenario: Scenario) -> Iterator[str]:
    labels = scenario.labels
    yield from labels.notes
    for event in scenario.faults.events:
        text = event.new_topology
        if text is not None and (note := later_graph(scenario, text).note):
            yield f"the topology at {event.at:g} s: {note}"
    speeds = scenario.compute.trace
    if speeds is not None and (note := note_on_step_times(speeds, scenario.nodes, labels.indices)):
        yield f"compute.trace: {note}"
    has_own_names = any(is_reserved(text) and text != "all" for text in scenario.selected_names)
    if has_own_names and "n0" in labels.indices.counted:
        yield "the topology counts from n0, and other keys from n1: its n0 is their n1"


def _of_events(scenario: Scenario) -> Iterator[str]:
    if any(event.lost_state and event.start is None for event in scenario.churn.events):
        yield "churn.events: lost_state does nothing without start"
    for key, kind in {"by_s": "clock_jump", "cpu_share": "starve", "every_s": "starve"}.items():
        if any(key in one.model_fields_set and one.kind != kind for one in scenario.faults.events):
            yield f"faults.events: {key} does nothing for a built-in fault other than {kind}"


def _of_topology(scenario: Scenario) -> Iterator[str]:
    rule, gossip = topology_rule(scenario), scenario.node.gossip
    exchanges = common_config(scenario).gossip.exchanges_per_cycle
    if rule.name == "full" and scenario.nodes - 1 > (limit := scenario.node.limits.max_peers):
        yield f"topology full is not kept: a node knows only limits.max_peers = {limit} others"
    for later in topology_rules(scenario)[1:]:
        if (later.draws or 0) > exchanges:
            yield (
                f"after the change to {later.text}, a node still mixes with {exchanges} neighbours "
                "a cycle; gossip.exchanges_per_cycle sets how many"
            )
    if not gossip.is_auto("exchanges_per_cycle"):
        is_asked = scenario.node.preset == "default" or "topology" in scenario.model_fields_set
        if (rule.draws or 0) > exchanges and is_asked:
            yield f"{rule.text} and gossip.exchanges_per_cycle = {exchanges}: the lower holds"
    elif rule.name == "full" and scenario.nodes - 1 > exchanges:
        yield (
            f"topology full: in gossip, a node mixes with {exchanges} of its neighbours a cycle, "
            f"as in random-{exchanges}; gossip.exchanges_per_cycle sets how many"
        )


def _of_churn_trace(scenario: Scenario) -> Iterator[str]:
    if scenario.churn.trace is None:
        return
    changes = read_changes(scenario.churn.trace, scenario.nodes, scenario.labels.indices)
    if changes.note:
        yield f"churn.trace: {changes.note}"
    if changes.origin:
        yield f"churn.trace has Unix times: the run begins at its first, {changes.origin:.0f}"
    if unnamed := scenario.nodes - len(np.unique(changes.node)):
        yield f"churn.trace does not name {unnamed} of the nodes, so it never takes them down"
    if scenario.byzantine:
        yield "churn.trace does not apply to attackers, which stay up"
    if scenario.churn.absent is not None:
        yield "churn.absent keeps nodes away even if churn.trace has them up at the start"
