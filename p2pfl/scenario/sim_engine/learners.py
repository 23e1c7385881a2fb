"""The learners of a simulated swarm: trained as one batch, or quadratic tasks.

    averaging    nothing is learnt: every node starts with a vector of its own
    quadratic    f_i(x) = |x - b_i|^2 / 2: every node has its own optimum, the swarm's is their mean
    tables       a table per node, see `products/tables/scenarios/learners.py`
    others       a task with data, as `p2pfl node` takes it, split as the scenario says

In data poisoning attacks byzantine nodes get poisoned rows; free riders get an idle learner.

A node's learner depends only on the scenario's seed, the node's index and its number of restarts.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from functools import cached_property, partial
from typing import cast

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.parameters import Vector
from p2pfl.core.privacy.budget import Budget
from p2pfl.errors import TaskError
from p2pfl.learning.comparison.paired import Difference
from p2pfl.learning.data.data import as_arrays, inputs_of, labels, subset
from p2pfl.learning.no_data import NoData
from p2pfl.learning.partition import OWNERS, Shard, shards, shifted
from p2pfl.learning.private.inversion import Target
from p2pfl.learning.private.private import Mechanism
from p2pfl.learning.simulated import poison
from p2pfl.learning.simulated.batched import TEST_ROWS, BatchedTrainer
from p2pfl.learning.simulated.quadratic import Quadratic
from p2pfl.learning.task import Prepared, find_task, prepare, with_hyperparameters
from p2pfl.learning.task.device_data import DeviceData
from p2pfl.learning.task.loading import owners_of
from p2pfl.learning.user_code import unreceived
from p2pfl.node.config_checks import unused_by
from p2pfl.ports import Checkpoint, Evaluation, Learner, State
from p2pfl.scenario.engine.dealing import Dealer
from p2pfl.scenario.engine.epochs import ends_by_epochs
from p2pfl.scenario.engine.observe import named_arrays
from p2pfl.scenario.engine.tables import SimulatedTables, products
from p2pfl.scenario.sim_engine.curious import Curious
from p2pfl.scenario.sim_engine.growing import GrowingData
from p2pfl.scenario.sim_engine.own_test import with_own_test
from p2pfl.scenario.spec import MODELLED, Scenario, TaskSpec
from p2pfl.scenario.spec.scenario import SWARM
from p2pfl.sim.isolation import warn_of_clocks
from p2pfl.sim.world import World

NO_CLASSES = "task.partition is iid, since the task has no classes"
COMMON_TARGET = "stop.target_accuracy goes by the common test set, which devices may not have"
COMMON_CHOICE = (
    "nodes chose the model that they serve by the common test set; devices that hold "
    "out their own samples may serve a worse one"
)

_RATE = 0.02
_INITIAL_AGE = 1000
"""Initial age in the averaging task: at age 0 a node would catch up instead of mixing."""


class Learners:
    """Creates each node's learner, and evaluates models for the trace.

    Args:
        scenario: the experiment.

    Attributes:
        optimum: (d,) the target of the mean model; None if unknown.
        budgets: of private nodes by index; they outlive crashes and wiped disks.
        initial: (n, d) the models that averaging begins with; None for other tasks.
        may_end: the task's epochs end the run.
        dealer: gives owners and tables to the nodes of their names.
        has_common_test: nodes score their models on all test data, and not on a part like theirs.

    Raises:
        TaskError: the task or its data cannot be used.
    """

    def __init__(self, scenario: Scenario) -> None:
        self._seed, spec = scenario.seed, scenario.task
        self.optimum: Vector | None = None
        self.initial: NDArray[np.float32] | None = None
        self._tables: SimulatedTables | None = None
        self._trainer: BatchedTrainer | None = None
        self._growing: GrowingData | None = None
        self._byzantine, self._trains = scenario.byzantine, scenario.adversary.definition.trains
        self._trigger: Learner | None = None
        self._privacy, self.budgets = scenario.node.privacy, dict[int, Budget]()
        self._personal: dict[int, Learner] = {}
        self._notes: list[str] = []
        self._config = scenario.node
        self._faults: set[str] = set()
        self._without_data = scenario.without_data
        self.dealer = Dealer.of(scenario)
        self.may_end = self.has_common_test = False
        self.has_data = spec.name not in MODELLED
        if spec.name in MODELLED:
            if self._trains in poison.KINDS:
                raise TaskError(f"{self._trains} needs a task with data, {spec.name} has none")
            self._init_synthetic(scenario.nodes, spec)
        elif spec.has_tables:
            if self._trains in poison.KINDS or scenario.adversary.definition.reads:
                raise TaskError(f"{scenario.adversary.attack} is not simulated on tables")
            self._tables = products.TableLearners(scenario)
            self.dealer = self._tables.dealer
        else:
            self._init_with_data(scenario)

    def _init_synthetic(self, nodes: int, spec: TaskSpec) -> None:
        rng = np.random.default_rng([self._seed, 0x0B5E])
        points = rng.normal(0.0, spec.spread, (nodes, spec.size)).astype(np.float32)
        self._points, self._zero = points, np.zeros(spec.size, np.float32)
        if spec.name == "averaging":
            self.initial, self._rate = points, 0.0
            return
        self._rate = _RATE if spec.learning_rate is None else spec.learning_rate
        self.optimum = points.mean(axis=0, dtype=np.float64).astype(np.float32)

    def _init_with_data(self, scenario: Scenario) -> None:
        nodes, spec, swarm = scenario.nodes, scenario.task, f"{SWARM} {scenario.seed}"
        task = find_task(spec.name, allow_code=True, seed=self._seed)  # `load` has allowed it
        self._notes += unreceived(task, dict(spec))
        task = with_hyperparameters(
            task,
            learning_rate=spec.learning_rate,
            batch_size=spec.batch_size,
            is_private=self._privacy.is_on,
        )
        self.may_end = ends_by_epochs(scenario, task.epochs, self._notes)
        if task.reload_every_s and (why := GrowingData.obstacle(scenario)):
            self._notes.append(why)
        elif task.reload_every_s:
            self._growing = GrowingData(task, scenario, swarm, self.dealer)
            if self._growing.partition != spec.split():
                self._notes.append(NO_CLASSES)
            return
        if self._trains == "backdoor":
            parts = prepare(poison.triggered_test(task), swarm, test_rows=TEST_ROWS)
            self._trigger = parts.learner(parts.train, 0, parts.model)
        self._honest_task = task
        is_poisoned = self._trains in poison.KINDS
        if is_poisoned:
            task = poison.poisoned(task, self._trains)
        self._trainer = BatchedTrainer(task, swarm=swarm, nodes=nodes, initializer=warn_of_clocks)
        y = labels(self._trainer.train, spec.split())
        samples = len(y) // (2 if is_poisoned else 1)
        partition, count = spec.split(y), nodes - len(self._without_data)
        owners = owners_of(task, partition)
        places = self.dealer.places(owners)
        dealt = owners if places is None else places
        self._partition, self._swarm = partition, swarm
        self._rows = shards(y[:samples], count, partition, self._seed, dealt)
        if partition != spec.split():
            self._notes.append(NO_CLASSES)
        if owners is None and callable(task.owners):
            self._notes.append(f'owners() is used only with task.partition = "{OWNERS}"')
        if owners is not None and (found := len(np.unique(owners))) > count:
            self._notes.append(f"{found:,} owners were dealt to {count:,} nodes")
        for index in sorted(self._without_data):
            self._rows.insert(index, self._rows[0][:0])
        for index in self._byzantine if is_poisoned else ():
            self._rows[index] = poison.rows(self._trains, self._rows[index], samples)
        if partition.rule == "shift":  # shards are disjoint, so they can be shifted in place
            x, _ = as_arrays(self._trainer.train, "partition 'shift'")
            for index, rows in enumerate(self._rows):
                x[rows] = shifted(x[rows], Shard(index, nodes, partition, self._seed))

    def create(self, index: int, starts: int, *, needs_cues: bool = False) -> Learner:
        """Create the learner of a node that was started `starts` times before."""
        learner: Learner
        source = self._tables or self._trainer or self._growing
        if source is not None and index in self._without_data:
            return NoData(source.layout)
        seed = _seed(self._seed, index, starts)
        if self._tables is not None:
            learner = self._tables.create(index, seed, self._mechanism(index, seed))
        elif self._growing is not None:
            learner = self._growing.learner(index, seed)
        elif self._trainer is not None:
            mechanism = self._mechanism(index, seed)
            learner = self._trainer.learner(
                seed=seed, rows=self._rows[index], mechanism=mechanism, needs_cues=needs_cues
            )
        else:
            start = self._points[index] if self.initial is not None else self._zero
            learner = Quadratic(self._points[index], start.copy(), self._rate)
        self._notes += [one for one in unused_by(learner, self._config) if one not in self._notes]
        if learner.has_private:
            self._personal[index] = learner
        is_idle = index in self._byzantine and self._trains == "idle"
        return cast(Learner, poison.Idle(learner)) if is_idle else learner

    def of_node(self, index: int, starts: int, *, needs_cues: bool) -> Learner:
        """As `create`, but the learner evaluates only on test rows that its device could have."""
        learner = self.create(index, starts, needs_cues=needs_cues)
        trainer, own = self._trainer, None
        if (trainer or self._growing) is None or learner.plan or not learner.has_data:
            return learner  # a table has its own test rows, and no score decides a run by epochs
        if self._config.stop.target_accuracy:
            self._notes += [COMMON_TARGET] * (COMMON_TARGET not in self._notes)
        elif self._growing is not None:
            own = with_own_test(learner, partial(getattr, learner, "test"), None)
        elif trainer is not None and isinstance(trainer.train, tuple):
            own = with_own_test(learner, lambda: trainer.test, trainer.train[1][self._rows[index]])
        self.has_common_test |= own is None
        return own or learner

    def _mechanism(self, index: int, seed: int) -> Mechanism | None:
        if not self._privacy.is_on:
            return None
        budget = self.budgets[index] = self.budgets.get(index) or Budget(self._privacy)
        return Mechanism(budget, np.random.default_rng([seed, 2]).bytes)

    def pooled(self, indices: Sequence[int]) -> Learner:
        """Create a learner with the data of all these nodes; the task must have data."""
        if self._tables is not None:
            return self._tables.pooled(indices, _seed(self._seed))
        assert self._trainer is not None
        rows = np.unique(np.concatenate([self._rows[index] for index in indices]))
        return self._trainer.learner(seed=_seed(self._seed), rows=rows)

    def device_data(self, index: int) -> DeviceData | None:
        """What an honest node would have on a device; None unless the task is read once."""
        if self._trainer is None:
            return None
        nodes, partition = len(self._rows), self._partition
        shard = Shard(index, nodes, partition, self._seed)
        if partition.rule == OWNERS:  # they are dealt to the nodes with data
            place = index - sum(other < index for other in self._without_data)
            count = nodes - len(self._without_data)
            shard = Shard(place, count, partition, self._seed, self.dealer.places)
        return DeviceData(self._whole_task, subset(self._trainer.train, self._rows[index]), shard)

    @cached_property
    def _whole_task(self) -> Prepared:
        """The trainer's has only a sample of the test data, which may be poisoned."""
        return prepare(self._honest_task, self._swarm)

    @property
    def gains(self) -> Mapping[int, list[Difference]]:
        """For tables, what `notes` has found of the nodes' models against training alone."""
        return {} if self._tables is None else self._tables.gains

    def curious(self, world: World, scenario: Scenario) -> Curious:
        """Set attackers that read records on a world.

        Raises:
            TaskError: the model has no layer that they can read from.
        """
        assert self._trainer is not None
        x, public = inputs_of(self._trainer.train), inputs_of(self._trainer.test)
        if (target := Target.find(self._trainer.layout, x.shape[1:])) is None:
            raise TaskError(
                f"{scenario.adversary.attack} needs a dense layer that gets the records"
            )
        records = {at: x[rows] for at, rows in enumerate(self._rows) if at not in self._byzantine}
        trap = target.trap(public) if scenario.adversary.definition.reads == "with a trap" else None
        beta = scenario.node.momentum_among(scenario.nodes)
        return Curious(world, self._byzantine, target, records, beta, trap)

    def initial_checkpoint(self, index: int) -> Checkpoint | None:
        """The checkpoint on a node's disk before its first start; only averaging has one."""
        if self.initial is None:
            return None
        return Checkpoint(self.initial[index].copy(), None, None, _INITIAL_AGE, _INITIAL_AGE, 0)

    def evaluate_all(self, models: NDArray[np.float32], nodes: Sequence[int]) -> list[Evaluation]:
        """Evaluate the (n, d) models of these nodes on the common test set, if there is one."""
        if not (self.has_data and len(models)):
            return []
        if self._growing is not None:
            self._growing.follow_test_data()
        if self._trainer is None or self._personal:
            found = list(map(self.evaluate, nodes, models, strict=False))
        else:
            found = self._trainer.evaluate_all(models)
        self._faults.update(one.fault for one in found if one.fault)
        return found

    def evaluate(self, index: int, model: Vector) -> Evaluation:
        """Evaluate a node's (d,) weights, with its private values; the task must have data."""
        if self._tables is not None:
            return self._tables.evaluate(model)
        if self._growing is not None:
            return self._growing.evaluate(model, self._personal.get(index))
        assert self._trainer is not None
        return self._personal.get(index, self._trainer).evaluate(model)

    def notes(self, models: Mapping[int, Vector]) -> list[str]:
        """What a trace does not show of the task, given these nodes' final models."""
        if self._tables is not None:
            return [*self._tables.notes(models), *self._notes]
        return [*sorted(self._faults)[:1], *self._notes]

    def arrays(self, index: int, model: Vector) -> State:
        """A node's (d,) weights and its private values, as arrays by name."""
        source = self._tables or self._trainer or self._growing or self.create(index, 0)
        personal = self._personal.get(index)
        return named_arrays(source.layout, model, personal.state() if personal else {})

    def backdoor_success(self, models: NDArray[np.float32]) -> float | None:
        """Share of triggered samples of other classes that (n, d) models give to the trigger's.

        The mean over the models; NaN if there are none, None without a backdoor attack.
        """
        if self._trigger is None:
            return None
        found = [self._trigger.evaluate(model).accuracy for model in models]
        return float(np.mean([0.0 if one is None else one for one in found])) if found else np.nan

    def finish_batches(self) -> None:
        """Wait until the training thread is idle."""
        if self._trainer is not None:
            self._trainer.finish_batches()

    def close(self) -> None:
        """Stop the training thread."""
        if self._trainer is not None:
            self._trainer.close()


def _seed(*numbers: int) -> int:
    digest = hashlib.blake2b(repr(numbers).encode(), digest_size=8).digest()
    return int.from_bytes(digest, "big") >> 1
