"""No key of a scenario is silently ignored: a change gives another run, or a message."""

from functools import cache

import pytest

from p2pfl.config import NodeConfig
from p2pfl.config.configuring import parse_override
from p2pfl.errors import ConfigError
from p2pfl.scenario import Scenario
from p2pfl.scenario.checks import figures
from p2pfl.scenario.load import put
from p2pfl.scenario.own_code import validated
from p2pfl.scenario.play import play
from p2pfl.scenario.spec import Table

PLAIN = "nodes=4 task.name=quadratic duration.seconds=0.6 measure.samples=6"
DATA = "task.name=digits-linear train.steps_max=2"
ROBUST = "fault_model=byzantine"
MEDIAN = f"{ROBUST} robust.rule=median"
PROBING = "duration.seconds=30 train.cycle_min_s=10"
RESTART = "nodes=1 duration.seconds=2 churn.events=[{at=1.5,kill=1},{at=1.6,start=1}]"
PRIVATE = "task.name=digits-linear privacy.epsilon=3 privacy.hours=0"
CHANGES = {
    "": """
        nodes=3 seed=1 topology=random-3 topology=ring task.name=averaging task.size=7
        task.spread=1 task.learning_rate=0.3 duration.seconds=0.5 duration.settle_steps=200
        compute.step_s=0.01 compute.distribution=lognormal compute.jitter=0.5 compute.overhead=3
        network.latency_s=0.01 network.latency_sigma=1 network.loss_probability=0.3
        network.up_bytes_per_s=1e4 network.down_bytes_per_s=1e4 network.sees=1
        network.shared_bytes_per_s=1e4
        network.outbound_only=n1 network.sites=[['n1','n2']] network.nodes=[{who=1,latency_s=0.1}]
        network.links=[{from='n1',to='all',blocked=true}] churn.absent=1
        churn.events=[{at=0.2,kill=1}] faults.events=[{at=0.1,partition=0.5}]
        faults.duplicate_probability=0.5 faults.reorder_probability=0.5
        faults.corrupt_probability=0.5 adversary.attack=sign-flip measure.samples=3
        measure.last_share=0.9 gossip.codec=int8 gossip.exchanges_per_cycle=1 lean=true
    """,
    DATA: """
        task.partition=iid task.partition=dirichlet:0.1:min=350 task.minimum=350 task.no_data=n1
        task.batch_size=3 measure.alone=true measure.pooled=true measure.fedavg=true
        measure.model=own
    """,
    f"{DATA} measure.fedavg=true measure.fedavg_steps=4": "measure.fedprox_mu=9",
    f"{DATA} measure.fedavg=true": "measure.fedavg_steps=50",
    f"{DATA} churn.events=[{{at=0.35,kill='all'}},{{at=0.36,start='all',lost_state=true}}]": (
        "measure.recovered_within=0.9"
    ),
    "compute.distribution=lognormal": "compute.sigma=0.1",
    "compute.distribution=factors compute.factors=[1]": "compute.factors=[1,3]",
    "network.latency_s=0.03 network.latency_sigma=2": "network.fifo=false",
    "churn.mode=on-off churn.session_s=0.2": """
        churn.mode=diurnal churn.offline=0.6 churn.session_s=0.1 churn.state=kept churn.silent=true
        churn.amnesia=1.0 churn.begins_s=0.2 churn.ends_s=0.2 churn.steady_start=true
    """,
    "churn.mode=diurnal churn.offline=0.9": "churn.period_s=0.3",
    "adversary.attack=sign-flip": """
        adversary.who=2 adversary.strength=3 adversary.begins_s=0.3 adversary.ends_s=0.3
    """,
    "adversary.attack=gaussian fault_model=byzantine": "adversary.adaptive=never",
    "topology=edges:n1--n2,n2--n3,n3--n4 churn.absent=n2": "repair_topology=false",
}
"""Changes, by the settings beside which they must give another run."""
ONLY_TOLD = """
    topology=full code=none.py task.tables=['a.csv'] task.split_by=a task.table.label=a
    duration.cycles=3 compute.trace=a.csv churn.trace=a.csv adversary.keyed=false
    gossip.exchanges_per_cycle=5 expect.metrics.r2='>0'
"""
SLEEPER = "nodes=4 duration.seconds=5 faults.events=[{at=1,until=4,pause='n1'}]"
NODE_CHANGES = {
    "": """
        fault_model=byzantine seal=false train.cycle_target_s=0.01
        train.cycle_min_s=0.2 train.steps_max=3 train.momentum=0.1 train.drift_correction=true
        gossip.mixing_weight=0.1 gossip.catch_up_ratio=0.99 limits.max_peers=1
        limits.requests_per_peer_per_s=1 limits.reply_cache_bytes=0 status.enabled=false
        membership.rumours_per_message=1 membership.retransmit_mult=0.1 throttle.data_plan=3MB/day
        stop.cycles=2 stop.minutes=0.005 stop.members=4 preset=ad-psgd
    """,
    RESTART: "checkpoint_every_s=0.1",
    f"{RESTART} checkpoint_every_s=0.1": "checkpoint_bytes_per_day=1e3",
    SLEEPER: "gossip.staleness_exponent=0 gossip.fresh_cycles=99 gossip.staleness_rule=plain",
    "compute={distribution='factors',factors=[1,4]} duration.seconds=3": "train.wait_for_slow=true",
    "task.size=20000": "throttle.rate_bytes_per_s=65536 gossip.part=0.5",
    "status.enabled=true": "status.reports_per_message=0",
    "network.latency_s=0.1 duration.seconds=1.5": """
        gossip.max_in_flight=1
        gossip.exchange_timeout_s=0.01 gossip.dedup_window_s=0.01
    """,
    f"{PROBING} faults.events=[{{at=2,partition=0.5}}]": """
        membership.probe_interval_s=2 membership.probe_timeout_s=0.1 membership.indirect_probes=0
        membership.suspicion_mult=1 membership.suspicion_max_mult=1
        membership.forget_dead_after_s=1
    """,
    f"{PROBING} network.loss_probability=0.5": "membership.awareness_max=1",
    ROBUST: "robust.rule=median robust.max_distance=9",
    f"{ROBUST} nodes=6 robust.max_distance=9": "robust.quantile=1",
    MEDIAN: "robust.nnm=true robust.window=3",
    f"{ROBUST} robust.rule=trimmed-mean": "robust.byzantine_fraction=0",
    DATA: "train.weighting=sqrt train.evaluate_every_s=0.1 stop.target_accuracy=0.01",
    PRIVATE: """
        privacy.epsilon=1 privacy.delta=1e-9 privacy.steps=9 privacy.clip=0.1 privacy.members=5
        privacy.sample_rate=0.5 privacy.hours=1 privacy.records=50 privacy.test=public
    """,
}
"""Likewise for `[node]`. Many of its keys are bounds, which do nothing until they are reached."""
NODE_TOLD = {
    "": """
        swarm=a node.name=a node.topology=ring gossip.mixing_rule=none
        gossip.partner_rule=none
        train.share_moments=true train.weighting=sqrt limits.connections=1 limits.idle_timeout_s=1
        throttle.quiet_hours=['22:00-07:00'] throttle.only_on_ac=true repair_topology=false
        throttle.only_when_load_below=0.5 privacy.directory=a stop.target_accuracy=0.5
        gossip.part=0.5
        train.common_steps=false train.freeze_batchnorm=false
    """,
    ROBUST: """
        robust.window=3 robust.byzantine_fraction=0.1 gossip.staleness_exponent=1
        train.drift_correction=true train.keep_classes=true gossip.staleness_rule=hinge
    """,
    MEDIAN: """
        robust.max_distance=0.001 robust.quantile=0.9 robust.rescue_after=1 gossip.mixing_weight=0.3
        gossip.fresh_cycles=0.001 gossip.staleness_exponent=9
    """,
    PRIVATE: "train.steps_max=3 train.cycle_target_s=0.01 train.weighting=sqrt privacy.data=a",
    "gossip.catch_up_ratio=0": "gossip.staleness_exponent=1 gossip.fresh_cycles=9",
    "gossip.staleness_rule=plain": "gossip.staleness_exponent=1 gossip.fresh_cycles=9",
    "gossip.staleness_rule=hinge": "gossip.staleness_exponent=1",
    "gossip.staleness_exponent=0": "gossip.fresh_cycles=9",
    DATA: "train.share_moments=true",
    "train.steps_max=1": "train.cycle_target_s=0.5",
    "stop.cycles=3": "train.rest_s=1",
    "status.enabled=false": "status.reports_per_message=0",
    "lean=true": """
        seal=true stop.members=4 stop.wait_minutes=1 stop.sites=['a'] stop.next_run=true
        stop.run_number=2
    """,
}
"""Changes, by the settings beside which they are refused, or change nothing and are named."""
NODE_UNTRIED = {
    "study": "a digest that `p2pfl join` sets",
    "train.share_schedule": "waits for a learning rate that falls",
    "train.guard": "waits for a diverging step in a run by epochs",
    "gossip.on_device": "waits for a large model on an accelerator",
    "checkpoint_share": "waits for a slow disk",
    "train.backoff_max_s": "waits for training that is non-finite many times in a row",
    "limits.header_bytes": "waits for documents of several kilobytes",
    "limits.max_unresolved": "waits for a row of lost replies",
    "limits.body_min_bytes_per_s": "waits for a transfer of over ten seconds",
    "robust.bootstrap_models": "waits for a newcomer among many trained nodes",
    "reputation.half_life_s": "waits for a peer that violates the protocol",
    "reputation.suspend_at": "likewise",
    "reputation.resume_at": "likewise",
}
"""The keys that such short runs cannot show, and why."""


