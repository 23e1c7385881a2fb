"""The kinds of node that the search of fleets draws, and how each is started and stopped.

All train the model of `fleet_models.py`, so the same checks hold for all. A loop calls the real
`p2pfl.join`, and a table's site takes part in the real agreement on a spec.
"""

import asyncio
import json
from contextlib import ExitStack
from copy import copy
from dataclasses import dataclass, replace
from functools import cache

import numpy as np

import p2pfl
from p2pfl.config import NO_TASK, DeviceConfig, PrivacyConfig
from p2pfl.core.privacy.budget import Budget
from p2pfl.learning.data.scaling import SCALING
from p2pfl.loop.background.runtime import RUNTIME
from p2pfl.loop.background.simulated import runtime_of
from p2pfl.sim.isolation import outside
from p2pfl.sim.program import Program
from p2pfl.sim.threads import in_thread
from tests.sim import last_release
from tests.sim.fleet_models import CYCLE_STEPS, DEVICES_MAX, LAYOUT, Tracer
from tests.sim.last_release import LAST, TODAY, module
from tests.sim.mishaps import pick

TASK, TABLE, RELAY = "task", "table", "relay"
RESUMING, LOADING, INSISTING, FORGETTING = LOOPS = (
    "loop",
    "loop that loads its weights",
    "loop that loads its weights, with resume=False",
    "loop with resume=False",
)
PRIVACY = PrivacyConfig(epsilon=3, members=1, hours=0)
_ODD_UNIT = 1000.0
"""Each device's table has the column with its own number in this unit."""
_SAVE_EVERY = 10
"""A loop saves its weights after so many updates, and at its end."""


@dataclass(frozen=True)
class Kinds:
    """What each device of a fleet runs, by its place; the default is today's tasks.

    Attributes:
        older: the places of those with the last release.
        has_nats: all but the relay are behind one each.
    """

    of: tuple[str, ...] = (TASK,) * DEVICES_MAX
    older: frozenset[int] = frozenset()
    is_private: bool = False
    has_nats: bool = False

    def package(self, host):
        return LAST if host.place in self.older else TODAY

    def text(self, host):
        notes = {"private": self.is_private, "last release": host.place in self.older}
        return ", ".join([self.of[host.place], *(note for note, holds in notes.items() if holds)])


def kinds_of(seed):
    rng = np.random.default_rng([seed, 147])
    is_private = rng.random() < 0.15
    mixes = [[TASK], [TABLE], [TABLE], [TASK, *LOOPS], [LOADING], [LOADING, *LOOPS]]
    drawn = [TASK] if is_private else mixes[rng.integers(len(mixes))]
    of = [pick(rng, drawn) for _ in range(DEVICES_MAX)]
    has_relay = rng.random() < 0.3
    if has_relay:
        of[0] = RELAY
    older = {int(rng.integers(3))} if rng.random() < 0.25 else set()
    older = {place for place in older if of[place] not in LOOPS and last_release.is_available()}
    return Kinds(tuple(of), frozenset(older), is_private, has_relay and rng.random() < 0.6)


@outside()  # the last release is imported on demand
def program_of(host, kinds, config, tracer):
    """Return what a host starts with, unless it runs a loop."""
    package, found = kinds.package(host), host.disk.checkpoint()
    if kinds.of[host.place] == RELAY:
        follower_of = module(package, "build.without_data").ModelFollower
        follower = follower_of(DeviceConfig(swarm=config.swarm, task=NO_TASK), found, None)
        return Program(follower.first_learner(), follower=follower)
    if kinds.of[host.place] == TABLE:
        site = _Site(package, host, tracer, found)
        return Program(site.learner(site.follower.spec), follower=site.follower)
    if kinds.is_private:
        tracer.budget = copy(_budget())
    return Program(tracer)


@cache
def _budget():
    """Return one that is never spent, since a spent one only ends the training."""
    budget = Budget(PRIVACY)
    budget.steps_left = PRIVACY.steps
    return budget


