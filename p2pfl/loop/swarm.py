"""`Swarm`: a training loop's handle to its node, which `loop/joining.py` makes.

It checks the program's calls and hands them to the `Loop` of its `Session`. Once `join` has
returned, only the loop's own thread touches the model.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING, Any, SupportsFloat, cast, overload

from p2pfl.build import (
    Prepared,
)
from p2pfl.core.results.provenance import Provenance
from p2pfl.errors import ConfigError, memory_errors
from p2pfl.loop.background.arrays import ArrayWeights
from p2pfl.loop.background.learner import LoopLearner
from p2pfl.loop.background.sequel import Earlier
from p2pfl.loop.background.start import LoopStart
from p2pfl.loop.failures import cause_of, new_error, standing_errors
from p2pfl.loop.run.round_options import RoundOptions
from p2pfl.loop.session import Session
from p2pfl.ports import Evaluation

if TYPE_CHECKING:
    from p2pfl.loop.gossip.private import PrivateLoop
    from p2pfl.loop.run.epochs import Epoch
    from p2pfl.loop.run.together import Together


class Swarm:
    """A training loop's handle to its node; `join` makes it, and a `with` block closes it.

    When the node has stopped (`close`, or `minutes=` in gossip), the loop goes on by itself. If it
    has run out of memory, the next call raises `OutOfMemoryError` first, since no result follows.
    """

    def __init__(
        self,
        connect: Callable[[Any], Prepared],
        model: Any,
        identity: Hashable,
        *,
        quiet: bool,
        start: Callable[[LoopLearner, Earlier | None, tuple[int, ...]], LoopStart] = LoopStart,
        result: str | None = None,
        classes: int = 0,
        share: RoundOptions | None = None,
    ) -> None:
        self._session = Session(
            connect, model, identity, quiet=quiet, start=start, result=result, rounds=share
        )
        self._chance = 1 / classes if classes else None

    @property
    def is_running(self) -> bool:
        """False once the node was closed, has met a stop condition, or has failed."""
        return self._session.is_running

    @property
    def address(self) -> str:
        """The node's listening address, as `host:port`."""
        return self._session.started().node.transport.address

    @property
    def provenance(self) -> Provenance:
        """Who has trained the model in hand, and for how many steps it has gone on without them."""
        return self._session.started_loop().provenance

    @property
    def has_shared_result(self) -> bool:
        """Whether `result` gives a model that the swarm has trained together."""
        return self._session.started_loop().has_shared_result

    @property
    def is_over(self) -> bool:
        """Whether the run takes no further steps; never in gossip."""
        return self._session.thread is not None and self._session.loop.is_over

    @property
    def progress(self) -> float:
        """How far the swarm is through its `epochs` or `steps`, from 0 to 1; it never falls.

        Raises:
            ConfigError: the loop trains without either.
        """
        progress = None if self._session.thread is None else self._session.loop.progress
        if progress is None and self._session.has_stepped:
            raise ConfigError("swarm.progress needs a loop over swarm.epochs or swarm.steps")
        return progress or 0.0

    def epochs(
        self,
        count: int,
        loader: Iterable[Any] | None = None,
        *,
        each_step: Any = None,
        each_epoch: Any = None,
        wait_for: int | None = None,
        at_least: float = 0.0,
        at_most: float | None = None,
    ) -> Iterator[Epoch]:
        """Train for so many epochs of the whole swarm, and end with the same model at all members.

            for epoch in swarm.epochs(10, loader, each_step=scheduler):
                for x, y in epoch:
                    ...
                    optimizer.step()
                    swarm.step(loss)

        Epochs, schedule and end follow the work of all members, so a fast device takes more steps
        than it would alone, and a slow one fewer. After the last batch the model holds the run's
        result, which `close` seals. Arrays get it from `result`. A `break` ends the run for all.

        Args:
            loader: gives this member's batches, and has a length. With `privacy` there is none:
                the epochs share `privacy.steps`, and each step calls `private_backward`.
            each_step, each_epoch: a scheduler, or a list of them, which the swarm steps in place of
                the program. Build it as for training alone.
            wait_for: how many members, this one included, must be there before training begins.
            at_least: the share of its plan that every member must do; the schedule slows down to
                allow that, while the others train on.
            at_most: the share of its plan that this member may do, over all its restarts; it waits
                whenever it is ahead of the run. With `privacy` or Opacus it is 1.

        Returns:
            The epochs. Each is its number, from 0, and gives its batches as a loader does.

        Raises:
            ConfigError: an argument cannot be used, or a setting of `join` rules such a run out.
            RunError: the members have not come within `wait_minutes`, the node has failed, or this
                member has skipped the rest of its epochs while the others train.
        """
        from p2pfl.loop.run.epochs import Epochs
        from p2pfl.loop.run.leaving import RunIterator
        from p2pfl.loop.run.private_plans import epochs_of

        session = self._session
        session.started()
        plan, batches = epochs_of(session.learner, count, loader, at_least, at_most)
        counter = session.begin_run(plan, wait_for, batches, each_step, each_epoch)
        epochs = Epochs(counter, session.learner, batches if loader is None else loader, batches)
        return RunIterator(iter(epochs), counter.lifecycle.leaving)

    def steps(
        self,
        count: int,
        *,
        every: int | None = None,
        each_step: Any = None,
        wait_for: int | None = None,
        at_least: float = 0.0,
        at_most: float | None = None,
    ) -> Iterator[int]:
        """As `epochs`, for a script that counts steps and draws its batches itself.

            for step in swarm.steps(5000, every=250):
                set_rate(step)
                ...
                swarm.step(loss)

        Args:
            every: each present member gets each multiple of it exactly once, and so the step
                before each multiple, the first step and the last. Validate and save at those.
            each_step, wait_for, at_least, at_most: as for `epochs`.

        Returns:
            The swarm's steps. Alone, that is `range(count)`. With others, a fast member gets some
            numbers twice, and a slow one skips some.

        Raises:
            ConfigError, RunError: as `epochs`.
        """
        from p2pfl.loop.run.leaving import RunIterator
        from p2pfl.loop.run.planning import plan_of_steps
        from p2pfl.loop.run.private_plans import steps_of
        from p2pfl.loop.run.steps import Steps

        self._session.started()
        plan = steps_of(self._session.learner, plan_of_steps(count, every, at_least), at_most)
        counter = self._session.begin_run(plan, wait_for, each_step=each_step)
        return RunIterator(iter(Steps(counter, every and int(every))), counter.lifecycle.leaving)

    @memory_errors()
    def step(self, loss: Any = None) -> None:
        """Call after `optimizer.step()`: shares what was learnt, and takes in what others learnt.

        It waits only at the end of a run or of a round, and for a member that falls so
        far behind that the result of `epochs` or `steps` would be partial.

        Args:
            loss: a number or a scalar tensor, which the page then shows, unless steps have noise.

        Raises:
            ConfigError: the swarm was not joined with a torch module; or the model or its
                optimizer has changed in a way that cannot be shared, and the node has left.
        """
        session = self._session
        if session.thread is None or isinstance(session.weights, ArrayWeights):
            raise ConfigError(
                "swarm.step() needs join(name, torch_module); arrays go to swarm.mix()"
            )
        if session.is_closed:
            session.runtime.on_steps(1)
            return
        session.harmless_errors = standing_errors()
        self._refuse_in_meeting("step")
        if session.learner.accept_step(may_be_partial=session.loop.counts_partial_batches):
            session.loop.step(session.learner.loss_to_share(loss))
            self._after_steps()

    def private_backward(self) -> bool:
        """Wait until a private step is due and set the model's gradients; False once all is spent.

            while swarm.private_backward():
                optimizer.step()
                swarm.step()

        Within `epochs` or `steps`, call it once for each step, in place of `loss.backward()`.

        The guarantee holds if nothing else that depends on the records changes the model, the
        optimizer or the loop's course. An ordinary `backward()` raises; the rest is not checked.

        Raises:
            ConfigError: the swarm was joined without privacy.
            LearnerError: the budget could not be saved.
        """
        session = self._session
        if session.started().spending is None:
            raise ConfigError('swarm.private_backward() needs join(..., privacy={"epsilon": 3})')
        self._refuse_in_meeting("private_backward")
        if is_due := session.loop.await_private_step():
            cast("PrivateLoop", session.learner).set_gradients()
        return is_due

    @memory_errors()
    def mix(self, weights: Any, steps: int = 1, loss: Any = None) -> Any:
        """Share what was learnt, and return the weights to go on with; waits only as `step` does.

        Args:
            weights: an array, dicts, lists and tuples of arrays, or a pytree; they are not changed.
            steps: local steps since the previous call, >= 1.
            loss: a number, which the page then shows.

        Returns:
            numpy arrays in the same structure. After a restart, the first call returns those of
            the checkpoint.

        Raises:
            ConfigError: names or shapes have changed, or the swarm was joined with a torch module.
        """
        session = self._session
        if steps < 1:
            raise ConfigError(f"swarm.mix: steps is {steps}, must be >= 1")
        if session.thread is None:
            if session.is_closed:
                return weights
            session.start(weights)
        arrays = session.model.as_arrays()
        session.harmless_errors = standing_errors()
        self._refuse_in_meeting("mix")
        session.check_start()
        if session.started_loop().mix(weights, int(steps), loss):
            self._after_steps()
        return arrays.held()

    @memory_errors()
    def sync(self) -> Any:
        """Wait for a few exchanges, and put the mixed weights into the model.

        The model still leans towards this node's data, so evaluate and save it within `mixed`.
        With `epochs` there are no exchanges to wait for. In rounds it gives the model of the
        last round, and does not wait either.

        Returns:
            The torch module, which goes on from there; or the mixed arrays, to evaluate or save,
            while training goes on from what `mix` returned.
        """
        together = self._session.together
        if together is not None and together.is_open:
            return together.model
        with self._session.checked() as loop:
            return loop.sync()

    @memory_errors()
    def result(self, model: str | None = None) -> Any:
        """As `sync`, but give the swarm's result, for when training is over.

        With `epochs`, that is the model that all members end with; before the last batch, this call
        ends the run for all. So it does in rounds.

        In gossip it is the mean of the members' models, as this node estimates it. Once some have
        stopped, the others forget what only they knew, and it is the last mean that all have
        shared. A step after this call is dropped: training goes on from the own model.

        Args:
            model: a name or an id of `p2pfl models`, to choose another; "latest" is the own model.

        Raises:
            ConfigError: there is no such model.
        """
        with self._session.checked() as loop:
            result = loop.result(model)
        self._session.started().check_memory()  # this may be the program's last call
        return result

    @contextmanager
    def mixed(self, model: str | None = None) -> Iterator[Any]:
        """A block in which to evaluate or save the swarm's model; training goes on after it.

        With `epochs` that is the common model so far, and otherwise the `result`.
        """
        together = self._session.together
        self._session.started_loop()
        if together is not None and together.is_open and model is None:
            yield together.model
            return
        self._refuse_in_meeting("mixed")
        try:
            with memory_errors(), self._session.checked() as loop:
                shown = loop.show(model)
            yield shown
        finally:
            if self.is_running:
                with self._session.checked() as loop:
                    loop.put_back()

    @contextmanager
    def together(self) -> Iterator[Any]:
        """As `mixed`, but wait for all present members, and hold the same bits as they do.

            with swarm.together():
                loss = swarm.mean(validate(model), rows=len(held_out))
                if swarm.is_best(loss):
                    torch.save(model.state_dict(), "best.pt")

        All members must come here at the same epoch, or at the same multiple of `every`. One that
        has crashed, sleeps or passes that point is left out, with a warning.

        Yields:
            The torch module; or the arrays, while training goes on from what `mix` returned.

        Raises:
            ConfigError: the loop trains without `epochs` or `steps`, or the swarm is closed.
        """
        together = self._session.together
        if together is None or self._session.is_closed:
            raise ConfigError(
                "swarm.together() needs a run: use it after the call of swarm.epochs or "
                "swarm.steps, and before the swarm is closed"
            )
        with together.meeting() as model:
            yield model

    @overload
    def mean(self, value: Mapping[str, Any], rows: float = 1) -> dict[str, float]: ...

    @overload
    def mean(self, value: SupportsFloat, rows: float = 1) -> float: ...

    def mean(self, value: Any, rows: float = 1) -> Any:
        """Inside `together`, return the mean of the members' values; all get the same number.

        Args:
            value: a number or a scalar tensor, or a dict of them by name.
            rows: how many samples it stands for, which is its weight. With 0, the value is ignored.

        Returns:
            A float, or a dict of floats. If a member's value is NaN, so is the mean.

        Raises:
            ConfigError: the call is outside `together`, or an argument is no number.
        """
        from p2pfl.loop.run.scores import part_of, shaped_as

        return shaped_as(value, self._meeting("mean").mean(part_of(value, rows)))

    def is_best(self, score: SupportsFloat, mode: str = "min") -> bool:
        """After `mean`, return whether this model is the best of the run; all get the same answer.

        Only scores of the same members are compared. The first is best, and so is the first with
        a newcomer. One that has lost a member is not, until that member has been away for
        `wait_minutes`. Nor is that of a late member alone. The best score survives a restart.
        Several calls in one meeting each keep their own best score, by their order.

        Args:
            score: a result of `mean`, or a number computed from such results.
            mode: "min" if lower is better, else "max".

        Raises:
            ConfigError: the call is outside `together` or before `mean`, or an argument is wrong.
        """
        from p2pfl.loop.run.scores import number_of

        scoreboard = self._meeting("is_best").scoreboard
        return scoreboard.is_best(number_of("score", score, "is_best"), mode)

    @property
    def lacking(self) -> tuple[str, ...]:
        """The names of the members that missed the latest `mean`, or held another model there.

        One whose script never comes to a barrier is not named, since no score will ever have it.
        """
        if (together := self._session.together) is None:
            return ()
        together.scoreboard.is_lacking_read = True
        return together.scoreboard.lacking

    def discard_changes(self) -> None:
        """Set the torch module back to the node's latest model, as after loading other weights."""
        with self._session.checked() as loop:
            loop.discard_changes()

    @memory_errors()
    def report(
        self, accuracy: Any = None, loss: Any = math.nan, *, test_rows: int = 0, **metrics: Any
    ) -> None:
        """Show the results of the loop's own evaluation on the page, and keep them in the journal.

        Args:
            test_rows: how many samples were scored. With it, the figures of a run's sealed
                model appear in `p2pfl report`.

        Raises:
            ConfigError: the accuracy is not from 0 to 1.
        """
        share = None if accuracy is None else float(accuracy)
        if share is not None and not 0 <= share <= 1:
            raise ConfigError(f"swarm.report: accuracy is {share:g}, expected a share from 0 to 1")
        given = {name: float(value) for name, value in metrics.items()}
        figures = {name: value for name, value in given.items() if math.isfinite(value)}
        found = Evaluation(float(loss), share, max(int(test_rows), 0), figures)
        self._session.runtime.on_report(replace(found, metrics=given))
        self._session.started_loop().report(replace(found, chance=self._chance))

    def status(self) -> dict[str, Any]:
        """The content of the node's `/v1/status`."""
        return self._session.started().status()

    def close(self, *, sync: bool = True) -> None:
        """Save a checkpoint and leave the swarm; the model gets its `result`, unless not `sync`.

        With `epochs` or in rounds it first waits for the sealed model. It does not after
        Ctrl-C, or if an exception has ended the loop before its last step.

        Raises:
            PartialResultError: such a run has ended partial; the model holds that result.
        """
        error = new_error(self._session.harmless_errors)
        self._session.close(
            "exception" if isinstance(error, Exception) else cause_of(error), sync=sync
        )

    def __enter__(self) -> Swarm:
        return self

    def __exit__(self, *raised: Any) -> None:
        self._session.close(cause_of(raised[1] if raised else None), sync=True)

    def _meeting(self, call: str) -> Together:
        together = self._session.together
        if together is None or not together.is_open:
            raise ConfigError(
                f"swarm.{call}() needs scores of one model; validate and call it inside "
                "`with swarm.together():`"
            )
        return together

    def _refuse_in_meeting(self, call: str) -> None:
        if self._session.together is not None and self._session.together.is_open:
            raise ConfigError(
                f"swarm.{call}() would change the model that all members hold inside "
                "swarm.together(); move it out of that block"
            )

    def _after_steps(self) -> None:
        session = self._session
        session.has_stepped = True
        if self.is_running and session.started().is_finished and session.loop.on_stop_condition():
            self.close()