def pairs(changes):
    return [(beside, change) for beside, text in changes.items() for change in text.split()]


CASES = pairs(CHANGES)
EVERY_CHANGE = [*(change for _, change in CASES), *ONLY_TOLD.split()]


@cache
def outcome(*changes):
    values = {}
    for change in (*PLAIN.split(), *changes):
        put(values, *parse_override(change))
    try:
        trace = play(validated(values, "", allow_code=True))
    except ConfigError as error:
        return None, str(error)
    return (trace.event_hash, figures(trace), len(trace.times)), " ".join(trace.notes)


def test_every_key_is_tried():
    keys = set()
    for name, field in Scenario.model_fields.items():
        if isinstance(field.annotation, type) and issubclass(field.annotation, Table):
            keys |= {f"{name}.{key}" for key in field.annotation.model_fields if name != "expect"}
        else:
            keys.add(name)
    tried = {".".join(change.partition("=")[0].split(".")[:2]) for change in EVERY_CHANGE}
    assert keys - tried == {"name", "description", "node", "program"}  # see test_programs.py


@pytest.mark.extended
def test_name_and_description_change_nothing():
    assert outcome(*DATA.split(), "name=other", "description=words") == outcome(*DATA.split())


def test_a_mixing_weight_that_no_exchange_gets_is_named():
    assert "over 0.5" in outcome("gossip.max_in_flight=1", "gossip.mixing_weight=0.9")[1]


