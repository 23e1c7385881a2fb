"""Where a model comes from, and which of a node's models is the result of its swarm.

The result is the *sealed* model, which every site has signed. Without a current one, it is the
node's estimate of the swarm's *mean*, unless an earlier model is known to be better:

    best      the members' comparison on their test rows says so (`results/choice.py`)
    shared    a member is away whose knowledge nothing keeps; this is the last mean of all

The node's own model is the *latest*.
"""

from __future__ import annotations

from base64 import b64decode, b64encode
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from functools import lru_cache
from typing import Any, NamedTuple

from p2pfl.core.generations import NEGLIGIBLE_AGE, generation_of, is_behind, steps_of
from p2pfl.core.results.node_state import NodeState
from p2pfl.core.results.origin import Origin
from p2pfl.core.results.score import Score
from p2pfl.core.results.seal import Seal, pack, unpack_seal
from p2pfl.errors import WireError
from p2pfl.support.units import list_text
from p2pfl.support.wall_clock import elapsed_s

LATEST = "latest"
MEAN = "mean"
SHARED = "shared"
BEST = "best"
HISTORY = "history"
SEALED = "sealed"
TEACHER = "teacher"
REPLACED = "replaced"

DAY_S = 86_400.0
"""After so long without the missing members, those who are left are the swarm."""
TOLERANCE = 0.02
"""A difference in accuracy that is not worth the risk of having forgotten something."""
_OUTGROWN_AGE = 0.5
"""A seal with less of a shared model's training is from a swarm that was stopped between two."""
_LARGE_GAIN = 0.1
"""More accuracy than a model usually gains by specialising on the data of one node."""
SETTLING_STEPS = 800
"""After sites have come together or have got new data; before, the model may not know all data."""
_MOMENT_SHARE = 0.1
_MOMENT_STEPS = 50


@dataclass(frozen=True, slots=True)
class Sealed:
    """The seal of a kept model.

    Attributes:
        model_id, is_final: as in `seal.Seal`.
        record: the seal itself, in base64.
    """

    model_id: str
    is_final: bool
    record: str

    @classmethod
    def of(cls, seal: Seal) -> Sealed:
        """The form in which a seal is stored."""
        return cls(seal.model_id, seal.is_final, b64encode(pack(seal)).decode())

    @property
    def seal(self) -> Seal | None:
        """The parsed record, which is not checked; None if it is damaged."""
        try:
            return decode_seal(self.record)
        except WireError:
            return None

    @property
    def is_interim(self) -> bool:
        """Whether it is from a run that is still to end with a result."""
        seal = self.seal
        return seal is not None and bool(seal.candidate.members) and not self.is_final

    @property
    def is_agreed(self) -> bool:
        """Whether only another seal replaces it: it ended a run, or all sites of one signed it."""
        seal = self.seal
        return self.is_final or (seal is not None and self.is_interim and not seal.gap)

    @property
    def shortfall(self) -> str:
        """Why the end that it records is partial; empty if it is complete, or is no end."""
        seal = self.seal
        return seal.shortfall if seal is not None and seal.is_final else ""


@lru_cache(maxsize=32)
def decode_seal(record: str) -> Seal:
    """Parse a `Sealed.record`; that does not check it.

    Raises:
        WireError: it is damaged.
    """
    try:
        return unpack_seal(b64decode(record, validate=True))
    except ValueError as error:
        raise WireError(str(error)) from None


