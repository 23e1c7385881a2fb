"""Sealed models move between nodes by their digest."""

from dataclasses import replace

from p2pfl.results.seals.copies import Copies
from tests.results.seals.runs import Run, until_ended
from tests.sim.sites import until


def test_a_model_with_a_spoilt_part_is_fetched_again(tmp_path, monkeypatch):
    run = Run(tmp_path)
    east, north = run.add_sites(2)
    take, taken = Copies._take, []

    def spoil_the_first(copies, digest, start, part):
        taken.append(digest)
        if len(taken) == 1:
            part = replace(part, data=part.data ^ 1)
        take(copies, digest, start, part)

    monkeypatch.setattr(Copies, "_take", spoil_the_first)

    async def script():
        run.start()
        await until(run.have_mixed)
        await east.node.sealer.finish()
        await until_ended(east, north)

    run.play(script)
    assert taken[0] == taken[1]
