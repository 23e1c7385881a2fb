"""What both trainers' callbacks stand on, with a trainer that takes no seconds to import."""

from contextlib import suppress
from dataclasses import dataclass, field, replace
from types import SimpleNamespace

import pytest
import torch

from p2pfl.errors import PartialResultError
from p2pfl.integrations.lightning_averages import follow_common_model
from p2pfl.integrations.overrides import Overrides
from p2pfl.loop.trainer.plan import Timetable, TrainerPlan
from p2pfl.loop.trainer.run import TrainerRun

EPOCHS = 4


@dataclass
class Trainer:
    """Each step adds 1 to the value at its rank, which is also its score after each epoch."""

    rank: int
    rows: int
    options: dict = field(default_factory=dict)
    on_evaluated: object = lambda self: None
    plan: dict = field(default_factory=dict)
    on_begun: object = lambda run: None
    on_step: object = lambda self: None

    def __call__(self):
        self.model, self.evaluations = torch.nn.ParameterList([torch.zeros(3)]), []
        optimizer, steps = torch.optim.SGD(self.model.parameters(), 1.0), EPOCHS * self.rows
        plan = TrainerPlan(
            steps=steps,
            epoch_steps=self.rows,
            is_by_epochs=True,
            position=0,
            own_steps=0,
            timetable=Timetable(steps, self.rows, self.rows),
            decides_at=Timetable.ends_interval,
        )
        plan = replace(plan, **self.plan)
        options = {"name": "ab"[self.rank], "quiet": True} | self.options
        run = TrainerRun("loop", self.model, optimizer, options, plan=plan, wait_for=2)
        with suppress(PartialResultError), run.swarm:
            self.on_begun(run)
            while not run.is_over:
                self.model[0].grad = -torch.eye(3)[self.rank]
                optimizer.step()
                run.step(None)
                self.on_step(self)
                if run.is_in_meeting:
                    self._evaluate(run)
        return self

    def _evaluate(self, run):
        found = run.scores.pool({"score": self.rank}, lambda _: self.rows)
        found |= {"step": run.reached, "counts": run.scores.may_decide}
        self.evaluations.append(found | {"weights": self.model[0].tolist()})
        self.on_evaluated(self)
        run.put_back()

    def all_of(self, key):
        return [one[key] for one in self.evaluations]


def test_all_evaluate_one_model_when_the_largest_would_and_pool_by_rows(loops):
    loops.host("a", 0.05), loops.host("b", 0.2)
    a, b = loops.together(a=Trainer(0, 9), b=Trainer(1, 3))
    assert a.evaluations == b.evaluations
    assert a.all_of("step") == [9, 18, 27, 36]
    assert a.all_of("score") == [3 / 12] * EPOCHS
    assert all(a.all_of("counts"))
    assert a.all_of("weights")[-1] == a.model[0].tolist() == b.model[0].tolist()


@pytest.mark.slow
@pytest.mark.parametrize(("wait_minutes", "counts_again"), [(30, False), (0.1, True)])
def test_a_score_that_lacks_a_member_counts_only_after_the_wait(loops, wait_minutes, counts_again):
    loops.host("a", 0.5), loops.host("b", 0.5)
    a = Trainer(0, 9, {"wait_minutes": wait_minutes})
    loops.world.loop.call_at(7, loops.world.kill, loops.host("b"))
    loops.together(a=a, b=Trainer(1, 3))
    assert a.all_of("counts") == [True, False, False, counts_again]


@pytest.mark.slow
def test_what_a_hook_writes_during_an_evaluation_stays(loops):
    @torch.no_grad()
    def write(trainer):
        if len(trainer.evaluations) == 1:
            trainer.model[0][2] = 2.0

    a, _ = loops.together(a=Trainer(0, 9, {}, write), b=Trainer(1, 9, {}, write))
    assert a.model[0].tolist() == pytest.approx([18, 18, 2], rel=0.15)


def test_scores_count_if_all_have_lacked_the_same_member(loops):
    loops.host("a", 0.5), loops.host("b", 0.5)
    a = Trainer(0, 9)
    loops.world.loop.call_at(3, loops.world.kill, loops.host("b"))
    loops.together(a=a, b=Trainer(1, 3))
    assert a.all_of("counts") == [True] * 4


def test_a_new_run_goes_on_from_the_checkpoints_of_its_trainers(loops):
    steps = []
    resumed = {"plan": {"position": 27, "own_steps": 27}, "on_step": steps.append}
    loops.host("a", 0.5), loops.host("b", 0.5)
    loops.together(a=Trainer(0, 9, **resumed), b=Trainer(1, 9, **resumed))
    assert len(steps) == pytest.approx(2 * 9, abs=2)


def test_with_equal_weighting_a_score_tells_no_rows(loops):
    equal = {"train": {"weighting": "equal"}}
    plan = {"steps": 12, "is_by_epochs": False, "timetable": Timetable(12, 0, 6)}
    a, _ = loops.together(a=Trainer(0, 9, equal, plan=plan), b=Trainer(1, 3, equal, plan=plan))
    assert a.all_of("score") == [0.5, 0.5]


def test_an_interval_may_be_a_fraction_of_steps():
    assert list(filter(Timetable(10, 0, 2.5).ends_interval, range(1, 11))) == [3, 5, 8, 10]


@pytest.mark.slow
def test_a_slow_member_averages_the_common_model_once_for_each_step_of_the_swarm(loops):
    averaged, own = [], []
    callback = SimpleNamespace(
        on_train_batch_end=None,
        on_train_epoch_end=None,
        should_update=lambda step_idx: True,
        _average_model=SimpleNamespace(update_parameters=lambda m: averaged.append(m[0][1].item())),
    )

    def on_step(trainer):
        before = trainer.model[0][1].item()
        callback.on_train_batch_end(trainer, trainer.model)
        assert trainer.model[0][1].item() == before
        own.extend([before] * (len(averaged) - len(own)))

    plan = {"decides_at": None}
    slow = Trainer(1, 9, plan=plan, on_step=on_step)
    slow.on_begun = lambda run: follow_common_model(callback, run, Overrides())
    loops.host("a", 0.05), loops.host("b", 0.2)
    loops.together(a=Trainer(0, 9, plan=plan), b=slow)
    assert len(averaged) == EPOCHS * 9
    assert sum(averaged) < sum(own)  # its own weights count its latest step in full


def test_undoing_overrides_leaves_a_method_that_the_script_had_set():
    trainer, overrides = SimpleNamespace(evaluate=lambda: 1), Overrides()
    overrides.add(trainer, "evaluate", lambda method: method() + 1)
    assert trainer.evaluate() == 2
    overrides.undo()
    assert trainer.evaluate() == 1
