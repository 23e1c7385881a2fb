"""Does the result keep its quality when one device's schedule ends long before the others'?

    python benchmarks/schedules.py          about two minutes of CPU

The devices are those of the race's fleet "lan". One has a cosine schedule of 600 steps, and then
stays at a rate of zero; the others have 2,400. No node has test data. "points" are what the final
result has lost against the best result along the way. The reference does not share its levels.
"""

from __future__ import annotations

import logging
from itertools import product
from statistics import fmean
from typing import Any

import _race_swarm
from _race_course import DEBIAN_DATA, FASTEST_STEP_S, FLEETS, Course
from _report import progress, run_parts, spread

from p2pfl.config import NodeConfig
from p2pfl.learning.simulated.threads import one_thread

SHORT_S, LONG_S = 600 * FASTEST_STEP_S, 2400 * FASTEST_STEP_S
LEARNING_RATE = 0.1
SEEDS = range(401, 406)


def accuracies(devices: int, seed: int, config: NodeConfig) -> list[float]:
    """Return those of the nodes' results over one run."""
    fleet = FLEETS["lan"]._replace(devices=devices, seconds=LONG_S, has_cosine=True)
    course = Course(fleet, seed, LEARNING_RATE, DEBIAN_DATA)
    course.devices[0].learner.seconds = SHORT_S
    with one_thread():
        return [sample.accuracy for sample in _race_swarm.run(course, config)["p2pfl"]]


def unequal() -> list[dict[str, Any]]:
    rows = []
    for devices, is_shared in product((2, 4), (True, False)):
        progress(f"{devices} devices, share_schedule = {is_shared}")
        config = NodeConfig.model_validate({"train": {"share_schedule": is_shared}})
        runs = [accuracies(devices, seed, config) for seed in SEEDS]
        rows.append(
            {
                "devices": devices,
                "levels": "shared" if is_shared else "not shared",
                "final": fmean(run[-1] for run in runs),
                "points": spread([100 * (max(run) - run[-1]) for run in runs]),
            }
        )
    return rows


if __name__ == "__main__":
    logging.getLogger("p2pfl").setLevel(logging.ERROR)
    run_parts(__doc__, [unequal], ["numpy"])
