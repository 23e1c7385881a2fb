"""The configuration that real and simulated nodes share, and the rules between its tables."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Annotated, Any, Literal, Self

from pydantic import (
    BaseModel,
    Field,
    SerializationInfo,
    model_serializer,
    model_validator,
)

from p2pfl.config.auto import AUTO
from p2pfl.config.base import Frozen, Name, Positive, spelt
from p2pfl.config.sections import (
    GossipConfig,
    LimitsConfig,
    MembershipConfig,
    PrivacyConfig,
    ReputationConfig,
    RobustConfig,
    StatusConfig,
    StopConfig,
    ThrottleConfig,
    TrainConfig,
)

PRESETS: Mapping[str, Mapping[tuple[str, str], Any]] = {
    "default": {},
    # Lian et al., ICML 2018, arXiv:1710.06952: each plain step is followed by one pairwise average.
    "ad-psgd": {
        ("train", "momentum"): 0,
        ("train", "steps_max"): 1,
        ("train", "cycle_min_s"): 0,
        ("gossip", "staleness_rule"): "plain",
        ("gossip", "exchanges_per_cycle"): 1,
        ("gossip", "codec"): "float32",
        ("limits", "requests_per_peer_per_s"): 10_000,  # each step makes a request
    },
}
"""The values that each `preset` gives to the keys that are left out, by table and key."""


class NodeConfig(Frozen):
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
    study: Annotated[str, spelt("([0-9a-f]{32})?", "32 characters of 0 to 9 and a to f")] = Field(
        "",
        description="digest of the study that this site has approved; `p2pfl join` sets it",
    )
    topology: str = Field(
        "random-2",
        description="neighbour rule over the members: full, ring, random-S, exponential, torus, "
        "star, random-regular-K, small-world-K, or edges:a--b,b--c by id or name",
    )
    repair_topology: bool = Field(
        True,
        description="with listed links, go around members that are absent and take in unlisted "
        "ones; false: models travel over the listed links only",
    )
    checkpoint_every_s: Positive = Field(
        10.0,
        description="shortest interval between checkpoints; the two budgets below can lengthen it",
    )
    checkpoint_bytes_per_day: Positive | None = Field(
        None,
        description="bytes that checkpoints write a day, to limit disk wear; the journal adds up "
        "to 2 GB. By default 3 GB, and more if a crash would cost over ten minutes of training, "
        "except on an SD card",
    )
    checkpoint_share: float | None = Field(
        None,
        gt=0,
        le=1,
        description="share of the time for checkpoints, which spaces them by an hour at most. By "
        "default 0.05, and more if a crash would cost over ten minutes of training",
    )
    fault_model: Literal["crash", "byzantine"] = Field(
        "crash",
        description="crash: members may fail but do not lie; byzantine: up to a fifth may be "
        "malicious, at some cost in accuracy and without momentum",
    )
    seal: bool = Field(
        True,
        description="seal models with the other sites, so that all have the same result; "
        "training loops do only with swarm.epochs, swarm.steps, wait_for= or members=",
    )
    preset: Literal["default", "ad-psgd"] = Field(
        "default",
        description="ad-psgd sets the keys that you leave out to the textbook baseline: one plain "
        "step, then one average with a random neighbour",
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
    _from_preset: frozenset[tuple[str, str]] = frozenset()

    @model_validator(mode="wrap")
    @classmethod
    def _with_preset(cls, values: Any, validate: Callable[[Any], Self]) -> Self:
        if not (isinstance(values, Mapping) and (preset := PRESETS.get(str(values.get("preset"))))):
            return validate(values)
        values, filled = dict(values), set()
        for (table, key), value in preset.items():
            given = values.get(table, {})
            given = given.model_dump(exclude_unset=True) if isinstance(given, BaseModel) else given
            if isinstance(given, Mapping) and key not in given:
                values[table] = {**given, key: value}
                filled.add((table, key))
        config = validate(values)
        config._from_preset = frozenset(filled)
        return config

    @model_serializer(mode="wrap")
    def _as_given(self, dump: Callable[[Self], Any], info: SerializationInfo) -> Any:
        """The preset's keys count as unset, so that they do not outlast a change of the preset."""
        values = dump(self)
        preset = PRESETS[values.get("preset", "default")] if info.exclude_unset else {}
        for (table, key), value in preset.items():
            keys = values.get(table, {})
            if (table, key) in self._from_preset and keys.get(key) == value:
                del keys[key]
            elif key in getattr(getattr(self, table), "AUTO_KEYS", ()):
                keys.setdefault(key, AUTO)
        return values

    @model_validator(mode="after")
    def _fits_together(self) -> NodeConfig:
        if self.fault_model == "crash" and self.robust != RobustConfig():
            raise ValueError('[robust] does nothing without fault_model = "byzantine"')
        if self.fault_model == "byzantine" and self.preset != "default":
            raise ValueError(f'{self.preset} trusts all; remove it, or fault_model = "byzantine"')
        has_momentum = self.is_momentum_set and self.train.momentum > 0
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
        if self.stop.members and not self.seal:
            raise ValueError("stop.members ends a run with a sealed model, so it needs seal = true")
        if self.stop.next_run and not self.seal:
            raise ValueError("stop.next_run follows a sealed model, so it needs seal = true")
        if self.privacy.is_on and self.stop.members and self.stop.members < self.privacy.members:
            raise ValueError(
                f"--members is {self.stop.members}, but privacy takes no step with fewer than "
                f"{self.privacy.members} sites; add --set privacy.members={self.stop.members}"
            )
        return self

    @property
    def shares_stats(self) -> bool:
        """Whether figures of this node's data are published."""
        return True

    @property
    def is_private(self) -> bool:
        """Whether its steps have noise, so that nothing else of the records may be sent."""
        return self.privacy.is_on

    @property
    def hides_test_results(self) -> bool:
        """Whether evaluations stay out of the status and the journal."""
        return self.is_private and self.privacy.test == "own"

    @property
    def _is_guarded(self) -> bool:
        return self.fault_model == "byzantine" or self.privacy.is_on

    def _allows(self, key: str) -> bool:
        """Whether a key of `[train]` may change the steps; `momentum = 0` asks for plain ones."""
        return not (self._is_guarded or (self.train.is_auto(key) and self.train.momentum == 0))

    @property
    def momentum(self) -> float:
        """beta of quasi-global momentum, as it is used."""
        return 0.0 if self._is_guarded else self.train.momentum

    @property
    def is_momentum_set(self) -> bool:
        """Whether `train.momentum` was given, and so holds whatever the swarm and the model."""
        return not self.train.is_auto("momentum")

    def momentum_among(self, members: int) -> float:
        """beta in a swarm of so many members.

        By default the swarm moves no farther than one machine that took the steps of all members.
        """
        if self.is_momentum_set:
            return self.momentum
        return min(self.momentum, 1 - 1 / max(members, 2))

    @property
    def corrects_drift(self) -> bool:
        """Whether drift correction is used."""
        return self.train.drift_correction and self._allows("drift_correction")

    @property
    def shares_schedule(self) -> bool:
        """Whether peers learn how far the learning rate has decayed."""
        return self.train.share_schedule and self._allows("share_schedule")

    @property
    def shares_moments(self) -> bool:
        """Whether an optimizer's second moments are shared."""
        return self.train.share_moments and self._allows("share_moments")

    @property
    def treats_batchnorm(self) -> bool:
        """Whether gossip corrects or freezes BatchNorm."""
        return self.train.freeze_batchnorm and self._allows("freeze_batchnorm")

    @property
    def may_keep_classes(self) -> bool:
        """Whether training may distil the classes of absent members.

        A private step must not depend on other records, nor a robust one on what peers claim.
        """
        return self.train.keep_classes and self._allows("keep_classes") and not self.is_private

    @property
    def may_wait(self) -> bool:
        """Whether slow members may hold this node back.

        A privacy budget sets a pace of its own, and in robust mode a peer may lie about its steps.
        """
        return not self._is_guarded

    @property
    def waits_for_slow(self) -> bool:
        """Whether all of them do."""
        return self.train.wait_for_slow and self.may_wait

    @property
    def waits_for_outvoted(self) -> bool:
        """Whether those do whose data would be outvoted; a preset runs as it was published."""
        return self.train.is_auto("wait_for_slow") and self.may_wait and self.preset == "default"

    @property
    def tells_figures(self) -> bool:
        """Whether peers learn figures of this node's training and tests, which no noise covers."""
        return self.shares_stats and not self.privacy.is_on

    @property
    def tells_samples(self) -> bool:
        """Whether peers learn the number of samples, by which members are weighted."""
        return self.train.weighting != "equal" and not self._is_guarded

    @property
    def tells_of_absences(self) -> bool:
        """Whether peers learn its time in training and, with `tells_samples`, its classes."""
        return self.shares_stats and not (self.study or self.is_private or self._is_guarded)

    @property
    def shares_decisions(self) -> bool:
        """Whether retirements, denials and the origin of a model go to peers and come from them."""
        # a robust node takes no peer's word, and the sites of a study have approved what is sent
        return self.fault_model != "byzantine" and not self.study

    @property
    def weighting(self) -> str:
        """The rule of weighting by data, as it is used."""
        return self.train.weighting if self._allows("weighting") else "equal"

    @property
    def uses_masses(self) -> bool:
        """Whether the average is weighted, as long as all members agree, and not the updates."""
        is_auto = self.train.is_auto("weighting") and self._allows("weighting")
        return is_auto or self.weighting == "rows"
