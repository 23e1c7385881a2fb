"""A seeded search over runs in rounds with lost messages, NATs, pauses, kills and returns.

    python -m tests.loop.rounds_fuzz FIRST LAST

Every program must end in time, and all that end with a model must have the same.
"""

import asyncio
import logging
import sys
from functools import partial

import numpy as np

from p2pfl.errors import LockstepError
from p2pfl.sim.faults import Conditions
from p2pfl.sim.threads import sleep
from tests.loop.programs import Loops
from tests.loop.rounds import Point, assert_one_model, loop, start_host_without_data, until_round

WAIT_S = 90.0
"""Long enough for a lossy network, so that only the dead are left out."""


def play(seed):
    """Play one run, and return the outcomes."""
    rng = np.random.default_rng(seed)
    conditions = Conditions(
        latency_s=0.01,
        latency_sigma=1.0,
        loss_probability=rng.choice([0, 0.03, 0.1]),
        duplicate_probability=0.05,
        reorder_probability=0.05,
        fifo=False,
    )
    loops = Loops(seed, conditions, signs=bool(rng.integers(2)))
    world = loops.world
    names = "abcd"[: rng.integers(2, 5)]
    has_nats = rng.random() < 0.3
    faults = {name: rng.choice(["none", "return", "kill", "pause", "stop"]) for name in names}
    faults[names[0]] = rng.choice(["none", "pause"])

    def program(name, steps):
        options = {
            "members": len(names),
            "wait_minutes": WAIT_S / 60,
            "model": partial(Point, float(rng.integers(2))),
            "stops": int(rng.integers(steps)) if faults[name] == "stop" else None,
            "after_step": lambda *_: sleep(0.1),
        }
        return loops.run(name, loop(rng.random(2).tolist(), steps, **options))

    async def live(name):
        host, fault = loops.host(name), faults[name]
        host.site = name if has_nats else ""
        await asyncio.sleep(5 * rng.random())
        running = world.loop.create_task(program(name, int(rng.integers(16, 26))))
        reached = world.loop.create_task(until_round(host, int(rng.integers(1, 5))))
        await asyncio.wait([running, reached], return_when=asyncio.FIRST_COMPLETED)
        reached.cancel()
        await asyncio.sleep(rng.choice([0.01, 0.1, 1]) * rng.random())
        if fault == "pause":
            world.pause(host)
            await asyncio.sleep(20 * rng.random())
            world.resume(host)
        elif fault in ("kill", "return"):
            world.kill(host, silently=bool(rng.integers(2)))
        outcome = await running
        if outcome is not None or fault != "return":
            return outcome
        await asyncio.sleep(rng.choice([2, 30, WAIT_S + 5]) * rng.random())
        if rng.random() < 0.3:
            world.wipe(host)
        try:
            return await program(name, int(rng.integers(1, 26)))
        except LockstepError:
            return None  # the others have ended

    async def script():
        if has_nats:
            start_host_without_data(loops)
        async with asyncio.timeout(3 * WAIT_S + WAIT_S * len(names)):
            return await asyncio.gather(*map(live, names))

    outcomes = dict(zip(names, loops.play(script), strict=True))
    survivors = [name for name in names if faults[name] not in ("kill", "return")]
    assert all(outcomes[name] for name in survivors)
    assert_one_model([outcome for outcome in outcomes.values() if outcome])
    seal = outcomes[names[0]].seal
    assert names[0] in seal.signers.values()  # it may be of no round, if one has stopped at once
    assert seal.is_partial or sorted(seal.trainers.values()) == list(names)
    return outcomes


if __name__ == "__main__":
    logging.disable(logging.WARNING)
    for number in range(*map(int, sys.argv[1:3])):
        try:
            ended = [name for name, outcome in play(number).items() if outcome]
            sys.stdout.write(f"seed {number}: one model at {', '.join(ended)}\n")
        except Exception as error:
            sys.stdout.write(f"seed {number}: FAILED with {error!r}\n")
