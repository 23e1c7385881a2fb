"""Offers the next run to a site that is started again after its run has ended."""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from dataclasses import replace

from p2pfl.build import Prepared, state_path
from p2pfl.build.next_run import finished_run
from p2pfl.cli.output import confirm, echo
from p2pfl.cli.typed_lines import has_terminal

_HOW = "Unless another site has begun the next run, add --next-run to begin it."


def offer_next_run(ready: Prepared, *, quiet: bool = False) -> Prepared:
    """Say whether the data are new, ask if somebody can answer, and return the node to start."""
    config, budget = ready.config, ready.learner.budget
    if not (config.seal and ready.learner.has_data and ready.role.keeps_models):
        return ready
    finished = finished_run(state_path(config), ready.role.data_mark(ready.learner))
    if finished is None:
        return ready
    is_decided = config.stop.next_run is not None or config.stop.run_number > finished.number
    if quiet:
        if finished.has_new_data and not is_decided:  # or the old model would pass for a new one
            echo(f"warning: {finished.text} {_HOW}", err=True)
        return ready
    echo(finished.text)
    is_spent = budget is not None and not budget.steps_left  # the node's last line says so
    if is_decided or is_spent or finished.has_new_data is False:
        return ready
    if not _can_ask():
        echo(_HOW)
        return ready
    # in robust mode, no site follows another into a run
    flag = ", with --next-run" if config.fault_model == "byzantine" else ""
    echo(
        f"Run {finished.number + 1} would train on from that model, which is kept. The other sites "
        f"join it by giving their command again{flag}."
    )
    if budget is not None:
        from p2pfl.core.privacy.privacy import round_up

        echo(
            f"It spends privacy: these data have used epsilon {round_up(budget.spent):g} of "
            f"{budget.config.epsilon:g}, and have {budget.steps_left} steps left."
        )
    is_wanted = confirm(f"Take part in run {finished.number + 1}?", default=budget is None)
    stop = config.stop.model_copy(update={"next_run": is_wanted})
    return replace(ready, config=config.model_copy(update={"stop": stop}))


def _can_ask() -> bool:
    """A shell would suspend a job that reads the terminal from the background."""
    if has_terminal() and sys.platform != "win32":
        with suppress(OSError):
            return os.tcgetpgrp(sys.stdin.fileno()) == os.getpgrp()
    return has_terminal()
