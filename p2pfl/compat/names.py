"""The tables of old Python names. Paths are relative to `p2pfl`, as `module:name`."""

from __future__ import annotations

from collections.abc import Mapping

# --- paths of 0.2 to 0.16 -------------------------------------------------------------------------


def _moved(old: str, new: str, modules: str) -> dict[str, str]:
    """Old path -> new, of modules that kept their names; an empty package is the top."""
    before = f"p2pfl.{old}".rstrip(".")
    return {f"{before}.{name}": f"p2pfl.{new}.{name}" for name in modules.split()}


def _under_moved_packages(moved: Mapping[str, str]) -> dict[str, str]:
    """The paths that `from old_package import module` asks for: they begin with the new package."""
    asked = {}
    for old, new in moved.items():
        package, _, name = old.rpartition(".")
        if package in moved and (path := f"{moved[package]}.{name}") != new:
            asked[path] = new
    return asked


MOVED: dict[str, str] = {
    **_moved("lan", "lan.credentials", "certificates invitation keys revocations"),
    **_moved("lan", "lan.discovery", "diagnostics mdns"),
    **_moved("lan", "storage", "budget_file checkpoint_file identity journal"),
    **_moved("lan", "storage", "state_files tensorboard"),
    **_moved("lan", "lan.transport", "bodies browsers cache http listener outgoing status_request"),
    **_moved("lan", "support", "atomic_write"),
    "p2pfl.core.topology_files": "p2pfl.topology_files",
    "p2pfl.lan.topology_files": "p2pfl.topology_files",
    "p2pfl.lan.storage": "p2pfl.storage",
    **_moved("lan", "machine", "device forks worker"),
    **_moved("scenario", "scenario.process_engine", "faulty_transport guard processes"),
    **_moved("", "support", "files formats readers system text toml units"),
    **_moved("core", "support", "frozen registry"),
    **_moved("", "errors", "redaction"),
    **_moved("", "config", "configuring"),
    **_moved("lan.storage", "support", "atomic_write"),
    **_moved("lan.discovery", "lan", "interfaces"),
    **_moved("core", "core.exchange", "mixing reply_cache catch_up byzantine"),
    **_moved("core", "core.update", "momentum correction schedule moments sample_weighting"),
    **_moved("core", "core.update", "rest"),
    **_moved("core", "core.membership", "members failure_detector reachability vouching"),
    **_moved("core", "core.replication", "status documents"),
    **_moved("core.lockstep", "core.replication", "blobs"),
    **_moved("core", "core.links", "link_policy cpu_load repeats data_plan"),
    **_moved("core", "core.wire", "messages fields capabilities introduction layout_diff"),
    **_moved("core", "core.codecs", "near"),
    **_moved("core", "core.parameters", "parts sparse settings sketch"),
    **_moved("core", "core.results", "provenance"),
    **_moved("core", "absence", "contributors"),
    **_moved("core", "models", "score_watch"),
    **_moved("core", "core.privacy", "budget"),
    **_moved("node", "node.training", "trainer privacy checkpointer"),
    **_moved("node", "models", "keeper"),
    **_moved("node", "node.exchange", "initiator responder moments catch_up download uploads"),
    **_moved("node", "node.exchange", "fault_models"),
    **_moved("node", "node.peers", "rpc peering one_way trust incompatible peer_settings"),
    **_moved("node", "node.peers", "shared_status documents"),
    **_moved("learning", "learning.task", "task_loader factory built_in_tasks loading template"),
    **_moved("learning", "learning.task", "personal"),
    **_moved("learning.pytorch", "learning.task", "pretrained"),
    **_moved("learning", "learning.simulated", "batched poison quadratic threads"),
    **_moved("learning.pytorch", "learning.simulated", "stack"),
    **_moved("learning", "learning.private", "private_data generators inversion"),
    **_moved("learning", "learning.data", "batches scaling workers"),
    **_moved("", "build", "without_data"),
    **_moved("lan", "node", "model_change"),
    **_moved("", "products.tables", "analytics"),
    **_moved("analytics", "products.tables.analytics", "alone analyst checks columns comparison"),
    **_moved("analytics", "products.tables.analytics", "drift"),
    **_moved("analytics", "products.tables.analytics", "findings label_profile noised"),
    **_moved("analytics", "products.tables.analytics", "own_findings"),
    **_moved("analytics", "products.tables.analytics", "report sites"),
    "p2pfl.analytics.figures": "p2pfl.support.units",
    **_moved("products.tables", "products.tables.task", "scaled_task follower resuming samples"),
    **_moved("products.tables", "products.tables.model", "encoding network learner carry_over"),
    **_moved("products.tables", "products.tables.model", "scores site holdout"),
    **_moved("products.tables", "products.tables.model", "predictor predictions_file"),
    **_moved("products.tables", "products.tables.spec", "spec_file summary fitting agreement"),
    **_moved("products.tables", "products.tables.spec", "published"),
    **_moved("products.tables", "products.tables.cells", "conversion dates identifiers levels"),
    **_moved("products.tables", "products.tables.cells", "missing options"),
    **_moved("products.tables", "products.tables.reading", "description features frames header"),
    **_moved("products.tables", "products.tables.reading", "label leaks sources"),
    "p2pfl.products.tables.workbook": "p2pfl.products.tables.workbooks.process",
    **_moved("products.tables", "products.tables.columns", "table limits"),
    "p2pfl.products.tables.schema": "p2pfl.support.records",
    **_moved("readers", "support.readers", "arrow columns delimited grid numbers"),
    **_moved("scenario", "scenario.engine", "run director injectors stage observe churn traces"),
    "p2pfl.scenario.table_files": "p2pfl.products.tables.scenarios.files",
    "p2pfl.scenario.table_learners": "p2pfl.products.tables.scenarios.learners",
    **_moved("scenario", "scenario.sim_engine", "stage_sim learners baseline"),
    **_moved("scenario", "scenario.sim_engine", "central curious peek"),
    **_moved("scenario", "scenario.sweep", "sweep_ids sweep_table workers"),
    **_moved("scenario", "scenario.output", "report progress tables wording"),
    "p2pfl.readers.text": "p2pfl.support.decoding",
    "p2pfl.learning.pytorch.data": "p2pfl.learning.data.loader",
    "p2pfl.loop_start": "p2pfl.loop.background.start",
    "p2pfl.loop_thread": "p2pfl.loop.background.thread",
    "p2pfl.learning.loop_learner": "p2pfl.loop.background.learner",
    "p2pfl.learning.pytorch.loop_optimizers": "p2pfl.loop.watching.optimizers",
    "p2pfl.dashboard.data": "p2pfl.dashboard.state",
    "p2pfl.learning.torch_data": "p2pfl.learning.data.loader",
    "p2pfl.learning.torch_device": "p2pfl.learning.pytorch.device",
    "p2pfl.learning.torch_loss": "p2pfl.learning.pytorch.loss",
    "p2pfl.learning.torch_optimizer": "p2pfl.learning.pytorch.optimizer",
    "p2pfl.learning.torch_private": "p2pfl.learning.pytorch.private",
    "p2pfl.learning.torch_stack": "p2pfl.learning.simulated.stack",
    "p2pfl.learning.torch_weights": "p2pfl.learning.pytorch.weights",
    "p2pfl.scenario.process_config": "p2pfl.scenario.process_engine.config",
    "p2pfl.scenario.stage_processes": "p2pfl.scenario.process_engine.stage",
    "p2pfl.node.lockstep_mode": "p2pfl.lockstep.mode",
    "p2pfl.node.sums": "p2pfl.products.sums.service",
    "p2pfl.core.lockstep": "p2pfl.lockstep.rules",
    "p2pfl.core.sums": "p2pfl.products.sums.rules",
    "p2pfl.node.lockstep": "p2pfl.lockstep",
    "p2pfl.node.results": "p2pfl.results",
    **_moved("results", "absence", "absences handover shared_model teachers"),
    **_moved("results.rules", "absence", "contributors members namesakes"),
    **_moved("results", "models", "best_model credit keeper replacements"),
    **_moved("results.rules", "models", "score_watch trainers"),
    "p2pfl.results.rules.company": "p2pfl.models.trainers",
    **_moved("results", "fleet", "decisions denying live_restore member_names origins"),
    **_moved("results", "fleet", "restoring retiring spreading"),
    "p2pfl.results.rules.decisions": "p2pfl.fleet.decision_table",
    "p2pfl.core.results.restoring": "p2pfl.fleet.restore_rules",
    **_moved("results", "node", "result_store"),
    "p2pfl.results.model_writer": "p2pfl.node.result_store",
    "p2pfl.core.cycle.stopwatch": "p2pfl.core.durations",
    "p2pfl.build.restoring": "p2pfl.fleet.restore_command",
    "p2pfl.build.retiring": "p2pfl.fleet.member_commands",
    **_moved("core.results", "results.rules", "attendance candidates ends"),
    **_moved("core.results", "absence", "contributors"),
    **_moved("core.results", "results.rules", "ledger pace plateau roster sealing"),
    **_moved("core.results", "models", "score_watch"),
    **_moved("core.results", "results.rules", "statement wording"),
    **_moved("core.results", "models", "trainers"),
    **_moved("node.results", "results", "answers copies departure hosting run_status"),
    **_moved("node.results", "models", "credit"),
    **_moved("node.results", "results", "sealer"),
    **_moved("node.training", "models", "keeper"),
    **_moved("node.training", "node", "result_store"),
    "p2pfl.node.training.model_writer": "p2pfl.node.result_store",
    **_moved("node.training", "absence", "shared_model"),
    **_moved("core.lockstep", "lockstep.rules", "absences arithmetic coding ending notes rounds"),
    **_moved("core.lockstep", "core.replication", "blobs"),
    **_moved("node.lockstep", "lockstep", "links member wording"),
    **_moved("core.sums", "products.sums.rules", "accounts archive calls in_memory messages"),
    **_moved("core.sums", "products.sums.rules", "protocol"),
    **_moved("core.sums", "products.sums.rules", "question respondent roll_call session wording"),
    **_moved("products.tables", "support", "readers"),
    **_moved("products.tables.readers", "support.readers", "arrow columns delimited grid numbers"),
    **_moved("products.tables.readers", "products.tables.reading", "json_lines"),
    **_moved("report", "products.tables.report", "participants scoring summed"),
    **_moved("report", "products.roster", "answers_page"),
    **_moved("lan.storage", "products.roster", "question_list questions_folder"),
    **{
        f"p2pfl.lan.storage.roster_{name}": f"p2pfl.products.roster.{name}"
        for name in ("file", "ledger")
    },
    **{f"p2pfl.build.roster_{name}": f"p2pfl.products.roster.{name}" for name in ("rows", "site")},
    "p2pfl.build.roster_study": "p2pfl.products.roster.study_site",
    "p2pfl.build.table_roles": "p2pfl.products.tables.roles.training",
    "p2pfl.dashboard.questions": "p2pfl.products.roster.view",
    "p2pfl.scenario.engine.table_files": "p2pfl.products.tables.scenarios.files",
    "p2pfl.scenario.sim_engine.table_learners": "p2pfl.products.tables.scenarios.learners",
    "p2pfl.products.tables.columns.schema": "p2pfl.support.records",
    "p2pfl.products.tables.model.figures.records": "p2pfl.report.figures",
    **_moved("loop", "loop.background", "thread runtime simulated timing start learner arrays"),
    **_moved("loop", "loop.background", "working_copy"),
    **_moved("loop", "loop.watching", "contract optimizers games activity"),
    **_moved("loop", "loop.run", "planned planning own_steps lent_weights epochs passes pending"),
    **_moved("loop", "loop.schedules", "schedulers cadence"),
    **_moved("loop", "loop.gossip", "private"),
    **_moved("loop", "loop.lockstep", "remainder round_steps"),
    **_moved("updates", "updates.replication", "admission call_slots holder host inbox last_model"),
    **_moved("updates", "updates.replication", "links"),
    **_moved("updates", "updates.members", "apart company guests meetings member namesakes quota"),
    **_moved("updates", "updates.members", "start"),
    **_moved("updates", "updates.training", "guard sharing weighing"),
    **_moved("updates.training", "updates", "task"),
    **_moved("updates", "updates.reporting", "advice arrivals score_history status"),
    **_moved("updates.rules", "updates.rules.model", "coding common log notes products records"),
    **_moved("updates.rules", "updates.rules.model", "replica snapshot update"),
    **_moved("updates.rules", "updates.rules.local", "author budget deferral factors gain pieces"),
    **_moved("updates.rules", "updates.rules.local", "unsent"),
    **_moved("updates.rules", "updates.rules.plan", "progress saved seats shortfall waits"),
    **_moved("updates.rules", "updates.rules.network", "authorship capacity gossip lag link pace"),
    **_moved("updates.rules", "updates.rules.network", "parting source window"),
    **_moved("updates.rules", "updates.rules.collectives", "best comparison meetings"),
}
"""Modules that moved as a whole: old path -> new."""
MOVED |= _under_moved_packages(MOVED)

