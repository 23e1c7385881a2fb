"""Node configuration: every key with its default, unit and bounds.

Models are frozen and reject unknown keys; each component gets only the table that it needs. Nothing
here reads files or the environment: `configuring` builds these models from options and TOML.

Relations that must hold (checked where both are known):
    gossip.mixing_weight * gossip.max_in_flight <= 1      two-sided averaging diverges beyond it
    membership.probe_timeout_s < membership.probe_interval_s
    limits.max_unresolved >= gossip.max_in_flight         what is in flight must not be given up
    fault_model = "byzantine"  =>  train.momentum = 0  it would gather an attacker's bias
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Annotated, Any, Literal

from pydantic import (
    AfterValidator,
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    field_validator,
    model_validator,
)
from pydantic.fields import FieldInfo

from p2pfl.compat.keys import current_values
from p2pfl.text import nfc
from p2pfl.units import bytes_per_s, check_hours, parse_plan

Positive = Annotated[float, Field(gt=0)]
NonNegative = Annotated[float, Field(ge=0)]
Count = Annotated[int, Field(ge=1)]
Name = Annotated[str, AfterValidator(nfc)]


class _Frozen(BaseModel):
    model_config = ConfigDict(frozen=True, extra="forbid", strict=False, allow_inf_nan=False)

    @model_validator(mode="before")
    @classmethod
    def _with_current_keys(cls, values: object) -> object:
        return current_values(cls, values)


class TrainConfig(_Frozen):
    """How a node trains between exchanges (PROTOCOL section 3)."""

    cycle_target_s: Positive = Field(
        0.1, description="a cycle aims at this much training time; local steps K adapt to it"
    )
    cycle_min_s: NonNegative = Field(
        0.1, description="a shorter cycle waits, so that a small model does not flood the LAN"
    )
    steps_max: Count = Field(
        20, description="upper bound of K; more local steps drift apart on non-IID data"
    )
    momentum: float = Field(
        0.9,
        ge=0,
        lt=1,
        description="beta of quasi-global momentum, which lengthens steps up to 1 / (1 - beta) "
        "times; unless it is set, at most 1 - 1 / members. 0 switches it off",
    )
    drift_correction: bool = Field(
        True,
        description="learn from the exchanges how own data pull away from the swarm, and cancel "
        "that in every step; costs a model of memory. Off with privacy or the "
        "byzantine fault model, and with `momentum = 0` unless it is set",
    )
    share_moments: bool = Field(
        True,
        description="average Adam's second moments with peers, for 6 to 13 % more bytes. Off with "
        "privacy or the byzantine fault model",
    )
    evaluate_every_s: Positive = Field(
        2.0, description="shortest pause between evaluations; they take a tenth of the time at most"
    )
    weighting: Literal["equal", "linear", "sqrt"] = Field(
        "linear",
        description="share of its own update that a node applies, from 0.1 to 1, by r = its "
        "samples / the mean: linear (2 r), sqrt, or equal (1; tells nobody its count). Always "
        "equal with privacy or the byzantine fault model",
    )
    rest_s: NonNegative = Field(
        120.0,
        description="longest pause between cycles once no node learns any more; 0 keeps the whole "
        "swarm awake, and is the default in the simulator",
    )
    backoff_max_s: Positive = Field(
        5.0, description="longest pause after training went non-finite several times in a row"
    )


class GossipConfig(_Frozen):
    """How a node exchanges models (PROTOCOL sections 2, 4 and 5)."""

    codec: str = Field(
        "auto",
        description="wire encoding: float32, float16, int8 or near (under 3 bits a value); auto "
        "picks one, and a share of the model, for each link",
    )
    part: float = Field(1.0, gt=0, le=1, description="largest share of the model in an exchange")
    last_mix_s: NonNegative = Field(
        60.0,
        description="where exchanges are compressed, whole models are mixed for up to this long "
        "before an export and when a stop condition holds",
    )
    mixing_weight: float = Field(0.5, gt=0, le=1, description="c0, mixing weight of a fresh model")
    max_in_flight: Count = Field(2, description="exchanges this node may have in flight")
    exchanges_per_cycle: Count = Field(2, description="exchanges started after each cycle")
    fresh_cycles: Positive = Field(1.0, description="staleness up to which a model counts in full")
    staleness_exponent: NonNegative = Field(
        0.5, description="a in s(tau) = (tau / fresh_cycles)^-a beyond `fresh_cycles`; 0 ignores it"
    )
    missed_cycles: NonNegative = Field(
        60.0,
        description="a model that stood still while a peer's age grew by so many cycles of steps "
        "is replaced, not averaged; off if this, `staleness_exponent` or `catch_up_ratio` is 0",
    )
    catch_up_ratio: float = Field(
        0.1,
        ge=0,
        lt=1,
        description="a model whose age is below this fraction of the other's is replaced by it",
    )
    dedup_window_s: Positive = Field(
        120.0,
        description="how long the outcome of an unanswered exchange is queried; its reply is "
        "cached 2.25 times as long",
    )
    exchange_timeout_s: Positive = Field(
        10.0, description="longest wait for a reply, transfer time excluded"
    )

    @model_validator(mode="after")
    def _bounded(self) -> GossipConfig:
        if self.mixing_weight * self.max_in_flight > 1:
            raise ValueError(
                f"mixing_weight x max_in_flight is "
                f"{self.mixing_weight * self.max_in_flight:g}, must be <= 1 "
                "(more diverges); lower one of them"
            )
        return self


class MembershipConfig(_Frozen):
    """Failure detection: SWIM with Lifeguard, memberlist's LAN defaults (PROTOCOL section 6)."""

    probe_interval_s: Positive = Field(1.0, description="one peer is probed per interval")
    probe_timeout_s: Positive = Field(
        0.5, description="wait for a direct probe's answer; must be below `probe_interval_s`"
    )
    indirect_probes: int = Field(
        3, ge=0, description="peers asked to probe on our behalf before we suspect"
    )
    suspicion_mult: Positive = Field(
        4.0, description="a suspect is dead after mult x log10(n + 1) x probe_interval_s, or more"
    )
    suspicion_max_mult: Positive = Field(
        6.0, description="that time is this many times longer until others confirm the suspicion"
    )
    awareness_max: Count = Field(
        8,
        description="Lifeguard's local health: missed replies slow our probes by up to this factor",
    )
    retransmit_mult: Positive = Field(
        4.0, description="an update is piggybacked on mult x log10(n + 1) messages"
    )
    rumours_per_message: int = Field(
        8, ge=1, le=32, description="membership updates piggybacked on one message"
    )
    forget_dead_after_s: Positive = Field(
        3600.0,
        description="how long a dead peer is listed; attempts to reconnect continue",
    )

    @model_validator(mode="after")
    def _ordered(self) -> MembershipConfig:
        if self.probe_timeout_s >= self.probe_interval_s:
            raise ValueError(
                f"probe_timeout_s is {self.probe_timeout_s:g}, "
                f"must be below probe_interval_s = {self.probe_interval_s:g}"
            )
        return self


