"""The three ways in which a script of recipes.py joins a swarm, and their run in virtual time."""

from __future__ import annotations

import hashlib
import sys
from collections.abc import Callable, Mapping
from functools import partial
from statistics import fmean
from typing import Any

from _recipes.cases import Case
from _recipes.script import Script
from _shared.results import Figures

import p2pfl
from p2pfl import errors, testing

Join = Callable[..., p2pfl.Swarm]
"""`p2pfl.join`, with the swarm's name and the device's options."""


def epochs(script: Script, join: Join) -> None:
    """Epochs, the schedule and the end follow the work of all members."""
    case = script.case
    try:
        with join(script.model, script.optimizer) as swarm:
            for epoch in swarm.epochs(
                case.epochs, script.loader, each_step=script.scheduler, wait_for=case.devices
            ):
                for x, y in epoch:
                    swarm.step(script.step(x, y))
    except errors.PartialResultError as error:  # a case may stage absences, and is scored
        print(f"warning: {error}", file=sys.stderr)
    for warning in swarm.status()["warnings"]:
        if "wild steps" in warning:  # these scripts are sound
            print(f"false alarm: {warning}", file=sys.stderr)


def joined(script: Script, join: Join) -> None:
    """The script keeps its own epochs and schedule."""
    with join(script.model, script.optimizer) as swarm:
        for x, y in script.batches():
            swarm.step(script.step(x, y))


def rounds(script: Script, join: Join) -> None:
    """The same, in rounds."""
    joined(script, partial(join, members=script.case.devices, steps=script.steps))


RUNNERS = {"epochs": epochs, "joined": joined, "rounds": rounds}


def fingerprint(script: Script) -> bytes:
    """Equal for models that are equal bit for bit."""
    return hashlib.sha256(b"".join(one.numpy().tobytes() for one in script.values())).digest()


def mean_score(held: list[bytes], scores: Mapping[bytes, Figures]) -> Figures:
    """Return the mean score of the models that the devices hold, and how many different ones."""
    (name,) = scores[held[0]]
    return {name: fmean(scores[one][name] for one in held), "models": len(scores)}


def simulate(case: Case, runner: str, seed: int, options: Mapping[str, Any]) -> Figures:
    """The time runs from the programs' start until the last has left its `with` block."""
    scripts = [Script(case, seed, rank) for rank in range(case.devices)]

    def program(rank: int, world_size: int) -> None:
        RUNNERS[runner](scripts[rank], partial(p2pfl.join, "recipes", quiet=True, **options))

    line = scripts[0].model_bytes / (case.line_steps * case.step_s) if case.line_steps else None
    events = [{"at": at, "until": end, "pause": f"n{rank + 1}"} for rank, at, end in case.sleeps_s]
    names = [f"n{rank + 1}" for rank in range(case.devices)]
    if case.split:
        at, until = (share * case.run_s for share in case.split)
        events.append({"at": at, "until": until, "partition": [names[:1], names[1:]]})
    far = [
        {"who": [name], "latency_s": steps * case.step_s}
        for name, steps in zip(names, case.distances, strict=False)
    ]
    nodes = testing.Swarm(
        program,
        nodes=case.devices,
        seed=seed,
        compute={"step_s": case.step_s, "distribution": "factors", "factors": case.slowness},
        network={"up_bytes_per_s": line, "down_bytes_per_s": line, "nodes": far},
        faults={"events": events},
    )
    nodes.run()
    if len(nodes.ended_s) < case.devices:
        raise RuntimeError(f"only {len(nodes.ended_s)} of {case.devices} programs have ended")
    held = [fingerprint(script) for script in scripts]
    return mean_score(held, {one: scripts[held.index(one)].score() for one in set(held)}) | {
        "seconds": max(nodes.ended_s.values()),
        "MB": sum(nodes.sent_bytes.values()) / 1e6,
    }
