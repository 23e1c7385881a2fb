"""Runs a scenario's own code before the names in the scenario are checked.

That code is the file `code` and the task file. Either may register rules, codecs, attacks and
faults, so every process that plays the scenario has to run it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextvars import ContextVar
from os.path import isfile
from pathlib import Path
from typing import Any

from p2pfl.config.configuring import from_mapping
from p2pfl.core import aggregation, topology
from p2pfl.core.codecs import CODECS
from p2pfl.core.exchange import staleness_rules, weighting
from p2pfl.errors import CodeError, ConfigError
from p2pfl.learning.seeding import Generators
from p2pfl.learning.task import check_code, find_task, task_file
from p2pfl.learning.task.modules import run_file
from p2pfl.learning.task.set_values import forget_scripts, set_by
from p2pfl.node.exchange import partners
from p2pfl.scenario.spec import FAULTS, Scenario
from p2pfl.scenario.spec.scenario import file_of_program
from p2pfl.sim.attacks import ATTACKS

_IS_RUNNING = ContextVar("is_running_code", default=False)


def validated(
    values: Mapping[str, Any], where: str, *, allow_code: bool, allow_task: bool = False
) -> Scenario:
    """Make a scenario of plain values, whose names may be those that its code registers.

    Args:
        where: what the values came from, for errors.
        allow_code, allow_task: whether all its code may run, or at least its task file.

    Raises:
        CodeError: it has code that may not run; none has run.
        ConfigError: a value cannot be used, or the code raised.
    """
    code, task = values.get("code"), values.get("task")
    name = str(task.get("name") if isinstance(task, Mapping) else task)
    allow_task |= allow_code
    program = file_of_program(values.get("program"))
    if program is not None and not isfile(program):
        raise ConfigError(f"{where}: program is '{values['program']}': no such file")
    for file in (code, program):
        if isinstance(file, str) and not allow_code:
            raise CodeError(
                f"{file} is a program that {where} names; it was not run, because it could do "
                "anything that you can: look at it first"
            )
    if isinstance(code, str):
        run_code(code)
    scenario = with_names_of(name, lambda: from_mapping(values, Scenario, where=where), allow_task)
    if not scenario.task.has_tables:
        check_code(scenario.task.name, allow_code=allow_task)
    return scenario


def run_code(file: str | None) -> None:
    """Run a scenario's `code`, if it has any.

    Raises:
        ConfigError: the file is missing, or it raised.
    """
    if file is None:
        forget_scripts()
        return
    if (path := task_file(file)) is None:
        raise ConfigError(f"code is '{file}': no such file")
    token = _IS_RUNNING.set(True)
    try:
        with set_by(path), Generators(0).loading():
            run_file(path)
    finally:
        _IS_RUNNING.reset(token)


def is_running_code() -> bool:
    """Whether the caller was called by a scenario's `code`."""
    return _IS_RUNNING.get()


def with_names_of[T](task: str, check: Callable[[], T], allow_code: bool = True) -> T:
    """Call `check`; if it fails, run the task file, which may take long, and call it again."""
    try:
        return check()
    except ConfigError:
        if Path(task).suffix != ".py" or task_file(task) is None:
            raise
    find_task(task, allow_code=allow_code)
    return check()


def has_code(scenario: Scenario) -> bool:
    """Whether playing the scenario runs a user's file."""
    has_task_file = not scenario.task.has_tables and task_file(scenario.task.name)
    return bool(scenario.code or scenario.program or has_task_file)


def registered() -> list[dict[str, Any]]:
    """Copies of all registries, by which to tell whether a script adds to them."""
    registries = aggregation.RULES, topology.RULES, weighting.RULES, CODECS, ATTACKS, FAULTS
    return [dict(registry) for registry in (*registries, staleness_rules.RULES, partners.RULES)]