class LimitsConfig(_Frozen):
    """Bounds on the memory, connections and requests that peers can use."""

    header_bytes: int = Field(65_536, ge=16_384, description="largest message header")
    max_peers: Count = Field(1024, description="peers remembered; bounds a flood of fake ids")
    max_unresolved: Count = Field(
        64, description="unanswered exchanges whose outcome is still queried"
    )
    reply_cache_bytes: int = Field(
        64 * 2**20,
        ge=0,
        description="size of the reply cache (at least two models); when full, the node replies "
        "Busy",
    )
    requests_per_peer_per_s: Positive = Field(
        100.0, description="sustained requests of one address; a burst of twice as many passes"
    )
    connections: Count = Field(256, description="open inbound connections")
    idle_timeout_s: Positive = Field(
        10.0, description="a connection without a request for this long is closed"
    )
    body_min_bytes_per_s: Positive = Field(
        16_384.0, description="a body slower than this (after 5 s of grace) is dropped: slow drip"
    )


class RobustConfig(_Frozen):
    """Byzantine-robust aggregation; only with `fault_model = "byzantine"`."""

    rule: str = Field(
        "clip",
        description="`clip`: two-sided exchanges behind a distance gate, clipped (PROTOCOL section "
        "4); `median`, `trimmed-mean`, `krum`, `multi-krum`, "
        "`geometric-median`, `centered-clipping`, "
        "`clipped-gossip`: fresh models are aggregated together, one-sided (core/aggregation.py)",
    )
    nnm: bool = Field(False, description="nearest-neighbour mixing before the rule (not with clip)")
    byzantine_fraction: float = Field(
        0.25,
        ge=0,
        lt=0.5,
        description="fraction of the other models that may be Byzantine; their number is rounded "
        "up",
    )
    window: int = Field(
        5, ge=2, le=64, description="fresh models, our own included, that a rule aggregates"
    )
    max_distance: Positive = Field(
        0.3, description="clip: a model farther away than this share of our own norm is refused"
    )
    quantile: float = Field(
        0.25,
        gt=0,
        le=1,
        description="clip: differences are clipped to 0.6 of this quantile of the peers' "
        "distances; keep it above the fraction of attackers",
    )
    rescue_after: Count = Field(
        3, description="clip: after this many refusals in a row, a node resyncs from several peers"
    )
    bootstrap_models: int = Field(
        5, ge=1, le=32, description="models whose median a new or resyncing node starts from"
    )

    @model_validator(mode="after")
    def _fits(self) -> RobustConfig:
        if self.nnm and self.rule == "clip":
            raise ValueError("nnm needs a rule that judges several models; clip judges one")
        return self