@dataclass(frozen=True, slots=True)
class Provenance:
    """When a model was taken, who trained it, and how good it is.

    Attributes:
        at: Unix seconds that order a node's models. They never fall, so they stay ahead once the
            clock has been.
        clock_at: what the clock showed; p2pfl 0.8 did not store it.
        age: the local steps in it.
        contributors: names by node id, of the members that last trained it together; empty if it
            was never trained with others. For a sealed model, all who have trained it.
        steps_apart: how much of `age` was added since, without some or all of them.
        run: the number of the swarm's run.
        trained_by: names by id of all who have trained it in that run; known to a node that seals.
            A kept model without a seal has them only if a member was denied at the time.
        has_mean: it describes a checkpoint whose estimate of the mean stands for the swarm. `score`
            is then that of the estimate, and `own_score` that of the node's own model.
        is_churning: written only by p2pfl 0.6, where the missing members were not waited for.
        is_of_gossip_loop: a loop that gossips has trained it, so no seal of it will follow.
        progress: in a checkpoint of a run by epochs, its members and updates; see `saved.py`.
        is_former_best: it was the best before its node's program began anew from its own weights.
        score_history: what a script has pooled in that run; see `epochs/reporting`.
        new_data_age: the age at which a member last got new training data; 0 if none has.
        origin: in a checkpoint of gossip, its training; p2pfl 0.15 did not store it.
        has_like_data: in a shared model, its contributors had; see `absence/likeness.py`.
        keeps_absent: those who have trained on keep the classes of all that are away.
        beaten_by: the `at` of the best model, while the swarm's comparison shows it to be better.
        digest: in hex, the `seal.model_digest` of a best model that all members have.
        node_state: that of the node which took it, at that time.
    """

    at: float
    clock_at: float | None = field(default=None, kw_only=True)
    age: int
    contributors: Mapping[str, str] = field(default_factory=dict)
    steps_apart: int = 0
    score: Score | None = None
    sealed: Sealed | None = None
    run: int = 1
    trained_by: Mapping[str, str] = field(default_factory=dict)
    has_mean: bool = False
    own_score: Score | None = None
    is_churning: bool = False
    is_of_gossip_loop: bool = False
    progress: str = ""
    is_former_best: bool = False
    score_history: str = ""
    new_data_age: int = 0
    origin: Origin | None = field(default=None, kw_only=True)
    has_like_data: bool = field(default=False, kw_only=True)
    keeps_absent: bool = field(default=False, kw_only=True)
    beaten_by: float | None = field(default=None, kw_only=True)
    digest: str = field(default="", kw_only=True)
    node_state: NodeState = field(default=NodeState(), kw_only=True)

    @property
    def retired(self) -> list[str]:
        """The sorted names of the members that had been retired when it was taken."""
        if self.sealed is not None and (seal := self.sealed.seal) is not None:
            return seal.retired
        return sorted(one.name for one in self.node_state.retirements if not one.has_returned)

    @property
    def knows_trainers(self) -> bool:
        """Whether `trained_by` is complete; it begins anew with each run."""
        return bool(self.trained_by) and self.run == 1

    @property
    def denied_trainers(self) -> dict[str, str]:
        """Names by id of the denied whose steps it may have, though they are no `contributors`."""
        state = self.node_state
        retired = {one.node for one in state.retirements if not one.has_returned}
        by_option = (node for node in state.excluded if node not in retired)
        denied = {node: self.trained_by.get(node, node[:8]) for node in by_option}
        denied |= {one.node: one.name for one in state.denials if not one.is_lifted}
        # a trainer that the node has never met is known by the beginning of its id
        trainers = tuple(self.trained_by)
        return {
            node: name
            for node, name in denied.items()
            if node not in self.contributors
            and (node.startswith(trainers) or not self.knows_trainers)
        }

    @property
    def present(self) -> str:
        """The name of the better one of a checkpoint's models."""
        return MEAN if self.has_mean else LATEST

    @property
    def date(self) -> float:
        """The Unix seconds to show to users."""
        return self.at if self.clock_at is None else self.clock_at

    def of_model(self, name: str) -> Provenance:
        """Describe one of a checkpoint's models: the own for `LATEST`, else the `present` one."""
        score = self.score
        if self.has_mean and name == LATEST:
            score = None  # each exchange moves the own model by points, so `own_score` is not its
        return replace(self, score=score, has_mean=False, own_score=None, is_churning=False)

    def origin_at(self, node: str) -> Origin:
        """Return the origin of this node's checkpoint; p2pfl 0.15 stored only its trainers."""
        if self.origin is not None:
            return self.origin
        members = (one.node for one in self.node_state.members)
        trainers = {*self.trained_by, *self.contributors, *members} if self.age else set()
        return Origin.of_trainers({*trainers, node}, self.age).bounded()

    def with_last_score(self) -> Provenance:
        """Give a node's present model the score with which it was last compared to the best one.

        Its own score is older if it has just lost its estimate of the mean.
        """
        baseline = self.node_state.baseline
        return replace(self, score=baseline.present) if baseline and baseline.present else self

    def with_node_state(self, **changes: Any) -> Provenance:
        """Return it with other values for these fields of `node_state`."""
        return replace(self, node_state=replace(self.node_state, **changes))

    @property
    def is_shared(self) -> bool:
        """Whether it was taken while the swarm trained together."""
        return bool(self.contributors) and self.steps_apart == 0

    @property
    def joint_run(self) -> int:
        """Its run if several have trained in that, so that a restart resumes it; otherwise 0."""
        return self.run if len(self.trained_by) > 1 else 0

    @property
    def has_drifted(self) -> bool:
        """Whether it has trained apart for more than a moment, as while a peer evaluates."""
        return self.steps_apart > min(_MOMENT_SHARE * steps_of(self.age), _MOMENT_STEPS)


