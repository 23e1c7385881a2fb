"""Sealing tells nothing that privacy or `--no-share-stats` withhold, and no liar ends a run."""

import asyncio

import numpy as np
import pytest

from p2pfl.core.wire import wire
from p2pfl.ports import Update
from p2pfl.products.tables.model.learner import TableLearner
from p2pfl.products.tables.spec.fitting import fit_spec
from p2pfl.products.tables.spec.spec_file import spec_text
from p2pfl.sim.network import Network
from tests.products.tables.made_up import patients, site
from tests.results.seals.runs import Run, run_of, until_ended, until_sealed

PRIVATE = {"privacy": {"epsilon": 3, "members": 2, "steps": 12, "hours": 0, "records": 100}}


@pytest.fixture
def spec(tmp_path):
    path = tmp_path / "spec.toml"
    path.write_text(spec_text(fit_spec([site(patients(300, 9)).summary])), "utf-8")
    return str(path)


def all_that_leaves(folder, rows, options):
    """Every byte that a site sends in a whole run whose steps do not depend on its rows."""
    sent = []
    receive = Network._receive

    def recording(network, packet, source):
        if packet.name == "east":
            sent.append(wire.encode(packet))
        return receive(network, packet, source)

    def blind_step(learner, weights, steps, momentum):
        if learner.mechanism is not None:
            learner.mechanism.gradient(lambda records, clip: np.zeros(weights.size))
        return Update(np.full_like(weights, 0.01), steps, 1.0, 0.1)

    # the status tells the accuracy unless there is privacy, as the banner says
    run = Run(folder, members=2, minutes=0.1, status={"enabled": "privacy" in options}, **options)
    east, north = run.site("east", rows=rows), run.site("north", 1)

    async def script():
        run.start()
        return await until_ended(east, north)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Network, "_receive", recording)
        patch.setattr(TableLearner, "step", blind_step)
        return run.play(script), sent


@pytest.mark.extended
@pytest.mark.each_choice
@pytest.mark.parametrize("row", [0, 3])
@pytest.mark.parametrize(
    ("options", "is_told"),
    [({}, True), ({"share_stats": False}, False), (PRIVATE | {"share_stats": False}, False)],
)
def test_a_changed_row_shows_in_what_a_site_sends_only_if_it_shares(
    tmp_path, spec, options, is_told, row
):
    rows = patients(100)
    changed = [*rows]
    changed[row] = rows[row] | {"state": "ill" if rows[row]["state"] == "well" else "well"}
    _, before = all_that_leaves(tmp_path, rows, options | {"spec": spec})
    _, after = all_that_leaves(tmp_path, changed, options | {"spec": spec})
    assert (before != after) == is_told


def test_with_privacy_a_receipt_is_only_a_signature_and_the_spent_budget_ends_the_run(
    tmp_path, spec
):
    run = Run(tmp_path, members=2, spec=spec, **PRIVATE)
    sites = run.add_sites(2)

    async def script():
        run.start()
        return await until_ended(*sites)

    seal = run.play(script)
    assert seal.candidate.ending == "the privacy budget is spent"
    assert [one.rows for one in seal.candidate.sites] == [0, 0]
    for one in seal.receipts:
        assert (one.rows, one.test_rows, one.loss, one.scores, one.figures) == (0, 0, None, (), b"")
    # the second site stops once the first has spent its budget, and states what it has spent
    second, first = sorted(float(one.fact("epsilon")) for one in seal.receipts)
    assert 2.5 < second <= first == 3


@pytest.mark.extended
def test_in_robust_mode_only_a_majority_ends_the_run(tmp_path, spec):
    run = Run(tmp_path, spec=spec, fault_model="byzantine")
    east, north, west = run.add_sites()

    async def script():
        run.start()
        await until_sealed(east, north, west)
        await east.node.sealer.finish()
        await asyncio.sleep(5)
        assert [run_of(one)["state"] for one in (east, north)] == ["waiting", "training"]
        await north.node.sealer.finish()
        await until_ended(east, north, west)

    run.play(script)


@pytest.mark.extended
def test_in_robust_mode_a_model_far_from_its_own_is_not_signed(tmp_path, spec):
    run = Run(tmp_path, spec=spec, fault_model="byzantine")
    sites = run.add_sites(2)

    async def script():
        run.start()
        liar, honest = sorted(sites, key=lambda one: one.disk.node)
        add = liar.node.sealer.copies.add
        liar.node.sealer.copies.add = lambda x: add(-20 * x)
        await asyncio.sleep(6)
        assert honest.node.sealer.sealing.open_proposal() is not None
        assert honest.node.sealer.sealing.ledger.own.answer is None

    run.play(script)


@pytest.mark.slow
def test_in_robust_mode_a_site_that_missed_the_end_believes_the_majority(tmp_path, spec):
    run = Run(tmp_path, spec=spec, fault_model="byzantine", members=3, wait_minutes=0.05)
    east, north, west = run.add_sites()

    async def script():
        run.start()
        await until_sealed(east, north, west)
        run.world.kill(west)
        seal = await until_ended(east, north)
        run.start(east, west)
        assert await until_ended(east, west) == seal

    run.play(script)