class _Site:
    """A `Participant` whose model stays the same under every spec."""

    def __init__(self, package, host, tracer, found):
        def tables(name):
            return module(package, f"products.tables.{name}")

        self._tracer = tracer
        values = np.random.default_rng(host.place).normal(size=(DEVICES_MAX, 200))
        values[host.place] *= _ODD_UNIT
        label = tables("kinds.number").NumberSummary(
            kind="number", name=tables("spec.published").TASK_LABEL
        )
        summaries = tables("spec.summary")
        columns = summaries.summarize_columns(
            [tables("columns.table").Numbers(f"x{at}", one) for at, one in enumerate(values)]
        )
        self.summary = summaries.Summary(site=host.name, rows=200, label=label, columns=columns)
        if found is None:
            spec = tables("spec.fitting").fit_spec([self.summary])
        else:
            spec = tables("spec.spec").Spec.model_validate_json(found.about[SCALING])
        self.follower = tables("task.follower").SpecFollower(self, spec, is_resumed=bool(found))

    def learner(self, spec):
        tracer = copy(self._tracer)
        tracer.layout = replace(LAYOUT, facts={SCALING: spec.model_dump_json()})
        return tracer

    def convert(self, found, learner):
        return found.saved

    def on_summaries(self, summaries): ...


def devices_in_spec(node):
    """Return the places of those whose statistics show in the spec of a table's site."""
    columns = json.loads(node.layout.facts[SCALING])["columns"]
    return [place for place, one in enumerate(columns) if one["deviation"] > _ODD_UNIT / 100]


class LoopProgram:
    """A training loop on one device, with the file in which it saves its weights."""

    def __init__(self, world, host, kind, config, log):
        self._world, self._host, self._kind, self._log = world, host, kind, log
        keys = config.model_dump(include={"train", "gossip"}, exclude_unset=True)
        keys["train"] = keys["train"] | {"momentum": 0}
        self._options = keys | {"swarm": config.swarm, "status": {"enabled": False}}
        self._file = self._task = None
        self._is_ending = self._has_ended = False

    def forget_file(self):
        self._file = None

    async def start(self, tasks):
        """Run the program until its node is up; return whether it has begun from new weights."""
        # after a crash its file may be of any age, and with resume=False that is the user's choice
        insists = self._kind == INSISTING and self._has_ended
        is_new = self._kind == FORGETTING
        loaded = self._file if self._kind in (LOADING, INSISTING) else None
        first = np.zeros(LAYOUT.size, np.float32) if loaded is None else loaded
        self._is_ending = self._has_ended = False
        resume = not (insists or is_new)
        saved = self._host.disk.newest
        if saved is not None and saved.provenance.node_state.is_just_restored and resume is False:
            resume = True  # as the refusal asks
        program = in_thread(self._main, first, resume)
        self._task = tasks.create_task(program, context=self._host.context.variables.copy())
        while self._host.node is None:  # noqa: ASYNC110
            await asyncio.sleep(0)
        return not self._host.node.state.age

    async def stop(self):
        self._is_ending = True
        await asyncio.wait([self._task])

    def kill(self):
        self._world.kill(self._host)
        if self._task is not None:
            self._task.cancel()

    def _main(self, weights, resume):
        host = self._host
        with ExitStack() as exits:
            RUNTIME.set(runtime_of(self._world, host, exits, self._task.cancel))
            given = {"resume": resume, "name": host.name, "samples": Tracer.samples, "quiet": True}
            with p2pfl.join(model={"updates": weights}, **given, **self._options) as swarm:
                if swarm.status()["age"]:
                    weights = swarm.mix({"updates": weights})["updates"]  # gives the node's
                count = 0
                while not self._is_ending:
                    trained = weights.copy()
                    trained[self._log.add(host, weights)] += 1
                    weights = swarm.mix({"updates": trained}, CYCLE_STEPS)["updates"]
                    if (count := count + 1) % _SAVE_EVERY == 0:
                        self._file = weights
                self._file, self._has_ended = weights, True
