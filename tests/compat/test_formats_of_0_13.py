"""What 0.13 was the first to store: remedies, marks of data and of Opacus, and a ledger's count.

`frozen-unfinished` was interrupted at 70 %, after the run itself had decided to freeze BatchNorm.
`opacus-after-plain` had a run of 10 plain steps, and then one with Opacus.
`gossip/new-data` is `gossip/north` after a restart with the other shard.
"""

import json
import runpy
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from pathlib import Path
from threading import Semaphore

import numpy as np
import pytest

import p2pfl
from p2pfl.epochs.members.quota import Charged
from p2pfl.epochs.rules.plan.remedies import Remedies
from p2pfl.epochs.rules.plan.saved import from_text
from p2pfl.errors import ProtectionError
from p2pfl.node.peers.peering import Peering
from p2pfl.storage.checkpoint_file import newest, read_about
from tests.cli.commands import output
from tests.compat.test_epochs_of_0_9 import assert_both_have_sealed_the_first_run, members
from tests.compat.test_results import assert_kept

pytestmark = pytest.mark.parametrize("release", ["0.13"], indirect=True)


def test_a_checkpoint_keeps_the_remedies_of_its_run(release):
    stored = newest(Path("epochs/frozen-unfinished/north")).saved.provenance
    remedies = from_text(stored.progress, stored.trained_by).remedies
    assert remedies == Remedies.COMMON_STEPS | Remedies.FREEZE_BATCHNORM


@pytest.mark.slow
def test_a_run_that_has_frozen_batchnorm_by_itself_stays_frozen(release):
    pytest.importorskip("torch")
    script = runpy.run_path("epochs/frozen.py")
    with np.load("epochs/frozen-unfinished/exported.npz") as exported:
        stored = dict(exported)
    turns = Semaphore(0), Semaphore(0)

    def member(rank, options):
        is_training = []

        def on_step(swarm, epoch, network, optimizer):
            is_training.append(network[1].training)
            turns[1 - rank].release()  # so that neither does the rest alone
            turns[rank].acquire(timeout=0.2)

        _, network = script["train"](on_step, quiet=True, **options)
        return is_training, network.state_dict()

    with ThreadPoolExecutor(2) as threads:
        north, south = threads.map(member, range(2), members("frozen-unfinished"))
    for is_training, final in north, south:
        assert set(is_training[1:]) == {False}  # the first step shows the gradient's usual norm
        assert not np.array_equal(final["1.weight"].numpy(), stored["1.weight"])
        for name in "1.running_mean", "1.running_var":
            assert np.array_equal(final[name].numpy(), stored[name]), name
    assert_both_have_sealed_the_first_run("frozen-unfinished")  # with over 90 % on all classes


@pytest.mark.slow
@pytest.mark.parametrize(("shard", "new_data_age"), [("2/2", 355), ("1/2", 373)])
async def test_a_node_knows_when_its_data_last_changed(release, monkeypatch, shard, new_data_age):
    """It got shard 2 at the age of 355, and stopped at 373."""
    pytest.importorskip("torch")
    monkeypatch.setattr(Peering, "search", lambda _: None)  # south's port may be another's by now
    state = Path("gossip/new-data")
    options = {"task": "gossip/task.py", "shard": shard, "state_dir": state, "cycles": 1}
    async with p2pfl.start_node(
        "stored", open=True, bind="127.0.0.1", mdns=False, **options
    ) as node:
        await node.stopped()
    assert newest(state).saved.provenance.new_data_age == new_data_age


@pytest.mark.parametrize(
    ("run", "mark"),
    [
        ("opacus-unfinished", "Opacus"),
        ("opacus-finished", "Opacus"),
        ("opacus-after-plain", "Opacus in some steps"),
        ("budget-unfinished", "epsilon 6.47, delta 1e-05"),
        ("budget-finished", "epsilon 8, delta 1e-05"),
    ],
)
def test_an_export_states_the_privacy_that_was_stored(release, run, mark):
    output("export", f"epochs/{run}/north", "now.safetensors")
    assert read_about(Path("now.safetensors"))["privacy"] == mark


def test_a_quota_keeps_the_steps_of_earlier_runs(release):
    text = Path("epochs/opacus-after-plain/north/quota.json").read_text()
    quota = Charged.model_validate_json(text)
    assert (quota.earlier, quota.taken) == (10, 40)
    assert_kept(json.loads(text), quota.model_dump(mode="json"))


@pytest.mark.slow
@pytest.mark.parametrize("lacking", [0, 1])
def test_a_ledger_with_fewer_steps_than_counted_is_refused(release, lacking, monkeypatch):
    torch = pytest.importorskip("torch")
    monkeypatch.setattr(Peering, "search", lambda _: None)
    script, state = runpy.run_path("epochs/private.py"), "epochs/budget-unfinished/north"
    count = Path(state, "ledger-count.json")
    count.write_text(count.read_text().replace('"releases": 29', f'"releases": {29 + lacking}'))
    network = torch.nn.Linear(4, 2)
    options = {
        "state_dir": state,
        "open": True,
        "data": (script["X"][::2], script["Y"][::2]),
        "privacy": {"epsilon": 8, "steps": 40, "data": "north", "directory": f"{state}-budget"},
    }
    optimizer = torch.optim.SGD(network.parameters(), lr=1.0)
    with pytest.raises(ProtectionError, match="older copy") if lacking else nullcontext():
        p2pfl.join("stored", network, optimizer, bind="127.0.0.1", mdns=False, **options).close()