UNKNOWN = Provenance(0.0, 0)


def name_of_run(number: int) -> str:
    """Return the name under which a node keeps the result of a run."""
    return f"run-{number}"


class ModelChoice(NamedTuple):
    """The model that is the result, and why."""

    name: str
    reason: str
    provenance: Provenance


def choose(
    latest: Provenance,
    shared: Provenance | None,
    best: Provenance | None,
    sealed: Provenance | None,
) -> ModelChoice:
    """Say which of a run's models is the result; all ask through `Listing.choose`."""
    choice = _without_seal(latest, shared, best)
    if sealed is None or not _is_current(sealed, latest, shared):
        return choice
    is_agreed = sealed.sealed is not None and sealed.sealed.is_agreed
    seal = sealed.sealed.seal if sealed.sealed else None
    # `best` is the result only while the comparison says so, and no seal tells how long that is
    if not is_agreed and (choice.name == BEST or (seal is not None and seal.is_of_best)):
        return choice
    return ModelChoice(SEALED, "the sites have signed it", sealed)


def _without_seal(
    latest: Provenance, shared: Provenance | None, best: Provenance | None
) -> ModelChoice:
    if best is not None and latest.beaten_by == best.at and not _is_replaced(best, latest):
        choice = ModelChoice(BEST, "later models score worse on held-out data", best)
    elif latest.has_mean:
        choice = ModelChoice(MEAN, "it is the swarm's present model", latest)
    else:
        choice = ModelChoice(LATEST, "this node has no other current model", latest)
    if shared is None or _is_replaced(shared, latest):
        return choice
    model = choice.provenance
    if latest.is_churning or supersedes(latest, shared) or shared.beaten_by == model.at:
        return choice
    if reason := _why_not_shared(model if model.at > shared.at else latest, shared, latest):
        return choice._replace(reason=reason) if model is latest else choice
    reason = "members have stopped, and later models may forget what they knew"
    return ModelChoice(SHARED, reason, shared)


def _is_replaced(kept: Provenance, latest: Provenance) -> bool:
    """Whether a member has restored another model since."""
    return generation_of(kept.age) < generation_of(latest.age)


def _why_not_shared(model: Provenance, shared: Provenance, latest: Provenance) -> str:
    """Say why a model that has trained on without some members is served; empty if it is not.

    Test data decide if they hold every class, since only those show what is forgotten.
    """
    gained, score = gain(model, shared) or 0.0, shared.score
    is_scored_since = model.score is not None and (model.score.age or model.age) > shared.age
    is_shown = score is not None and score.has_all_classes and is_scored_since
    if is_shown and gained < -TOLERANCE:
        return ""
    is_proven = is_shown and score is not None and score.is_exact and gained > TOLERANCE
    if is_proven or is_negligible(shared, model):
        return "it has outgrown the last model of all members"
    if _lacks_new_data(shared, latest):
        return "it has learnt from new data while members are missing"
    if shared.has_like_data and latest.has_drifted and gained >= -TOLERANCE:
        return "the members that have stopped had like data"
    return "it keeps the classes of the members that are missing" if latest.keeps_absent else ""