class ReputationConfig(_Frozen):
    """Penalty points for a peer's protocol violations; local, never gossiped."""

    half_life_s: Positive = Field(60.0, description="points fade to half in this time")
    suspend_at: Positive = Field(8.0, description="points at which a peer is suspended")
    resume_at: NonNegative = Field(2.0, description="points at which it may take part again")

    @model_validator(mode="after")
    def _ordered(self) -> ReputationConfig:
        if self.resume_at >= self.suspend_at:
            raise ValueError(
                f"resume_at is {self.resume_at:g}, must be below suspend_at = {self.suspend_at:g}"
            )
        return self


class StatusConfig(_Frozen):
    """Gossip of node status, which feeds the page, `p2pfl watch` and `/metrics`."""

    enabled: bool = Field(
        True, description="piggyback node status on messages; off in the simulator"
    )
    reports_per_message: int = Field(
        4,
        ge=0,
        le=8,
        description="statuses of other nodes that are forwarded with a model; a probe takes one",
    )


RATE_LEAST_BYTES_PER_S = 65_536
"""Below it, peers that wait for a body at `limits.body_min_bytes_per_s` would give us up."""


class ThrottleConfig(_Frozen):
    """Limits on the bandwidth and the processor time that the node uses."""

    rate_bytes_per_s: Annotated[NonNegative, BeforeValidator(bytes_per_s)] = Field(
        0,
        le=1e15,
        description="bandwidth limit, sent and received together, averaged over a few seconds; 0 "
        "is no limit, else at least 65536. Membership messages count but are never "
        "delayed",
    )
    data_plan: str | None = Field(
        None,
        description="bytes sent and received per day, week or month, as in 2GB/month; the node "
        "compresses, and spreads its exchanges over that time",
    )
    quiet_hours: tuple[Annotated[str, AfterValidator(check_hours)], ...] = Field(
        (),
        description="local times at which the node neither trains nor mixes but stays a member, "
        "as in 22:00-07:00, Sat 00:00-24:00 or Mon-Fri 08:00-18:00",
    )
    only_on_ac: bool = Field(
        False,
        description="train only while the device is not on battery; needs psutil",
    )
    only_when_load_below: float | None = Field(
        None,
        gt=0,
        le=1,
        description="pause training while other programs use more than this fraction of all "
        "cores, and resume below three quarters of it; needs psutil. Reacts within 20 "
        "s: three samples of 5 s in a row must agree",
    )

    @field_validator("data_plan")
    @classmethod
    def _is_plan(cls, text: str | None) -> str | None:
        if text is not None:
            parse_plan(text)
        return text

    @field_validator("rate_bytes_per_s")
    @classmethod
    def _is_bearable(cls, rate: float) -> float:
        if 0 < rate < RATE_LEAST_BYTES_PER_S:
            raise ValueError(
                f"must be 0 (no bound) or at least {RATE_LEAST_BYTES_PER_S}: others would take a "
                "slower node for a dead one"
            )
        return rate

    @property
    def needs_monitor(self) -> bool:
        """Whether what the node may do depends on the time of day or on the device."""
        return bool(self.quiet_hours) or self.only_on_ac or self.only_when_load_below is not None


