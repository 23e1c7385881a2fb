"""No key of a scenario is silently ignored: a change gives another run, or a message."""

from functools import cache

import pytest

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
CHANGES = {
    "": """
        nodes=3 seed=1 topology=random-3 topology=ring task.name=averaging task.size=7
        task.spread=1 task.learning_rate=0.3 duration.seconds=0.5 duration.settle_steps=200
        compute.step_s=0.01 compute.distribution=lognormal compute.jitter=0.5
        network.latency_s=0.01 network.latency_sigma=1 network.loss_probability=0.3
        network.up_bytes_per_s=1e4 network.down_bytes_per_s=1e4 network.sees=1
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
        churn.amnesia=1.0 churn.begins_s=0.2 churn.ends_s=0.2
    """,
    "churn.mode=diurnal churn.offline=0.9": "churn.period_s=0.3",
    "adversary.attack=sign-flip": """
        adversary.who=2 adversary.strength=3 adversary.begins_s=0.3 adversary.ends_s=0.3
    """,
    "adversary.attack=gaussian fault_model=byzantine": "adversary.adaptive=never",
    "topology=edges:n1--n2,n2--n3,n3--n4 churn.absent=n2": "repair_topology=true",
}
"""Changes, by the settings beside which they must give another run."""
ONLY_TOLD = """
    topology=full code=none.py task.tables=['a.csv'] task.split_by=a task.table.label=a
    duration.cycles=3 compute.trace=a.csv churn.trace=a.csv adversary.keyed=false
    gossip.exchanges_per_cycle=5 expect.metrics.r2='>0'
"""
CASES = [(beside, change) for beside, changes in CHANGES.items() for change in changes.split()]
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
    assert keys - tried == {"name", "description", "node"}


def test_name_and_description_change_nothing():
    assert outcome(*DATA.split(), "name=other", "description=words") == outcome(*DATA.split())


@pytest.mark.parametrize(
    ("rule", "key", "value"),
    [
        ("clip", "window", 3),
        ("clip", "byzantine_fraction", 0.1),
        ("median", "max_distance", 0.001),
        ("median", "quantile", 0.9),
    ],
)
def test_a_key_of_another_robust_rule_is_named(rule, key, value):
    beside = "fault_model=byzantine", f"robust.rule={rule}"
    run, notes = outcome(*beside, f"robust.{key}={value}")
    assert run == outcome(*beside)[0]
    assert f"robust.{key} does nothing" in notes


@pytest.mark.slow
def test_a_key_changes_the_run_where_it_applies_and_is_named_where_it_does_not():
    def has_effect(change, beside=""):
        (before, _), (after, _) = outcome(*beside.split()), outcome(*beside.split(), change)
        return before and after and before != after

    def is_named(change):
        return change.partition("=")[0].split(".")[:2][-1] in outcome(change)[1]

    idle = [change for beside, change in CASES if not has_effect(change, beside)]
    silent = [change for change in EVERY_CHANGE if not (has_effect(change) or is_named(change))]
    assert (idle, silent) == ([], [])
