"""A month in the life of a swarm of table sites.

Each day is simulated for some seconds, and then all clocks are put ahead to the next.
"""

import asyncio
import gc

import numpy as np
import pytest

from p2pfl.core.events import Fault
from p2pfl.core.results.listing import MODELS_MAX
from p2pfl.products.tables.model.network import Network
from p2pfl.products.tables.spec.spec_file import spec_of_model
from tests.sim.backups import backup_of, forget_identity, restore_backup
from tests.sim.site_fuzz import rows_of
from tests.sim.sites import Events, Sites, until

DAY_S = 6.0
CLASSES = ("ill", "kind 0", "kind 2", "well")
AWAY = {0: range(4, 11), 1: range(8, 16), 2: range(20, 27)}
"""The days on which each site is off; for three of them only one site is left."""
BACKED_UP, RESTORED = 12, 17
DAYS = 30
OBJECTS_MORE_MAX = 5000
"""After three more weeks: those of the kept models, and less than one forgotten node a day."""


def recall(stored, spec, site, kind):
    examples = site.examples(spec)
    rows = np.flatnonzero(examples.targets == spec.classes.index(kind))
    predicted = Network(spec).predict(stored.saved.weights, examples.encoder, rows)
    return np.mean(predicted.argmax(axis=1) == spec.classes.index(kind))


@pytest.mark.extended
def test_a_month_of_restarts_absences_growth_and_a_backup_loses_nothing_and_stays_bounded(tmp_path):
    events = Events(lambda event: type(event) is Fault and event.kind == "copied")
    options = {"train": {"cycle_min_s": 1.0}, "status": {"enabled": False}}
    swarm = Sites(tmp_path, events=events, label="state", ignore="cost", **options)
    sites = [swarm.add(f"site{at}", rows_of(at, 100), behind_nat=True) for at in range(3)]
    host = swarm.add("host", **options)  # it runs for a week at a time
    objects = []

    async def day(number):
        present = [site for site in sites if number not in AWAY[site.place]]
        for site in present:
            swarm.write(site, rows_of(site.place, 100 + 8 * number))
        swarm.start(host, *present)
        await asyncio.sleep(DAY_S)
        if number == RESTORED:  # its owner does what the warning says
            assert [place for place, _ in events] == [2]
            await swarm.stop(sites[2])
            forget_identity(sites[2])
            swarm.start(sites[2])
            await asyncio.sleep(DAY_S)
        await until(swarm.have_mixed)
        for member in (host, *present):
            spec = swarm.spec(member)
            assert (spec.classes, "weight" in spec.features) == (CLASSES, True), number
            assert len(spec.features["ward"].levels) == 3, number
            documents = member.node.documents.store
            assert len(documents.named("summary")) <= 3, number
            assert len(documents) <= 4 * 3 + 1, number
            assert len(member.disk.models) <= MODELS_MAX
        swarm.world.kill(present[number % len(present)])
        await swarm.stop(*present, *[host] * (number % 7 == 6))
        swarm.pass_days(1)

    async def script():
        for number in range(DAYS):
            if number == BACKED_UP:
                backup = backup_of(sites[2].disk)
            if number == RESTORED:
                restore_backup(swarm.world, sites[2], backup)
            await day(number)
            if number in (6, DAYS - 3):  # all are stopped
                gc.collect()
                objects.append(len(gc.get_objects()))
        await swarm.stop()

    swarm.play(script)
    assert objects[1] - objects[0] < OBJECTS_MORE_MAX
    assert len(events) == 1
    for member in (host, *sites):
        result = member.disk.choose()
        spec = spec_of_model(result.about, result.path)
        assert (spec.classes, "weight" in spec.features) == (CLASSES, True)
        for at in (0, 2):
            assert recall(result, spec, swarm.task(sites[at]).site, f"kind {at}") > 0.9
