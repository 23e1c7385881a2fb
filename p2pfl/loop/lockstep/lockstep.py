"""The loop's side of a lockstep: it counts steps, and at the end of a round waits for the others.

The loop trains its own copy z of the common model x. It encodes z - x, waits while its node adds
the updates of all members to x (`lockstep/member.py`), and goes on from z = x.
"""

from __future__ import annotations

import logging
import math
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from numbers import Integral
from typing import TYPE_CHECKING, Any, cast

import numpy as np

from p2pfl.config import DeviceConfig
from p2pfl.core.codecs import Bytes
from p2pfl.core.parameters import Vector
from p2pfl.core.parameters.initial import UNRELATED
from p2pfl.core.parameters.running_statistics import UNCORRECTED, StatisticsWatch
from p2pfl.core.results.provenance import Provenance
from p2pfl.errors import ConfigError, LearnerError, LockstepError
from p2pfl.lockstep import wording
from p2pfl.lockstep.member import LockstepMember
from p2pfl.lockstep.rules import coding
from p2pfl.lockstep.rules.arithmetic import is_lopsided, steps_of_round, total_factor
from p2pfl.lockstep.rules.notes import MEMBERS_MAX, RoundNote
from p2pfl.loop.background.learner import LoopLearner, kept_loss
from p2pfl.loop.background.thread import POLL_S, REPEAT_S, SILENT_S, NodeThread
from p2pfl.loop.lockstep.remainder import Remainder
from p2pfl.loop.protocol import Checked, CloseCause, End, Loop
from p2pfl.loop.script_model import ScriptModel
from p2pfl.node.config_checks import idle_warnings, idle_without_epochs
from p2pfl.ports import Evaluation
from p2pfl.support.exit_status import partial_result
from p2pfl.support.spool import tell

if TYPE_CHECKING:
    from p2pfl.learning.pytorch.weights import ModuleWeights

log = logging.getLogger(__name__)

_STEPS_MAX = 2**31


@dataclass(frozen=True, slots=True)
class Share:
    """What a loop brings to a lockstep; all but the last attribute are arguments of `join`."""

    members: int
    steps: int
    round_steps: int
    add_updates: bool
    optimizers: Sequence[Any]
    adds_by_default: bool = False


def share_of(
    members: Any, steps: Any, round_steps: Any, add_updates: Any, optimizers: Sequence[Any]
) -> Share | None:
    """Check these arguments of `join`; None if they ask for no lockstep.

    Raises:
        ConfigError: one is wrong or missing.
    """
    if members is None:
        if (steps, round_steps, add_updates) != (None, None, None):
            raise ConfigError(
                "join: steps, round_steps and add_updates are for a lockstep; give members= too"
            )
        return None
    for name, value in {"members": members, "steps": steps, "round_steps": round_steps}.items():
        is_count = isinstance(value, Integral) and 1 <= int(value) <= _STEPS_MAX
        if value is not None and not is_count:
            raise ConfigError(f"join: {name} is {value!r}, expected a count >= 1")
    if members > MEMBERS_MAX:
        raise ConfigError(
            f"join: members is {members}, expected at most {MEMBERS_MAX}; leave it out to gossip"
        )
    if not optimizers:
        raise ConfigError(
            "join: members= needs a torch module and its optimizer; with arrays, use swarm.epochs"
        )
    if steps is None:
        raise ConfigError("join: members= needs steps=, the optimizer steps that this loop takes")
    adds_by_default = add_updates is None and all(map(_is_like_adam, optimizers))
    if add_updates is None:
        add_updates = adds_by_default
    elif not isinstance(add_updates, bool):
        raise ConfigError(f"join: add_updates is {add_updates!r}, expected True, False or None")
    counts = int(members), int(steps), int(round_steps or 0)
    return Share(*counts, add_updates, optimizers, adds_by_default)


def _is_like_adam(optimizer: Any) -> bool:
    return all("betas" in group for group in optimizer.param_groups)