PRODUCTS = frozenset(["tables", "media", "sums", "roster", "study", "join_page"])
"""Packages that moved from the top into `products`, with all that is in them."""

NOW_PACKAGES = frozenset(
    [
        "p2pfl.loop.gossip",
        "p2pfl.loop.lockstep",
        "p2pfl.loop.schedules",
        "p2pfl.core.links",
        "p2pfl.core.privacy",
        "p2pfl.learning.private",
        "p2pfl.learning.data",
        "p2pfl.products.tables.task",
        "p2pfl.products.tables.spec",
        "p2pfl.products.tables.reading",
        "p2pfl.scenario.sweep",
    ]
)
"""Modules that now lie in a package of their own name, which gives their names on request."""

# --- names of 0.1 --------------------------------------------------------------------------------


def _from(module: str, same: str = "", **renamed: str) -> dict[str, str]:
    """Old name -> path, of names that `module` has under the `same` name or under a new one."""
    names = {name: name for name in same.split()} | renamed
    return {old: f"{module}:{new}" for old, new in names.items()}


MODULES: Mapping[str, Mapping[str, str]] = {
    "p2pfl.core.weights": _from(
        "core.parameters.parameters",
        "Entry Layout Vector is_finite read_only",
        pieces="chunks",
        PIECE="CHUNK",
    ),
    "p2pfl.core.compression": _from(
        "core.codecs.codecs", "CODECS Codec Encoded encode largest_nbytes"
    ),
    "p2pfl.core.delay": _from("compat.adapters", Delay="no_delay"),
    "p2pfl.core.update.delay": _from("compat.adapters", Delay="no_delay"),
    "p2pfl.core.shares": _from("core.exchange.mixing", Shares="MixingBudget"),
    "p2pfl.core.pace": _from("core.limits", Pace="StepController"),
    "p2pfl.core.outcomes": {
        **_from("core.events", "REFUSED REJECTED"),
        **_from("core.exchange.mixing", Mixed="MixResult"),
    },
    "p2pfl.core.neighbours": _from(
        "core.topology", "Rule edges known", rule="parse_rule", parametrised="with_parameter"
    ),
    "p2pfl.core.graph": {
        **_from("core.topology_analysis", "Shape adjacency exchange_contraction ids lambda2"),
        **_from("core.topology_analysis", "metropolis_hastings shape steps"),
        **_from("topology_files", "description", read="read_rule", topology="load_rule"),
    },
    "p2pfl.core.robust": {
        **_from("core.aggregation", can_judge="is_enough", smallest="models_needed"),
        **_from("compat.adapters", "median nearest_neighbour_mixing trimmed_mean"),
        **_from("compat.adapters", judged="aggregate"),
    },
    "p2pfl.core.robust_distance": _from(
        "core.aggregation",
        "adaptive_clip clipped_gossip distances frame geometric_median krum multi_krum",
        centred_clip="centered_clipping",
        neighbour_means="nearest_neighbour_mixing",
    ),
    "p2pfl.core.statements": _from(
        "core.trust",
        "contradict new_digest statement_bytes",
        denial_bytes="revocation_bytes",
        Evidence="EquivocationProof",
        Witness="EquivocationDetector",
    ),
    "p2pfl.core.reputation": _from("core.trust", "Reputation"),
    "p2pfl.learning.numpy_models": {
        **_from("learning.numpy_learner", "MLP NumpyModel cross_entropy"),
        **_from("compat.adapters", "SoftmaxRegression"),
    },
    "p2pfl.scenario.picture": _from("scenario.plots", draw="plot_run"),
    "p2pfl.scenario.real": _from("scenario.process_engine.stage", play="run_processes"),
    "p2pfl.scenario.verdicts": {
        **_from("scenario.checks", "Verdict figures mean_accuracy nodewise recovery_s worst_tenth"),
        **_from("scenario.checks", judged="check_expectations", up="nodes_up"),
        **_from("compat.adapters", "passed"),
    },
    "p2pfl.scenario.virtual": _from("scenario.sim_engine.stage_sim", "simulate"),
    "p2pfl.sim.presence": _from("sim.host", "Presence"),
}
"""Modules that are gone, and where their names are."""