class PrivacyConfig(_Frozen):
    """Differential privacy for each training record; `epsilon` switches it on."""

    epsilon: float | None = Field(
        None,
        ge=0.1,
        le=10,
        description="train with differential privacy, within this budget for each record; 3 is a "
        "usual choice, and less protects more",
    )
    delta: float = Field(
        1e-5, ge=1e-12, le=0.01, description="slack of the guarantee; far below 1 / records"
    )
    steps: int = Field(
        300, ge=1, le=10**6, description="private steps that the budget is divided into"
    )
    clip: float = Field(1.0, ge=1e-6, le=1e6, description="largest norm of one record's gradient")
    sample_rate: float = Field(
        1.0,
        ge=1e-6,
        le=1,
        description="chance of each record to take part in a step (Poisson sampling); lower it if "
        "a step over all records takes too long",
    )
    members: Count = Field(
        3, description="no step is taken with fewer live nodes, this one included"
    )
    hours: NonNegative = Field(3.0, description="the steps are spread over this time")
    data: str | None = Field(
        None, min_length=1, description="label of the records' budget; by default task and shard"
    )
    records: Count | None = Field(
        None,
        description="a rough number of the records that may be public, which scales the steps of "
        "a task without `record_ids`; by default a noisy count of its first start",
    )
    test: Literal["own", "public"] = Field(
        "own", description="own: test results appear in this node's terminal only; public: anywhere"
    )
    directory: str | None = Field(
        None,
        min_length=1,
        description="of the budgets and their evidence; by default `privacy` in the user's state "
        "directory, whatever `state_dir` is. It must outlive containers",
    )

    @property
    def is_on(self) -> bool:
        """Whether training is private."""
        return self.epsilon is not None

    @model_validator(mode="after")
    def _has_epsilon(self) -> PrivacyConfig:
        if not self.is_on and self.model_dump(exclude_defaults=True):
            raise ValueError("nothing is protected without epsilon; add it, as in epsilon = 3")
        return self


class StopConfig(_Frozen):
    """Stop conditions; without any, the node runs until it is interrupted."""

    cycles: Count | None = Field(
        None, description="stop after so many training cycles, counted from this start"
    )
    minutes: Positive | None = Field(None, description="stop after so many minutes")
    target_accuracy: float | None = Field(
        None, gt=0, le=1, description="stop once the test accuracy reaches this"
    )