def lockstep_config(config: DeviceConfig, share: Share, result: str | None) -> DeviceConfig:
    """Return the configuration of a member.

    Raises:
        ConfigError: a lockstep cannot work with it.
    """
    stop = config.stop
    obstacles = {
        "does not work with privacy; leave it out to gossip": config.privacy.is_on,
        "trusts all, and has no robust mode; leave it out to gossip": config.fault_model != "crash",
        "cannot keep to a data plan; leave it out to gossip": config.throttle.data_plan,
        'counts all members equally; leave out train.weighting = "rows", or members= to gossip': (
            config.train.weighting == "rows"
        ),
        "ends after steps=; leave out minutes, cycles and target_accuracy": (
            stop.minutes or stop.cycles or stop.target_accuracy
        ),
        "has one result, the sealed model; leave out result, seal and kept_models_bytes=0": (
            result or not config.seal or config.kept_models_bytes == 0
        ),
    }
    for text, holds in obstacles.items():
        if holds:
            raise ConfigError(f"join: members= {text}")
    if config.train.weighting != "equal" and not config.train.is_auto("weighting"):
        log.warning("train.weighting does nothing in lockstep, where all members count equally")
    of_gossip = "preset gossip.partner_rule gossip.mixing_rule gossip.staleness_rule"
    idle = idle_warnings(config, [(f"{of_gossip} train.freeze_batchnorm", "in lockstep")])
    for warning in (*idle, *idle_without_epochs(config)):
        log.warning("%s", warning)
    return config.model_copy(update={"stop": stop.model_copy(update={"members": share.members})})