SUCCESSORS: Mapping[str, str] = {
    "p2pfl.core.delay": "core.update.momentum",
    "p2pfl.core.update.delay": "core.update.momentum",
    "p2pfl.scenario.real": "scenario.play",
    "p2pfl.scenario.virtual": "scenario.play",
}
"""What the notice recommends instead of such a module, if not the home of its first name."""

NAMES: Mapping[str, Mapping[str, str]] = {
    "p2pfl.cli.models": _from("cli.restore", "restore"),
    "p2pfl.config": _from("config", CourtesyConfig="ThrottleConfig", FiguresConfig="StatusConfig"),
    "p2pfl.core.events": _from("core.events", Measured="Evaluated"),
    "p2pfl.core.exchange.mixing": _from("compat.adapters", "mixing_weight"),
    "p2pfl.core.results.provenance": _from(
        "core.results.node_state", "Baseline KnownMember Retirement"
    ),
    "p2pfl.core.update.momentum": _from("compat.adapters", "GAIN beside_gain"),
    "p2pfl.lan.discovery.mdns": _from("lan.discovery.announcement", "incompatibility keyed_name"),
    "p2pfl.core.wire.fields": {
        **_from("core.wire.fields", shown="brief_repr"),
        **_from("compat.adapters", "age"),
    },
    "p2pfl.core.wire.messages": _from(
        "core.wire.messages",
        Adopt="CatchUp",
        Adopted="CaughtUp",
        Denial="Revocation",
        Resolve="QueryOutcome",
        Statement="SignedDigest",
        Swap="ModelReply",
        not_reached="unreachable_reply",
    ),
    "p2pfl.storage.checkpoint_file": _from("storage.export", "export trained"),
    "p2pfl.learning.partition": _from("compat.adapters", "take"),
    "p2pfl.learning.task": _from("learning.task", adapted="with_hyperparameters"),
    "p2pfl.loop.swarm": _from("loop.joining", "join"),
    "p2pfl.ports": _from(
        "ports",
        Conditions="DeviceMonitor",
        DenyList="RevocationList",
        Forward="Relay",
        Notary="Signer",
        Run="Executor",
        Saved="Checkpoint",
        Sighting="PeerAnnouncement",
        Surroundings="DeviceState",
    ),
    "p2pfl.products.tables.reading.folder": _from("product_loader", "is_folder"),
    "p2pfl.products.tables.reading.sources": _from("product_loader", "ENDINGS"),
}
"""Old names in modules that remain."""

