"""A task file with `epochs` gets the run of `swarm.epochs`."""

from dataclasses import replace

import pytest

from p2pfl.config import NodeConfig
from p2pfl.config.device import DeviceConfig
from p2pfl.core.plan import obstacle
from p2pfl.learning.task import build_learner, find_task
from p2pfl.sim.world import World
from tests.sim.sites import Events, until

BATCHES = 12


def task_of(name="digits-numpy", **changes):
    task = find_task(name)
    x, y = task.train_data()
    rows = BATCHES * task.batch_size - 3
    return replace(task, train_data=lambda: (x[:rows], y[:rows]), epochs=5, **changes)


def run(task, step_s, within_s=30, **settings):
    """Return the disks when all nodes have ended by themselves."""
    config = NodeConfig.model_validate({"stop": {"members": len(step_s)}} | settings)
    learners = [build_learner(task, swarm="it", seed=seed) for seed in range(len(step_s))]
    world = World(
        seed=0,
        names=[f"n{place}" for place in range(len(step_s))],
        config=config,
        learner=lambda place, starts: learners[place],
        step_s=step_s,
        recorder=Events(),
    )

    async def script():
        for host in world.hosts:
            world.start(host)
        await until(lambda: not any(host.node for host in world.hosts), within_s)

    world.play(script)
    assert world.deaths == {}
    return [host.disk for host in world.hosts]


def test_alone_it_takes_exactly_its_epochs():
    (disk,) = run(task_of(), [0.011])
    assert disk.newest.own_steps == 5 * BATCHES
    assert disk.choose().saved.provenance.sealed.seal.is_complete


def test_unequal_nodes_share_the_work_and_seal_one_scored_model():
    disks = run(task_of(), [0.03, 0.09])
    assert [disk.newest.own_steps for disk in disks] == pytest.approx([90, 30], abs=8)
    seal, same = (disk.choose().saved.provenance.sealed.seal for disk in disks)
    assert seal == same
    assert seal.is_complete
    assert seal.mean_score("accuracy") > 0.5


@pytest.mark.slow
def test_a_slow_nodes_schedule_follows_the_swarm():
    schedulers = pytest.importorskip("torch.optim.lr_scheduler", reason="torch is not installed")
    made = []

    def scheduler(optimizer, steps):
        made.append(schedulers.OneCycleLR(optimizer, 0.1, total_steps=steps))
        return made[-1]

    run(task_of("digits", scheduler=scheduler), [0.03, 0.09])
    assert [one.total_steps for one in made] == [5 * BATCHES] * 2
    assert all(5 * BATCHES - 6 <= one.last_epoch < 5 * BATCHES for one in made)


def test_epochs_that_would_tell_withheld_rows_are_dropped_with_a_warning(caplog):
    (disk,) = run(task_of(), [0.01], train={"weighting": "equal"}, stop={"cycles": 20})
    assert disk.newest.own_steps > 5 * BATCHES
    assert "the task's epochs = 5 do not end this run" in caplog.text


def test_a_site_that_shares_no_statistics_does_not_tell_its_rows_by_epochs():
    config = DeviceConfig.model_validate({"task": "rows.csv", "table": {"share_stats": False}})
    assert "--no-share-stats rules out epochs" in obstacle(config, keeps_models=True)
    assert not obstacle(config, keeps_models=True, reveals_rows=False)


@pytest.mark.slow
def test_alone_its_schedule_moves_with_every_step_of_a_cycle():
    schedulers = pytest.importorskip("torch.optim.lr_scheduler", reason="torch is not installed")
    positions = []

    def scheduler(optimizer):
        made = schedulers.ExponentialLR(optimizer, 0.99)
        optimizer.register_step_pre_hook(lambda *_: positions.append(made.last_epoch))
        return made

    run(task_of("digits", scheduler=scheduler), [0.01])
    assert positions == list(range(5 * BATCHES))


@pytest.mark.slow
def test_a_task_drops_wild_steps(caplog):
    torch, calls = pytest.importorskip("torch"), iter(range(10_000))

    def loss(outputs, targets):
        scale = 1e4 if next(calls) == 70 else 1
        return scale * torch.nn.functional.cross_entropy(outputs, targets)

    task = task_of("digits", loss=loss, learning_rate=0.05)
    seal = run(task, [0.03, 0.03])[0].choose().saved.provenance.sealed.seal
    assert "has taken wild steps" in caplog.text
    assert seal.is_complete
    assert all(receipt.loss < 2.3 for receipt in seal.receipts)


@pytest.mark.slow
def test_a_task_applies_both_remedies_for_different_data(caplog):
    nn = pytest.importorskip("torch.nn", reason="torch is not installed")
    caplog.set_level("INFO", "p2pfl.epochs")
    modes = []

    class Norm(nn.BatchNorm1d):
        def forward(self, x):
            if x.requires_grad:
                modes.append(self.training)
            return super().forward(x)

    task = task_of("digits", model=lambda: nn.Sequential(nn.Linear(64, 10), Norm(10)))
    disk, _ = run(task, [0.05, 0.05], train={"common_steps": True, "freeze_batchnorm": True})
    assert "some steps begin at the common model" in caplog.text
    assert any(modes)
    assert not any(modes[len(modes) // 2 :])
    assert disk.choose().saved.provenance.sealed.seal.mean_score("accuracy") > 0.7


@pytest.mark.extended
def test_a_task_corrects_batchnorm_by_default():
    nn = pytest.importorskip("torch.nn", reason="torch is not installed")
    shifts = {}

    class Scanner(nn.BatchNorm1d):
        """Each node's inputs lie 100 above those of the node before."""

        def forward(self, x):
            if not (self.training and x.requires_grad):
                return super().forward(x)
            shifts.setdefault(self, 0)
            outputs = super().forward(x + 100 * list(shifts).index(self))
            shifts[self] = outputs.mean().item()
            return outputs

    task = task_of(
        "digits", model=lambda: nn.Sequential(nn.Linear(64, 10), Scanner(10, affine=False))
    )
    run(task, [0.05, 0.05])
    assert [min(shifts.values()), max(shifts.values())] == pytest.approx([-1, 1], abs=0.1)