class LockstepLoop(Loop):
    """The `Loop` of a lockstep's member.

    When it has waited for a few seconds, it tells the user for whom. Ctrl-C ends every wait.

    Args:
        on_steps: as for `GossipLoop`.
        leave: closes the `Swarm`, and so this loop, after an error.

    Attributes:
        steps_left: of those that the loop was to take.
    """

    counts_partial_batches = True
    progress = None

    def __init__(
        self,
        model: ScriptModel,
        thread: NodeThread,
        learner: LoopLearner,
        on_steps: Callable[[int], None],
        checked: Checked,
        *,
        share: Share,
        leave: Callable[[], None],
        quiet: bool,
    ) -> None:
        from p2pfl.loop.lockstep.round_steps import RoundSteps

        assert learner.contract is not None
        self.steps_left = share.steps
        self._model = model
        self._on_steps = on_steps
        self._checked = checked
        self._leave = leave
        self._share = share
        self._thread = thread
        self._learner = learner
        self._quiet = quiet
        self._weights = cast("ModuleWeights", learner.weights)
        self._member = cast(LockstepMember, thread.node.lockstep)
        self._clock = thread.node.clock
        self._optimizers = [getattr(one, "optimizer", one) for one in share.optimizers]
        self._contract = learner.contract
        warn = thread.node.progress.warn_once
        self._statistics = StatisticsWatch(self._weights.layout, lambda: warn(UNCORRECTED))
        self._round = RoundSteps(self._contract, adds_by_default=share.adds_by_default)
        self._remainder = Remainder(self._weights.layout)
        self._start: Vector | None = None  # None while it is x
        self._steps = self._steps_due = 0
        self._began_at = 0.0
        self._loss: Any = math.nan
        self._told: dict[str, float] = {}
        self._told_once: set[str] = set()
        self._is_closed = False

    @property
    def is_over(self) -> bool:
        """Whether the run has no further round."""
        return self._member.rounds is not None and self._own.is_final

    @property
    def end(self) -> End:
        """See `Loop`."""
        if (seal := self._member.seal) is not None:
            return "partial" if seal.is_partial else "complete"
        return "unfinished" if self._member.rounds and self._own.plan else "none"

    @property
    def provenance(self) -> Provenance:
        """That of the common model."""
        sealed = self._member.results.sealed
        return sealed.provenance if sealed and self._member.seal else self._member.provenance()

    @property
    def has_shared_result(self) -> bool:
        """See `Loop`."""
        return bool(self.provenance.contributors)

    def begin(self) -> None:
        """Wait for all members, and put their common model into the loop's.

        Raises:
            LockstepError: they have not come.
        """
        with self._leaving_on_error():
            share = self._share
            kinds = " + ".join(type(one).__name__ for one in self._optimizers)
            own = share.steps, share.round_steps, kinds, share.add_updates
            self._describe_model()
            self._thread.call(partial(self._member.begin, *own))
            self._wait(silent_s=POLL_S)
            if self._member.has_given_up:
                raise LockstepError(
                    f"the lockstep has not begun: {self._member.waiting_text()}. Start all "
                    "members within that time, or raise wait_minutes"
                )
            if (plan := self._own.plan) is not None and is_lopsided(plan):
                log.warning("%s", wording.lopsided(plan))
            self._weights.hold()
            self._say(self._member.describe()["text"])
            self._next_round()

    def step(self, loss: Any) -> None:
        """Count a step; the last of a round waits for the others' updates."""
        with self._checked(is_step=True):
            self._on_steps(1)
            self._model.on_step()
            with self._leaving_on_error():
                self._step(loss)

    def sync(self) -> Any:
        """Put the common model into the loop's; steps of an unfinished round stay in its update."""
        if self._is_closed:
            return self._model.held()
        moved = None
        if not self.is_over:  # also without a step, since the program may have edited its weights
            moved = self._weights.read()
            moved -= self._thread.state.weights.read() if self._start is None else self._start
        with self._round.writing():
            self._load()
        if moved is not None and moved.any():
            self._start = self._weights.read(self._start)
            self._start -= moved
        return self._model.held()

    def result(self, model: str | None) -> Any:
        """See `Loop`."""
        if model is None and not (self._is_closed or self.is_over):
            with self._leaving_on_error():
                self._finish()
        return self.show(model)

    def show(self, model: str | None) -> Any:
        """See `Loop`."""
        if model is not None:
            raise ConfigError(
                f"a lockstep has one model; `p2pfl export NODE FILE --model {model}` gives that"
            )
        return self.sync()

    def discard_changes(self) -> None:
        """Go on from the common model."""
        self._model.discard_changes()
        with self._round.writing():
            self._load()

    def report(self, found: Evaluation) -> None:
        """Record an evaluation; the seal gets it only if the loop holds the final model."""
        if self._own.is_done:
            if not self._member.has_score:
                self._tell_once(
                    "this evaluation comes after the seal, so `p2pfl report` has no score of this "
                    "member. Evaluate after the last step and before the swarm is closed; a "
                    'Trainer does that with eval_strategy="epoch", and Lightning when it validates'
                )
            is_of_result = False
        elif (is_of_result := self.is_over) and not self._holds_common_model():
            self._tell_once(
                "this evaluation is of other weights than the lockstep's result, such as an "
                "average, so the seal does not get it; evaluate right after swarm.sync()"
            )
            is_of_result = False
        self._thread.call(partial(self._member.report, found, is_of_common_model=is_of_result))

    def close(self, cause: CloseCause, *, sync: bool) -> None:
        """See `Loop`. A member that leaves with steps to go is expected back by the others.

        Raises:
            PartialResultError: the result lacks a member. A script whose disk has refused the model
                is spared that, since it must get as far as saving it elsewhere.
        """
        self._is_closed = True
        wants_end = cause == "call" or (cause in ("exception", "exit") and self.is_over)
        stays = wants_end and self._thread.is_running
        with ExitStack() as afterwards:
            afterwards.callback(self._thread.stop)
            afterwards.callback(self._tell_of_leaving)
            if stays:
                self._finish()
            if sync and (stays or self.is_over):
                self._load()
            seal = self._member.seal if stays and cause != "exception" else None
            if seal is not None and seal.is_partial and self._thread.has_stored(seal):
                raise partial_result(self._member.describe()["text"])

    @property
    def _own(self) -> RoundNote:
        assert self._member.rounds is not None
        return self._member.rounds.own

    @contextmanager
    def _leaving_on_error(self) -> Iterator[None]:
        """Close the swarm on any error, since an interrupted round cannot be taken up again."""
        try:
            yield
        except BaseException:
            self._leave()
            raise

    def _step(self, loss: Any) -> None:
        if loss is not None:
            self._loss = kept_loss(loss)
        if self.is_over or not self.steps_left:
            self._tell_once("the lockstep is over: further steps do not enter its result")
            return
        self.steps_left -= 1
        self._steps += 1
        self._learner.schedule.on_steps(1, self._contract.learning_rate())
        if self._steps < self._steps_due:
            return
        self._learner.schedule.on_update()
        seconds = self._clock() - self._began_at
        if not self._own.position.round:
            self._describe_model()  # a model may complete its configuration in its first step
        update = self._encode(), self._steps, self._round.rates, float(self._loss), seconds
        if self._learner.moments is not None:
            self._learner.moments.merge()
        self._thread.call(partial(self._member.offer, *update))
        self._wait()
        self._next_round()

    def _finish(self) -> None:
        """Take no more steps, and wait for the end of the run and its seal."""
        if self._own.is_done:
            return
        if self.steps_left and not self.is_over:
            dropped = f", and its {self._steps} of this round are dropped" if self._steps else ""
            log.warning(
                "this loop ends %d steps early%s; what the others train without it "
                "may then not enter the result",
                self.steps_left,
                dropped,
            )
        self.steps_left = self._steps = 0
        self._describe_model()
        self._thread.call(self._member.finish)
        self._wait()
        text = self._member.describe()["text"]
        if self._member.seal is not None and self._member.seal.is_partial:
            # the script may save it before it closes, so neither `quiet` nor a log may hide this
            tell(f"warning: {text}")
            if log.hasHandlers():  # else logging would print it once more
                log.warning("%s", text)
        else:
            self._say(text)

    def _tell_of_leaving(self) -> None:
        rounds = self._member.rounds
        is_in_run = rounds and rounds.own.plan and not rounds.own.is_sealed
        if is_in_run and self.steps_left:
            log.warning(
                "leaving the lockstep with %d steps to go; the others wait for a while, so "
                "start this program again with resume=True or P2PFL_RESUME=1 to rejoin",
                self.steps_left,
            )
        elif is_in_run:
            log.warning("leaving the lockstep before its seal: this node gets no sealed model")
            self._thread.call(self._member.leave)

    def _next_round(self) -> None:
        self._load()
        self._steps = 0
        self._began_at = self._clock()
        own = self._own
        assert own.plan is not None
        factor = total_factor(own.plan, own.position.terms, adds=own.adds)
        self._keep_remainder(factor)
        self._round.begin(factor)
        if not own.is_final and self.steps_left:
            self._steps_due = steps_of_round(self.steps_left, own.plan.rounds - own.position.round)
            if self._learner.moments is not None:
                self._learner.moments.merge()
        elif self.steps_left or not own.is_final:  # it has come back too late, or with few steps
            self._finish()
            self._load()

    def _keep_remainder(self, factor: float) -> None:
        weights = self._remainder.take(self._thread.state.weights.read(), factor)
        goes_on = self.steps_left and not self.is_over
        if weights is not None and goes_on:
            self._weights.write(weights)
        if self._remainder.share > UNRELATED and not goes_on:
            log.warning(
                "the program has replaced its weights in the last round, so the result has them "
                "only roughly; load weights before join, or after the swarm is closed"
            )
        elif self._remainder.share > UNRELATED and self._own.position.round == 1:
            log.warning(
                "the program has replaced its weights after join, so they are averaged with those "
                "of any member that has not done the same; load weights before join"
            )

    def _load(self) -> None:
        self._start = None
        is_rounded = not self._weights.is_exact
        self._start = self._model.load_common(
            self._thread.state.weights.read(), read_back=is_rounded
        )

    def _holds_common_model(self) -> bool:
        """Whether the loop's trained weights are still those that `_load` has given it."""
        loaded = self._thread.state.weights.read() if self._start is None else self._start
        size = self._weights.layout.trained_size
        return np.array_equal(self._weights.read()[:size], loaded[:size])

    def _describe_model(self) -> None:
        self._learner.notes = dict(self._learner.describe())

    def _encode(self) -> Bytes | None:
        start = self._thread.state.weights.read() if self._start is None else self._start
        edited = self._round.edited()
        shares = self._round.shares(edited | self._remainder.places.keys())
        try:
            data = coding.encode(self._weights.layout, self._weights.flat_views(), start, shares)
            self._learner.after_round()
        except LearnerError as error:
            from p2pfl.loop.watching.optimizers import LoopOptimizers

            log.warning("%s; its steps of this round are dropped", error)
            self._learner.restore_local()
            LoopOptimizers(self._contract.optimizers).clear_non_finite()
            return None
        # a member that left only after this round could keep a slower one waiting for its update
        self._weights.check_layers(is_alone=self._share.members == 1)
        self._remainder.note(self._weights.flat_views(), start, edited, data)
        if (common := start[self._statistics.span]).size:
            from p2pfl.learning.pytorch.statistics import read_statistics

            self._statistics.record(common, read_statistics(self._weights) - common, self._steps)
        return data

    def _wait(self, silent_s: float = SILENT_S) -> None:
        """Wait until the member lets the loop go on.

        Raises:
            LockstepError: the node has failed.
        """
        member, began = self._member, self._clock()
        before = ""

        async def poll() -> tuple[bool, str]:
            return await member.wait(POLL_S), member.waiting_text()

        while True:
            is_released, text = self._thread.call(poll) or (False, "")
            if is_released:
                return
            if not self._thread.is_running:
                raise LockstepError("the node has failed, so the lockstep cannot go on")
            if text and text == before and self._clock() - began >= silent_s:
                self._tell(text)
            before = text

    def _tell(self, text: str) -> None:
        """A slow member is waited for in every round, so that is said only now and then."""
        now = self._clock()
        self._told = {topic: at for topic, at in self._told.items() if now - at < REPEAT_S}
        topic = re.sub(r"round \d+", "", text)
        if topic not in self._told:
            self._told[topic] = now
            log.warning("%s", text)

    def _tell_once(self, text: str) -> None:
        if text not in self._told_once:
            self._told_once.add(text)
            log.warning("%s", text)

    def _say(self, text: str) -> None:
        if not self._quiet:
            tell(text)