NAMES_OF_0_2 = frozenset(
    [
        "p2pfl.cli.models",
        "p2pfl.core.exchange.mixing",
        "p2pfl.core.results.provenance",
        "p2pfl.core.update.momentum",
        "p2pfl.lan.discovery.mdns",
        "p2pfl.storage.checkpoint_file",
        "p2pfl.loop.swarm",
        "p2pfl.products.tables.reading.folder",
        "p2pfl.products.tables.reading.sources",
    ]
)
"""The modules of `NAMES` whose old names need no notice."""

_SERVICE = {"needs_whole": "needs_whole_payload", "faulty": "on_malformed"}

NODE_STATE = "data_mark training_time members teacher kept_classes retirements excluded baseline"
"""The fields that `Provenance` itself had up to 0.15."""

MEMBERS: Mapping[str, Mapping[str, str]] = {
    "core.codecs.codecs:Encoded": {"piece": "chunk"},
    "core.events:Fault": {"peer": "compat.adapters:no_peer"},
    "core.events:Started": {"run": "swarm"},
    "core.limits:StepController": {"took": "record_cycle"},
    "core.exchange.exchange:GossipState": {
        "can_mix_midway": "compat.adapters:can_mix_midway",
        "delay": "compat.adapters:no_delay",
    },
    "core.membership.membership:Membership": {
        "heard": "on_message",
        "failed": "on_failure",
        "learn": "on_rumours",
        "answered": "on_ack",
        "unanswered": "on_timeout",
    },
    "core.results.provenance:Provenance": {
        name: f"node_state.{name}" for name in NODE_STATE.split()
    },
    "core.wire.messages:Packet": {
        "run": "swarm",
        "statements": "digests",
        "denials": "revocations",
    },
    "core.wire.messages:Reason": {"RUN": "SWARM"},
    "core.exchange.mixing:FlowNorm": {"takes": "try_add"},
    "core.exchange.mixing:MixingBudget": {
        "none_in_flight": "renew",
        "to_ask_with": "request_weight",
        "to_answer_with": "max_reply_weight",
    },
    "core.trust:EquivocationDetector": {"known": "has_seen", "hear": "observe", "some": "sample"},
    "core.trust:Reputation": {"convict": "ban"},
    "learning.numpy_learner:MLP": {
        "inputs": "compat.adapters:mlp_inputs",
        "hidden": "compat.adapters:mlp_hidden",
        "classes": "compat.adapters:mlp_classes",
    },
    "node.exchange.responder:Responder": _SERVICE,
    "node.node:Node": {"rounds": "compat.adapters:round_links"},
    "absence.absences:Absences": {
        "capabilities": "_node.keeper.decisions.capabilities",
        "retiring": "_node.keeper.decisions.retiring",
    },
    "models.keeper:Keeper": {
        "default": "compat.adapters:default_name",
        "result": "compat.adapters:kept_result",
        "final_weights": "compat.adapters:final_weights",
        "keep": "results.keep",
        "keep_sealed": "results.keep_sealed",
        "run_number": "shared.record.run",
    },
    "fleet.retiring:Retiring": {
        "extensions_for": "spreading.extensions_for",
        "reach": "spreading.reach",
    },
    "absence.shared_model:SharedModel": {
        "kept_classes": "teachers.kept_classes",
        "on_handover": "teachers.on_handover",
        "stand_in": "teachers.stand_in",
        "teacher_of": "teachers.teacher_of",
        "teacher_to_give": "teachers.teacher_to_give",
        "write_teacher": "teachers.write",
    },
    # in a lockstep, `Node.trainer` is a `Progress`
    "node.training.progress:Progress": {"spending": "compat.adapters:no_spending"},
    "node.training.trainer:Trainer": {"record_evaluation": "progress.record_evaluation"},
    "ports:DeviceMonitor": {"look": "sample"},
    "ports:PeerAnnouncement": {"run": "swarm"},
    "ports:Service": _SERVICE,
    "ports:Signer": {"is_admissions": "is_signed_by_admission_key"},
    "scenario.spec:Scenario": {"hostile": "byzantine"},
    "scenario.trace:Progress": {"said": "message"},
    "scenario.trace:Trace": {"hostile": "byzantine"},
}
"""By class: old member -> the new one, or the path of a function of the instance. Those of the
configuration classes follow from `keys.KEYS`."""