class TableConfig(_Frozen):
    """How to learn from a table, when the task is a CSV, TSV, xlsx or parquet file."""

    model_config = ConfigDict(coerce_numbers_to_str=True)

    label: str | None = Field(None, min_length=1, description="the table's column to predict")
    negative: tuple[str, ...] = Field(
        (), description="values of the label that count as negative; all others count as positive"
    )
    ignore: tuple[str, ...] = Field((), description="columns to leave out")
    missing: tuple[str, ...] = Field(
        (), description="further spellings of a missing value: -9 in all columns, chol=0 in one"
    )
    kind: tuple[str, ...] = Field(
        (),
        description="what a column holds, as in zip=category: number, category or date; for the "
        "label it chooses between regression and classes",
    )
    decimal: Literal[".", ","] | None = Field(
        None, description="the decimal mark, where 1.234 can be read in two ways"
    )
    dates: Literal["dmy", "mdy", "ymd"] | None = Field(
        None, description="the order of day, month and year, where 01/02/2024 leaves it open"
    )
    encoding: str | None = Field(
        None, description="the encoding of a file that is neither Unicode nor Windows-1252"
    )
    sheet: str | None = Field(None, description="the sheet of a workbook, by name")
    spec: str | None = Field(
        None,
        min_length=1,
        description="file from `p2pfl spec` that pins the preprocessing; without it the sites "
        "agree on one by themselves",
    )
    holdout: float | None = Field(
        None,
        ge=0,
        le=0.5,
        description="share of the rows that is kept out of training, to score the model; by "
        "default a fifth, and less of a large table",
    )
    share_stats: bool = Field(
        True, description="publish statistics of the table's columns to the swarm"
    )

    @field_validator("negative", "ignore", "missing", "kind", mode="before")
    @classmethod
    def _as_list(cls, value: object) -> object:
        return (value,) if isinstance(value, str | int | float) else value

    @field_validator("spec", mode="before")
    @classmethod
    def _emptied(cls, value: object) -> object:
        """TOML has no None with which to take back the spec of the last start."""
        return None if value == [] else value


class NodeConfig(_Frozen):
    """Configuration of a `Node`, real or simulated."""

    swarm: Name = Field(
        "default",
        min_length=1,
        max_length=64,
        description="name of the swarm; only nodes of the same swarm exchange models",
    )
    name: Name = Field(
        "node",
        min_length=1,
        max_length=64,
        description="display name of the node; need not be unique",
    )
    topology: str = Field(
        "random-2",
        description="neighbour rule over the members: full, ring, random-S, exponential, torus, "
        "star, random-regular-K, small-world-K, or edges:a--b,b--c by id or name",
    )
    checkpoint_every_s: Positive = Field(
        10.0,
        description="shortest interval between checkpoints; the two budgets below can lengthen it",
    )
    checkpoint_bytes_per_day: Positive = Field(
        3e9,
        description="daily write budget of checkpoints, to limit disk wear; the journal adds up "
        "to 2 GB. With up to 5 million weights a crash loses at most ten minutes of "
        "training; larger models say at startup how much",
    )
    checkpoint_share: float = Field(
        0.05, gt=0, le=1, description="share of the time that writing checkpoints may take"
    )
    fault_model: Literal["crash", "byzantine"] = Field(
        "crash",
        description="crash: members may fail but do not lie; byzantine: up to a fifth may be "
        "malicious, at some cost in accuracy and without momentum",
    )
    train: TrainConfig = TrainConfig()
    gossip: GossipConfig = GossipConfig()
    robust: RobustConfig = RobustConfig()
    reputation: ReputationConfig = ReputationConfig()
    membership: MembershipConfig = MembershipConfig()
    limits: LimitsConfig = LimitsConfig()
    status: StatusConfig = StatusConfig()
    throttle: ThrottleConfig = ThrottleConfig()
    privacy: PrivacyConfig = PrivacyConfig()
    stop: StopConfig = StopConfig()

    @model_validator(mode="after")
    def _fits_together(self) -> NodeConfig:
        if self.fault_model == "crash" and self.robust != RobustConfig():
            raise ValueError('[robust] does nothing without fault_model = "byzantine"')
        has_momentum = "momentum" in self.train.model_fields_set and self.train.momentum > 0
        if self.fault_model == "byzantine" and has_momentum:
            raise ValueError(
                f"train.momentum is {self.train.momentum:g}, must be 0 with fault_model = "
                '"byzantine": momentum gathers whatever bias the clip lets through'
            )
        if self.fault_model == "byzantine" and (
            self.gossip.codec == "near" or self.gossip.part < 1
        ):
            raise ValueError(
                'fault_model = "byzantine" judges whole models: no near, no gossip.part'
            )
        if self.privacy.is_on and has_momentum:
            raise ValueError(
                f"train.momentum is {self.train.momentum:g}, must be 0 with privacy: momentum "
                "gathers the noise"
            )
        if self.hides_test_results and self.stop.target_accuracy:
            raise ValueError('stopping at target_accuracy reveals it; set privacy.test = "public"')
        if self.limits.max_unresolved < self.gossip.max_in_flight:
            raise ValueError(
                f"limits.max_unresolved is {self.limits.max_unresolved}, "
                f"must be at least gossip.max_in_flight = {self.gossip.max_in_flight}"
            )
        return self

    @property
    def hides_test_results(self) -> bool:
        """Whether evaluations stay out of the status and the journal."""
        return self.privacy.is_on and self.privacy.test == "own"

    @property
    def _is_guarded(self) -> bool:
        return self.fault_model == "byzantine" or self.privacy.is_on

    @property
    def momentum(self) -> float:
        """beta of quasi-global momentum, as it is used."""
        return 0.0 if self._is_guarded else self.train.momentum

    def momentum_among(self, members: int) -> float:
        """beta in a swarm of so many members.

        By default the swarm moves no farther than one machine that took the steps of all members.
        """
        if "momentum" in self.train.model_fields_set:
            return self.momentum
        return min(self.momentum, 1 - 1 / max(members, 2))

    @property
    def corrects_drift(self) -> bool:
        """Whether drift correction is used; `momentum = 0` by itself asks for plain steps."""
        if "drift_correction" not in self.train.model_fields_set and not self.train.momentum:
            return False
        return self.train.drift_correction and not self._is_guarded

    @property
    def shares_moments(self) -> bool:
        """Whether an optimizer's second moments are shared."""
        return self.train.share_moments and not self._is_guarded

    @property
    def weighting(self) -> str:
        """The rule of weighting by data, as it is used."""
        return "equal" if self._is_guarded else self.train.weighting


