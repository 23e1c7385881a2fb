"""Stalls of simulated hosts."""

import asyncio
from contextlib import asynccontextmanager

import numpy as np


async def stall(context, seconds):
    """Take the processor from the host with this context for so long."""
    end = asyncio.get_running_loop().stall(context)
    try:
        await asyncio.sleep(seconds)
    finally:
        end()


@asynccontextmanager
async def stalling(context, stall_s, run_s, seed=0):
    """Have a host stand still and run in turns during the block, each for about so long."""
    rng = np.random.default_rng(seed)

    async def in_turns():
        while True:
            await stall(context, stall_s * rng.uniform(0.7, 1.3))
            await asyncio.sleep(run_s)

    async with asyncio.TaskGroup() as group:
        task = group.create_task(in_turns())
        yield
        task.cancel()