_STEP = {"drift": "momentum"}
_F = {"hostile": "f"}

KEYWORDS: Mapping[str, Mapping[str, str]] = {
    "core.events:Started.__init__": {"run": "swarm"},
    "core.wire.messages:mismatch": {"run": "swarm", "their_run": "their_swarm"},
    "core.exchange.mixing:FlowNorm.__init__": {"most": "limit"},
    "core.exchange.mixing:staleness": {"rested_s": "residence_s"},
    "core.update.momentum:QuasiGlobalMomentum.learn": {"trained": "update_norm"},
    "core.trust:EquivocationDetector.__init__": {"each": "per_node"},
    "core.trust:Reputation.__init__": {"convicts": "max_bans"},
    "learning.numpy_learner:NumpyLearner.step": _STEP,
    "learning.pytorch.learner:TorchLearner.step": _STEP,
    "learning.task:build_learner": {"run": "swarm"},
    "learning.task:prepare": {"run": "swarm"},
    "node.node:Node.__init__": {
        "run": "executor",
        "notary": "signer",
        "deny_list": "revocations",
        "conditions": "monitor",
    },
    "ports:Learner.step": _STEP,
    "ports:PeerAnnouncement.__init__": {"run": "swarm"},
    "ports:RevocationList.keep": {"denial": "revocation"},
    "scenario.trace:Progress.__init__": {"said": "message"},
}
"""Functions that keep their path: old keyword -> new."""