def test_every_key_of_a_node_is_tried():
    keys = set()
    for name, value in NodeConfig().model_dump().items():
        keys |= {f"{name}.{key}" for key in value} if isinstance(value, dict) else {name}
    cases = CASES + pairs(NODE_CHANGES) + pairs(NODE_TOLD)
    tried = {change.partition("=")[0].removeprefix("node.") for _, change in cases}
    assert keys - tried == NODE_UNTRIED.keys()


@pytest.mark.extended
def test_a_key_of_a_node_changes_the_run_and_is_not_called_idle():
    def is_right(beside, change):
        (before, _), (after, notes) = outcome(*beside.split()), outcome(*beside.split(), change)
        return before and after and before != after and "does nothing" not in notes

    assert [case for case in pairs(NODE_CHANGES) if not is_right(*case)] == []


@pytest.mark.extended
def test_a_key_of_a_node_that_other_settings_leave_idle_is_named():
    def is_right(beside, change):
        (before, _), (after, notes) = outcome(*beside.split()), outcome(*beside.split(), change)
        name = change.partition("=")[0].rpartition(".")[2]
        is_named = name in notes or (after is None and name.replace("_", " ") in notes)
        return before and after in (None, before) and is_named

    assert [case for case in pairs(NODE_TOLD) if not is_right(*case)] == []


@pytest.mark.extended
def test_a_key_changes_the_run_where_it_applies_and_is_named_where_it_does_not():
    def has_effect(change, beside=""):
        (before, _), (after, _) = outcome(*beside.split()), outcome(*beside.split(), change)
        return before and after and before != after

    def is_named(change):
        return change.partition("=")[0].split(".")[:2][-1] in outcome(change)[1]

    idle = [change for beside, change in CASES if not has_effect(change, beside)]
    silent = [change for change in EVERY_CHANGE if not (has_effect(change) or is_named(change))]
    assert (idle, silent) == ([], [])