NO_TASK = "(no data)"
"""The task of a member without data."""


class DeviceConfig(NodeConfig):
    """A node on a real device: what `p2pfl node` takes, as options or from a TOML file."""

    task: str = Field(min_length=1, description="built-in name, or path of a table or task file")
    no_data: bool = Field(
        False,
        description="be a member without data, which needs no task: it mixes and keeps the model "
        "for sites that cannot reach each other, and never trains",
    )
    table: TableConfig = TableConfig()
    bind: str = Field("", description="address to listen on; empty means all, IPv4 and IPv6")
    port: int = Field(0, ge=0, le=65_535, description="port to listen on; 0 takes any free one")
    advertise: str | None = Field(
        None,
        description="HOST:PORT at which others reach this node, where it is not what it listens "
        "on: a forwarded port, a public name",
    )
    peers: tuple[str, ...] = Field((), description="HOST:PORT of nodes that mDNS cannot find")
    mdns: bool = Field(True, description="find peers, and be found, by multicast DNS")
    interfaces: tuple[str, ...] = Field(
        (), description="network interfaces or addresses to use; empty means all real ones"
    )
    key_file: str | None = Field(
        None,
        min_length=1,
        description="file with the swarm's key; without it, or cert, anybody on "
        "the network may join",
    )
    cert: str | None = Field(
        None,
        min_length=1,
        description="this node's certificate in a strict swarm, from `p2pfl cert issue`",
    )
    swarm_cert: str | None = Field(
        None,
        min_length=1,
        description="the strict swarm's swarm.crt; `cert` must be issued under it",
    )
    change_protection: bool = Field(
        False,
        description="allow this start to drop or replace the key, certificate or epsilon that the "
        "state directory had; give it once",
    )
    deny: tuple[str, ...] = Field((), description="node ids that this node refuses")
    deny_list: str | None = Field(
        None,
        min_length=1,
        description="file of refused node ids or of revocations (`p2pfl cert revoke`); reloaded "
        "when it changes",
    )
    state_dir: str | None = Field(
        None, description="directory for key, identity, checkpoints and journal"
    )
    kept_models_bytes: NonNegative | None = Field(
        None,
        description="disk space for the shared, the best and earlier models (`p2pfl models`); by "
        "default 1e9, or room for three models. 0 keeps none, not in memory either",
    )
    page: bool = Field(
        True,
        description="serve the web page at the node's port; JSON and metrics are served either way",
    )
    tensorboard: str | None = Field(
        None, min_length=1, description="directory for TensorBoard scalars of this node"
    )
    shard: str | None = Field(
        None, description="I/N: train on the I-th of N parts of the data, as in 1/3"
    )
    partition: str = Field(
        "iid",
        description="how those parts are drawn: iid, dirichlet:ALPHA, classes:K, quantity:ALPHA, "
        "shift:SIGMA or drawn:ALPHA; with :min=N samples at least",
    )
    data_seed: int = Field(0, ge=0, description="seed of the partition, equal on all nodes")
    seed: int | None = Field(
        None, ge=0, description="seed of batch order and peer selection; random if not given"
    )
    threads: Count = Field(1, description="processor threads that training may use")
    device: str = Field(
        "auto",
        description="where a torch model trains: auto (an accelerator if there is one), cpu, cuda, "
        "cuda:N, mps or xpu",
    )
    precision: Literal["float32", "bfloat16", "float16"] = Field(
        "float32", description="mixed precision for training a torch model; weights stay float32"
    )
    nice: int = Field(
        0,
        ge=-20,
        le=19,
        description="process niceness: 0 is normal, 19 the lowest priority; below 0 needs root",
    )
    learning_rate: Positive | None = Field(
        None, description="learning rate of plain SGD, in place of the task's"
    )
    batch_size: Count | None = Field(
        None, description="samples per local step, in place of the task's"
    )
    step_s: Positive | None = Field(
        None,
        description="minimum duration of a local step, to emulate a slower device",
    )

    @model_validator(mode="before")
    @classmethod
    def _needs_no_task(cls, values: Any) -> Any:
        is_without_data = isinstance(values, dict) and values.get("no_data")
        return {"task": NO_TASK} | values if is_without_data else values

    @field_validator("device")
    @classmethod
    def _is_device(cls, name: str) -> str:
        if not re.fullmatch(r"auto|cpu|mps|(cuda|xpu)(:[1-9]?[0-9])?", name):
            raise ValueError("must be auto, cpu, cuda, cuda:N, mps or xpu")
        return name

    @model_validator(mode="after")
    def _of_one_swarm(self) -> DeviceConfig:
        if self.key_file is not None and self.cert is not None:
            raise ValueError(
                "key_file and cert exclude each other: members of a strict swarm have no key"
            )
        if self.swarm_cert is not None and self.cert is None:
            raise ValueError("swarm_cert does nothing without cert, what `p2pfl cert issue` made")
        return self


OPTION_ALIASES = {"peer": "peers", "interface": "interfaces", "rate": "rate_bytes_per_s"}
"""Options of `p2pfl node` and `start_node` whose key has another name."""
OPTIONS_IN_TABLES: Mapping[str, str] = {
    "cycles": "stop.cycles",
    "minutes": "stop.minutes",
    "target_accuracy": "stop.target_accuracy",
    "epsilon": "privacy.epsilon",
    "data_plan": "throttle.data_plan",
    "codec": "gossip.codec",
    "rate_bytes_per_s": "throttle.rate_bytes_per_s",
    "quiet_hours": "throttle.quiet_hours",
    "only_on_ac": "throttle.only_on_ac",
    "only_when_load_below": "throttle.only_when_load_below",
    **{name: f"table.{name}" for name in TableConfig.model_fields},
}
"""Options of `p2pfl node` and `start_node` that are keys of a table."""


def field_of(option: str) -> FieldInfo:
    """The configuration field behind an option of `p2pfl node`: description, type and default."""
    *tables, name = OPTIONS_IN_TABLES.get(option, option).split(".")
    model: Any = DeviceConfig
    for table in tables:
        model = model.model_fields[table].annotation
    found: FieldInfo = model.model_fields[name]
    return found
