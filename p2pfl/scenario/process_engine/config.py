"""Translates a scenario into node configuration, and rejects what real processes cannot run.

These functions are called before any process starts.
"""

from __future__ import annotations

from contextlib import closing
from typing import Any

import numpy as np

from p2pfl.errors import ConfigError
from p2pfl.gossip.training.between_cycles import OWN_EVERY
from p2pfl.learning.data.data import labels
from p2pfl.learning.partition import OWNERS, Labels
from p2pfl.learning.task import BUILT_IN, find_task, read_data
from p2pfl.learning.user_code import unreceived
from p2pfl.node.config_checks import unused_by
from p2pfl.scenario.engine.churn import initially_absent
from p2pfl.scenario.engine.dealing import owners_at_start
from p2pfl.scenario.engine.epochs import ends_by_epochs
from p2pfl.scenario.load import common_config, node_settings, topology_rules
from p2pfl.scenario.process_engine.faulty_transport import HOST
from p2pfl.scenario.sim_engine.learners import NO_CLASSES, Learners
from p2pfl.scenario.spec import FAULTS, MODELLED, Scenario

LOOPBACK_S = 0.002
"""Latencies up to this are left to loopback itself, and not injected."""
STATUS_S = 0.5
"""Interval at which each node's status is polled."""

_UNSUPPORTED_FAULTS = {
    "disk_full": "cannot fill the disk of this device",
    "torn": "cannot cut the power",
    "clock_jump": "cannot change this device's clock",
}


def check_supported(scenario: Scenario) -> None:
    """Check that real processes can run the whole scenario.

    Raises:
        ConfigError: a key is unsupported or invalid; the text names it.
    """
    network, expect, attack = scenario.network, scenario.expect, scenario.adversary.attack
    unmeasurable = ("messages_per_cycle", "mass_drift", "optimum_distance")
    reasons: dict[str, tuple[object, str]] = {
        "network.sees": (network.sees, "cannot limit discovery"),
        "network.outbound_only": (list(network.outbound_only) or None, "has no NATs"),
        "network.sites": (list(map(list, network.sites)) or None, "has no NATs"),
        "task.no_data": (list(scenario.task.no_data) or None, "gives every node a shard"),
        "churn.silent": (scenario.churn.silent or None, "ends processes, whose ports then refuse"),
        **{
            f"expect.{name}": (str(bound), "cannot measure that from outside")
            for name, bound in expect.bounds().items()
            if name in unmeasurable
        },
        **{
            f"faults.events.{number}.{event.kind}": (event.who[0], _UNSUPPORTED_FAULTS[event.kind])
            for number, event in enumerate(scenario.faults.events)
            if event.kind in _UNSUPPORTED_FAULTS
        },
    }
    if scenario.task.name in MODELLED:
        reasons["task.name"] = scenario.task.name, "supports tasks with data only"
    if attack != "none":
        reasons["adversary.attack"] = attack, "has no byzantine nodes"
    for key, (value, why) in reasons.items():
        if value is not None:
            raise ConfigError(
                f"{key} is {value!r}: the engine 'processes' {why}; use --engine virtual"
            )
    initially_absent(scenario)
    topology_rules(scenario)
    scenario.task.split()


def as_simulated(scenario: Scenario) -> tuple[Scenario, list[str]]:
    """Return the scenario with the partition that the simulator would choose, and its notes.

    Only the task can tell whether it has classes, or Adam's moments. So it is loaded here too, but
    only if the scenario depends on that.

    Raises:
        TaskError: the task cannot be used.
    """
    spec, notes = scenario.task, list[str]()
    if scenario.program is None and not scenario.node.train.is_auto("share_moments"):
        with closing(Learners(scenario)) as learners:
            notes += unused_by(learners.create(0, 0), scenario.node)
    if spec.has_usual_partition and not (spec.has_tables or spec.name in BUILT_IN):
        task = find_task(spec.name, allow_code=True, seed=scenario.seed)  # `load` has allowed it
        partition = spec.split(labels(read_data(task, "train_data")[0], spec.split()))
        if partition != spec.split():
            notes.append(NO_CLASSES)
            spec = spec.model_copy(update={"partition": str(partition)})
    return scenario.model_copy(update={"task": spec}), notes


def task_owners(scenario: Scenario) -> Labels | None:
    """The owner of each sample, if the task is split by them; the task file is run for that."""
    spec = scenario.task
    if scenario.program is not None or spec.has_tables or spec.split().rule != OWNERS:
        return None
    return owners_at_start(spec.name, scenario.seed)


def has_epochs(scenario: Scenario, notes: list[str]) -> bool:
    """As `ends_by_epochs`, for which the task file is run; notes what its learner lacks too."""
    if scenario.program is not None or not scenario.may_end:
        return False
    task = find_task(scenario.task.name, allow_code=True, seed=scenario.seed)
    notes += unreceived(task, dict(scenario.task))
    return ends_by_epochs(scenario, task.epochs, notes)


def needs_network(scenario: Scenario) -> bool:
    """Whether the scenario needs network fault injection; otherwise nodes talk directly."""
    network, faults, churn = scenario.network, scenario.faults, scenario.churn
    return bool(
        network.latency_s > LOOPBACK_S
        or network.loss_probability
        or network.up_bytes_per_s
        or network.down_bytes_per_s
        or network.shared_bytes_per_s
        or network.nodes
        or network.links
        or faults.duplicate_probability
        or faults.reorder_probability
        or faults.corrupt_probability
        or any(FAULTS[event.kind].who in ("two", "islands", "graph") for event in faults.events)
        or (churn.mode != "none" and churn.state == "kept")
    )


def program_settings(scenario: Scenario, index: int) -> dict[str, Any]:
    """Return the keys of one node that do not concern a task."""
    seed = np.random.SeedSequence([scenario.seed, index]).generate_state(1)[0]
    return {"bind": HOST, "interfaces": [HOST], "seed": int(seed), **node_settings(scenario)}


def node_config(scenario: Scenario, index: int, step_s: float) -> dict[str, Any]:
    """Return the configuration of one node: the keys that the scenario sets, and its own.

    Args:
        step_s: the duration of its local steps.
    """
    node, task = common_config(scenario), scenario.task
    values = program_settings(scenario, index)
    if "evaluate_every_s" not in node.train.model_fields_set:
        # evaluate as often as the swarm is sampled
        seconds = scenario.duration.seconds or 0.0
        every_s = min(
            max(seconds / scenario.measure.samples, STATUS_S), node.train.evaluate_every_s
        )
        every_s /= OWN_EVERY if scenario.measure.model == "own" else 1
        values["train"] = {**values.get("train", {}), "evaluate_every_s": every_s}
    own = {"learning_rate": task.learning_rate, "batch_size": task.batch_size}
    return {
        **{key: value for key, value in own.items() if value is not None},
        "shard": f"{index + 1}/{scenario.nodes}",
        "partition": str(task.split()),
        "data_seed": scenario.seed,
        "step_s": step_s,
        **values,
    }