def _lacks_new_data(kept: Provenance, latest: Provenance) -> bool:
    """Whether data have arrived after a model was kept, or too shortly before to be learnt."""
    return latest.new_data_age > 0 and kept.age < latest.new_data_age + SETTLING_STEPS


def _is_current(sealed: Provenance, latest: Provenance, shared: Provenance | None) -> bool:
    """Whether a sealed model still stands for the swarm, which has not gone far beyond it."""
    if _is_replaced(sealed, latest):
        return False
    if sealed.sealed is not None and sealed.sealed.is_agreed:
        return True
    excluded = latest.node_state.excluded
    seal = sealed.sealed.seal if sealed.sealed and excluded else None
    if seal and latest.at > sealed.at and seal.candidate.roster.keys() & excluded:
        return False  # those who are left may be too few to make another
    if latest.keeps_absent and latest.has_drifted:
        return False  # no other can follow while members are away
    if sealed.age < latest.new_data_age or (latest.has_drifted and _lacks_new_data(sealed, latest)):
        return False
    shared = latest if latest.is_churning else shared
    later = shared if shared is not None and shared.at > sealed.at else None
    if sealed.run < latest.run or (later is not None and elapsed_s(sealed.at, later.at) > DAY_S):
        return False
    if later is not None and is_behind(sealed.age, later.age, _OUTGROWN_AGE):
        return False
    if _lacks_member(sealed, latest if latest.is_shared else shared, excluded):
        return False
    return not is_negligible(sealed, latest)


def _lacks_member(sealed: Provenance, shared: Provenance | None, excluded: Collection[str]) -> bool:
    """Whether somebody has trained a later shared model, and not the sealed one.

    One that is back from a retirement counts as such, since nobody has kept its classes meanwhile.
    """
    # a seal's time is when this node stored it, which may be long after it was made
    if shared is None or (shared.at <= sealed.at and shared.age <= sealed.age):
        return False
    seal = sealed.sealed.seal if sealed.sealed else None
    if seal and (seal.retired_by_id.keys() - excluded) & shared.contributors.keys():
        return True
    # a seal gives only the beginning of the id of a trainer that its proposer did not know
    trainers = tuple(sealed.contributors)
    return not all(node.startswith(trainers) for node in shared.contributors)


def supersedes(model: Provenance, shared: Provenance) -> bool:
    """Whether a model is a later shared one, or has been begun anew since."""
    return model.at >= shared.at and (model.is_shared or not model.contributors)


def is_negligible(shared: Provenance, later: Provenance, missing: float = 1.0) -> bool:
    """Whether the members that are gone did hardly any of the training, as if they only looked in.

    Args:
        missing: their share of those who trained `shared`; above 0. It counts only while that
            model has hardly begun to learn, since a later one may forget much of a trained one.
    """
    missing = missing if steps_of(shared.age) < SETTLING_STEPS else 1.0
    if not is_behind(shared.age, later.age, NEGLIGIBLE_AGE / missing):
        return False
    gained = gain(later, shared)
    return gained is None or gained > _LARGE_GAIN


def gain(model: Provenance, other: Provenance) -> float | None:
    """By how much a model is more accurate than another; None if that is unknown or private."""
    ours, theirs = model.score, other.score
    if ours is None or theirs is None or ours.is_private or theirs.is_private:
        return None
    if ours.accuracy is None or theirs.accuracy is None or not ours.is_comparable(theirs):
        return None
    return ours.accuracy - theirs.accuracy


def contributors_text(provenance: Provenance, most: int = 5) -> str:
    """List the contributors by name, as in `anna, ben and 3 more`."""
    return list_text(sorted(provenance.contributors.values()), most)
