"""Tune the runners of race.py on seed 0, and print their lines for race.toml.

    python benchmarks/race_tuning.py skew --runners FedAvgM --resume runs/tuning

From the present settings, it doubles or halves one at a time until no such step is faster.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from pathlib import Path

from _race.course import FLEETS
from race import OURS, SETTINGS, Settings, figures, kept_run, parse_arguments

SEED = 0


def neighbours(settings: Settings, key: str) -> Iterator[Settings]:
    for factor in (2, 0.5):
        value = factor * settings[key]
        if key == "beta":  # its horizon is what doubles
            value = max(1 - factor * (1 - settings[key]), 0)
        yield {**settings, key: max(round(value), 1) if key == "steps" else round(value, 6)}


def cost(
    fleet: str, runner: str, data: Path, folder: Path, settings: Settings
) -> tuple[float, float]:
    """Among settings that miss the target, the most accurate is best."""
    curves = kept_run(fleet, runner, settings, SEED, data, folder)
    views = [curves[OURS]] if runner == OURS else curves.values()
    found = [figures(curve, FLEETS[fleet].target) for curve in views]
    return min((one.seconds, -one.final) for one in found)


def main() -> None:
    arguments = parse_arguments(__doc__, is_tuning=True)
    for fleet in arguments.fleets:
        print(f"\n[{fleet}]")
        for runner in filter(SETTINGS[fleet].get, arguments.runners):
            judge = partial(cost, fleet, runner, arguments.data, arguments.resume)
            best, before = SETTINGS[fleet][runner], None
            while best != before:
                before = best
                for key in before:
                    best = min(best, *neighbours(best, key), key=judge)
            pairs = ", ".join(f"{key} = {value}" for key, value in best.items())
            print(f"{runner} = {{ {pairs} }}", flush=True)


if __name__ == "__main__":
    main()
