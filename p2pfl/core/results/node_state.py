"""What a node knows of itself and its swarm, whichever model it trains.

It is stored beside a model's provenance; `node/start.py` says what stays with another model.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Annotated

from p2pfl.core.results.experiment import Experiment
from p2pfl.core.results.score import Score
from p2pfl.core.results.seal import Name
from p2pfl.core.wire.fields import flag
from p2pfl.core.wire.messages import Age, NodeId, Real


@dataclass(frozen=True, slots=True)
class Baseline:
    """The best model as a checkpoint knows it, from which a fall of the score is measured.

    Attributes:
        at: that of the model's provenance.
        score: on the newest test data. It replaces the one in the model's file.
        chosen_with: its score when it became the best.
        narrow_accuracy: goes with `score`, as in `Evaluation`.
        peaks: the best medians of the score and of the narrow accuracy, on the same rows.
        has_fallen: the score has fallen since the model was chosen, and nothing has been restored.
        warning: about a fall that still lasts.
        present: the score of the node's present model, when it was last compared.
        company: the ids of those whose data it had learnt; p2pfl 0.15 did not store them.
        is_current: the node's test rows were known to stand for its training rows.
    """

    at: float
    score: Score
    chosen_with: Score
    narrow_accuracy: float | None = None
    peaks: tuple[float, float] | None = None
    has_fallen: bool = False
    warning: str = ""
    present: Score | None = None
    company: tuple[str, ...] | None = None
    is_current: bool = False


@dataclass(frozen=True, slots=True)
class KnownMember:
    """A peer that last trained `away_s` ago, and what it `stated` of this layout's classes.

    Only one that is slow has a `usual_speed`, in steps a second.
    """

    node: str
    name: str
    away_s: float
    layout: str
    stated: str
    date: float = 0.0
    was_present: bool = False
    is_given_up: bool = False
    can_seal: bool = False
    usual_speed: float = 0.0


@dataclass(frozen=True, slots=True)
class Retirement:
    """An operator has said that a member has gone for good; see `node/members/retiring.py`."""

    node: NodeId
    name: Name
    version: Age
    has_returned: Annotated[bool, flag] = False


@dataclass(frozen=True, slots=True)
class Denial:
    """An operator has shut a member out, at the node named `by`; see `node/members/denying.py`."""

    node: NodeId
    name: Name
    version: Age
    by: Name
    is_lifted: Annotated[bool, flag] = False


@dataclass(frozen=True, slots=True)
class RateDecision:
    """An operator has set the swarm's learning rate at the node named `by`, or reset it with 0.

    See `node/members/swarm_rate.py`.
    """

    rate: Real
    version: Age
    by: Name


@dataclass(frozen=True, slots=True)
class NodeState:
    """A checkpoint of gossip has all of it, and a kept model only who was retired or excluded.

    Attributes:
        data_mark: tells at a restart whether the node's training data have changed; never sent.
        training_time: what `TrainingTime.saved` has returned.
        members: the record of `node/members/record.py`.
        teacher, kept_classes: the id of a kept model, and the classes that it teaches.
        retirements, denials: those that the record had.
        excluded: the ids for which it did not wait.
        baseline: never sent.
        is_just_restored: a restore has written this checkpoint, while the node was stopped.
        experiment: that of the checkpoint's model; p2pfl 0.17 did not store it.
        swarm_rate: the latest decision about the learning rate, if there was any.
    """

    data_mark: str = ""
    training_time: tuple[float, Mapping[str, float]] | None = None
    members: tuple[KnownMember, ...] = ()
    teacher: str = ""
    kept_classes: tuple[int, ...] = ()
    retirements: tuple[Retirement, ...] = ()
    excluded: tuple[str, ...] = ()
    baseline: Baseline | None = None
    denials: tuple[Denial, ...] = ()
    is_just_restored: bool = False
    experiment: Experiment | None = None
    swarm_rate: RateDecision | None = None
