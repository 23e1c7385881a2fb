"""`p2pfl.join`: checks its arguments, and makes the configuration and the learner of a loop's node.

The node is the same as that of `p2pfl node`, but runs in a background thread;
`background/learner.py` connects the loop to it.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial
from typing import Any, cast

from p2pfl.build import (
    TASK_OPTIONS,
    Prepared,
    config_from_options,
    prepare,
    state_path,
)
from p2pfl.core.results.provenance import BEST, LATEST, MEAN, SHARED
from p2pfl.core.wire.messages import AGE_MAX
from p2pfl.errors import ConfigError
from p2pfl.learning.data.data import Schema, as_data
from p2pfl.learning.private.private import Mechanism
from p2pfl.learning.private.private_data import revealing_values
from p2pfl.learning.task import is_module
from p2pfl.loop.background.arrays import ArrayWeights
from p2pfl.loop.background.learner import LoopLearner, as_list
from p2pfl.loop.background.runtime import RUNTIME
from p2pfl.loop.background.start import IF_FOUND, IF_JOINT_RUN, LoopStart
from p2pfl.loop.gossip.gossip import GossipLoop
from p2pfl.loop.run.round_options import check_config, round_options
from p2pfl.loop.swarm import Swarm
from p2pfl.support.text import VALID_NAME, is_valid_name

log = logging.getLogger(__name__)

_DEFAULTS = {"task": "a training loop"}
_FOR_TASKS = (*TASK_OPTIONS, "step_s", "nice")


def join(
    swarm: str | None = None,
    model: Any = None,
    optimizer: Any = None,
    *,
    shared: Callable[[str], bool] | None = None,
    classes: Iterable[Any] = (),
    preprocessing: Any = None,
    samples: int = 0,
    data: Any = None,
    loss: Callable[[Any, Any], Any] | None = None,
    key: str | None = None,
    join: str | None = None,
    resume: bool | None = None,
    run: str | None = None,
    age: int = 0,
    result: str | None = None,
    members: int | None = None,
    steps: int | None = None,
    round_steps: int | None = None,
    add_updates: bool | None = None,
    processor: Any = None,
    quiet: bool = False,
    **options: Any,
) -> Swarm:
    """Start a node in the background, which trains `model` together with the others of a swarm.

        with p2pfl.join("kitchen", model, optimizer) as swarm:
            for epoch in swarm.epochs(10, loader, wait_for=2):
                for x, y in epoch:
                    ...
                    optimizer.step()
                    swarm.step()

    `Swarm.epochs` gives all members one schedule, one end and one model. A loop without it gossips,
    which is for training without an end, or in robust mode.

    A new process that finds the node's checkpoint has to give `resume`. After a finished run, a new
    model in the same process begins anew, as the next fold must.
    The node saves and leaves when the program ends, or on `Swarm.close`. A second call with the
    same swarm and name replaces the first node.

    With `members`, a run begins here and goes in *rounds*, so that it repeats exactly: `join` waits
    until all are there, `Swarm.step` waits at the end of each round, and all end with one model.
    After such a run has ended, the next starts from the weights in `model` unless told to resume.

    Args:
        swarm: nodes of one swarm find each other and mix; "default" if None.
        model: a torch module, on any device; or the initial arrays for `Swarm.mix`. If None, the
            node starts with the first call of `Swarm.mix`.
        optimizer: the module's torch optimizer, or a list of all; their state is saved. Adam's
            second moments are sent to peers, except with privacy or
            `train={"share_moments": False}`.
        shared: (name) -> whether that parameter is sent; by default all trained ones do.
        classes, preprocessing: names and a description that must be equal on all nodes.
        samples: the rows of the training data, which peers are told. A member counts by their root,
            or as `train.weighting` says. With 0 it counts as an average member, unless
            `Swarm.epochs` finds the rows in its loader.
        data, loss: with `privacy={"epsilon": 3}` only: the records and their loss, as in a task
            file; see `Swarm.private_backward`.
        key, join, options: as for `start_node`, without those that concern a task file.
        resume: True continues from the node's checkpoint, False from the weights in `model`, which
            may then have other shapes than before. For the first join of a process, the
            environment variable P2PFL_RESUME can say it, as 1 or 0.
        run: names this run, such as a fold. It mixes with and resumes no run of another name.
        age: the local steps that those weights count for. Nodes whose model has less than a tenth
            of that take it over. All others average with them, so they must be of one training.
        result: "mean", "shared", "latest" or "best", in place of the choice of `Swarm.result`.
        members: how many loops train in rounds; `wait_minutes` limits each wait for them.
        steps: the optimizer steps that this loop will take in those rounds, from now on.
        round_steps: those of a round; by default 5, and 10 for two members from 200 steps on.
        add_updates: False averages them; by default only those of Adam and its kin are added.
        processor: the tokenizer or processor of a model of transformers. A run by epochs
            stores it for `p2pfl export --pretrained`, and it is never sent.
        quiet: do not print the node's address, what it shares, and who comes and goes.

    Raises:
        ConfigError: an option or the model cannot be used.
        StateError: the state directory is of another model, another process runs in it, or the
            program has to give `resume`.
        NetworkError: the port is taken.
        LockstepError: the other `members` have not come.
    """
    if unused := [name for name in _FOR_TASKS if name in options]:
        raise ConfigError(f"join: {unused[0]} is for task files; a loop decides that itself")
    if not isinstance(samples, int) or not 0 <= samples < 2**53:
        raise ConfigError(f"join: samples is {samples!r}, expected a count >= 0")
    if not isinstance(age, int) or not 0 <= age <= AGE_MAX:
        raise ConfigError(f"join: age is {age!r}, expected a count of steps >= 0")
    if resume not in (None, True, False, IF_JOINT_RUN):
        raise ConfigError(f"join: resume is {resume!r}, expected True, False or None")
    if run is not None and not (isinstance(run, str) and is_valid_name("run", run)):
        raise ConfigError(f"join: run is {run!r}, expected a text such as 'fold-1': {VALID_NAME}")
    if result not in (None, MEAN, LATEST, SHARED, BEST):
        raise ConfigError(
            f"join: result is {result!r}, expected 'mean', 'latest', 'shared', 'best' or None"
        )
    if processor is not None and not hasattr(processor, "save_pretrained"):
        raise ConfigError(
            f"join: processor is {type(processor).__name__}, expected a tokenizer or processor of "
            "transformers, or None"
        )
    for each in as_list(optimizer):
        if not (is_module(model) and hasattr(each, "param_groups")):
            kind = type(each).__name__
            raise ConfigError(
                f"join: optimizer is {kind}, expected that of a torch module, or None"
            )
    noisy = None
    if as_list(optimizer):
        from p2pfl.loop.watching import opacus  # it needs torch

        noisy = next(iter(opacus.private_optimizers(as_list(optimizer))), None)
    privacy = options.pop("privacy", {}) if noisy else {}
    config = config_from_options({"swarm": swarm, **options}, _DEFAULTS, where="join")
    config, key, join = RUNTIME.get().configure(config, key, join)
    members = config.stop.members if members is None else members
    if members is not None and RUNTIME.get().is_alone:
        members = 1
    rounds = round_options(members, steps, round_steps, add_updates, as_list(optimizer))
    if rounds is not None:
        check_config(config, result)
    if noisy:
        config = opacus.OpacusConfig.of(config, privacy)
    if config.throttle.needs_monitor:
        raise ConfigError("join: a node cannot pause your loop; of throttle, only the rate applies")
    schema = Schema(tuple(map(str, classes)))
    facts = schema.facts(preprocessing)

    if config.privacy.is_on and (data is None or not is_module(model)):
        raise ConfigError(
            "join: nothing can be promised of gradients that a loop computes itself; with privacy "
            "give a torch module and data=, and call swarm.private_backward() for loss.backward()"
        )
    if not config.privacy.is_on and (data is not None or loss is not None or "privacy" in options):
        raise ConfigError('join: data, loss and privacy need an epsilon: privacy={"epsilon": 3}')

    if config.privacy.is_on and config.privacy.data is None:
        raise ConfigError(
            'join: name the records\' budget: privacy={"epsilon": 3, "data": "ward-3"}'
        )

    if config.privacy.is_on and (why := revealing_values(classes, preprocessing)):
        raise ConfigError(f"join: {why}")

    timing = RUNTIME.get().timing

    def make_learner(given: Any, mechanism: Mechanism | None) -> LoopLearner:
        if not is_module(given):
            return LoopLearner(ArrayWeights(given, shared, facts), optimizer, samples, timing)
        from p2pfl.learning.pytorch.blueprint import Blueprint
        from p2pfl.learning.pytorch.weights import ModuleWeights
        from p2pfl.loop.gossip.private import PrivateLoop

        weights = ModuleWeights(given, shared, facts, keeps_modes=mechanism is not None)
        weights.compare_outputs()
        names = [entry.name for entry in weights.layout.entries]
        if mechanism is None:
            learner = LoopLearner(weights, optimizer, samples, timing)
        else:
            train = as_data(data, tuple, schema, "join: data")
            learner = PrivateLoop(weights, optimizer, given, train, loss, mechanism, timing)
            learner.compare_classes(Schema.of(data, None).classes)
        learner.describe = lambda: Blueprint(given, names, processor).entries()
        return learner

    identity = state_path(config).absolute(), join
    earlier_joins = RUNTIME.get().earlier
    # a later join of the process is the next fold, which must not go on from this one
    if resume is None and identity not in {*earlier_joins, *RUNTIME.get().joined}:
        resume = RUNTIME.get().resume() and IF_FOUND

    def connect(given: Any) -> Prepared:
        ready = prepare(config, key, join=join, make_learner=partial(make_learner, given))
        if noisy:
            learner = cast(LoopLearner, ready.learner)
            learner.opacus = opacus.OpacusWatch(
                noisy, given, learner, config, RUNTIME.get().random_bytes
            )
            learner.has_own_noise = True
        ready.learner.starts_anew = resume is False
        if resume is False and (budget := ready.learner.budget) and budget.share_left < 1:
            log.warning(
                "resume=False does not renew the privacy budget, so the new model gets at most %d "
                "of its %d steps; only a larger epsilon gives it more",
                budget.steps_left,
                budget.config.steps,
            )
        is_next = resume is None and identity in earlier_joins and earlier_joins[identity].has_ended
        is_own_start = resume is False or is_next or (rounds is not None and not resume)
        return replace(ready, replaces_model=is_own_start)

    start = partial(
        LoopStart,
        resume=resume,
        age=age,
        next_run=config.stop.next_run,
        run=run or "",
        has_stepped=model is None,
        is_in_rounds=rounds is not None,
    )
    return Swarm(
        connect,
        model,
        identity,
        quiet=quiet,
        start=start,
        result=result,
        classes=len(schema.classes) or _label_count(model),
        share=rounds,
    )


def _label_count(model: Any) -> int:
    """The classes of a model of transformers that gives each sample one; else 0."""
    config = getattr(model, "config", None)
    is_single = getattr(config, "problem_type", None) in (None, "single_label_classification")
    is_classifier = type(model).__name__.endswith(("SequenceClassification", "ImageClassification"))
    return getattr(config, "num_labels", 0) if is_classifier and is_single else 0


def join_trainer(*arguments: Any, **options: Any) -> Swarm:
    """As `join`, for a trainer, which has its own loop over the epochs."""
    swarm = join(*arguments, **options)
    if isinstance(swarm._session.loop, GossipLoop):
        swarm._session.loop.cure = "wait_for="
    return swarm