KEYWORDS_OF_OLD_NAMES: Mapping[str, Mapping[str, str]] = {
    "adaptive_clip": {"away": "norms", **_F},
    **dict.fromkeys(("centred_clip", "clipped_gossip", "geometric_median", "krum"), _F),
    **dict.fromkeys(("multi_krum", "neighbour_means"), _F),
    "denial_bytes": {"denial": "revocation"},
    "nodewise": {"what": "statistic"},
    "not_reached": {"asker": "requester"},
    "smallest": {"nearest": "nnm", **_F},
    "statement_bytes": {"run": "swarm"},
    "to_answer_with": {"set_aside": "reserved"},
    "to_ask_with": {"set_aside": "reserved"},
}
"""The same for functions and methods that are reached by an old name or through an old module."""

CONSTRUCTORS: Mapping[str, tuple[str, str]] = {
    "core.results.provenance:Provenance": (NODE_STATE, "compat.adapters:provenance_arguments"),
    "learning.numpy_learner:MLP": ("inputs hidden classes", "compat.adapters:mlp_arguments"),
    "learning.numpy_learner:NumpyLearner": ("run_seed", "compat.adapters:numpy_arguments"),
    "learning.pytorch.learner:TorchLearner": ("run_seed", "compat.adapters:torch_arguments"),
    "node.node:Node": ("run", "compat.adapters:node_arguments"),
}
"""By class: the keywords that mark a call of 0.1, and the function that converts its arguments."""

AMENDED = frozenset(
    {
        *NAMES,
        *NOW_PACKAGES,
        *(f"p2pfl.{path.partition(':')[0]}" for path in (*MEMBERS, *KEYWORDS, *CONSTRUCTORS)),
    }
)
"""The modules that get something from these tables when they are imported."""
