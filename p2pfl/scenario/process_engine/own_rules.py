"""Checks that real nodes can find and use the rules and codecs which a script has registered.

A node's process runs the scenario's `code` and its task file or program, and no other script.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from p2pfl.core import aggregation, topology
from p2pfl.core.codecs import CODECS
from p2pfl.core.events import Exchanged, Fault, Outcome
from p2pfl.core.exchange import staleness_rules, weighting
from p2pfl.errors import ConfigError, RuleError, StateError
from p2pfl.node.exchange import partners
from p2pfl.scenario.engine.injectors import is_users
from p2pfl.scenario.engine.observe import journal_entries
from p2pfl.scenario.load import topology_rules
from p2pfl.scenario.own_code import has_code
from p2pfl.scenario.spec import Scenario
from p2pfl.support.registry import Registry

log = logging.getLogger(__name__)

_PACKAGE = Path(__file__).resolve().parents[2]


@contextmanager
def own_rules_checked(scenario: Scenario) -> Iterator[None]:
    """A block for a run; raises a `ConfigError` that names `code=` if its nodes lack a rule."""
    named = scenario.code, scenario.task.name, scenario.program_file
    loaded = {Path(file).resolve() for file in named if file}
    script = Path(getattr(sys.modules["__main__"], "__file__", "")).resolve()
    own = dict(_own_rules(scenario))
    if own and any(is_users(event.kind) for event in scenario.faults.events):
        log.warning(
            "your fault runs in this process, so it cannot change what your rules do in real "
            "nodes; to change their links, use the event `topology`"
        )
    doubtful = {what: file for what, file in own.items() if file not in loaded}
    for what, file in doubtful.items():
        if not has_code(scenario) or (file == script and not callable(scenario.program)):
            raise _missing(what, file)
    try:  # the files that the nodes run may import the others
        yield
    except ConfigError as error:
        for what, file in doubtful.items():
            if what.removesuffix("'") in str(error) and "no such" in str(error):
                raise _missing(what, file) from error
        raise


def check_rules_worked(journals: Sequence[Path]) -> None:
    """Raise a `RuleError` if the nodes have trained alone because a rule or codec has failed.

    Real nodes survive such failures, so the run would otherwise pass for a result of the rule.
    """
    failures: list[str] = []
    for journal in journals:
        with suppress(StateError):
            outcomes = (event.outcome for *_, event in journal_entries(journal, Exchanged))
            if any(outcome in (Outcome.FLOW, Outcome.SWAP) for outcome in outcomes):
                return
            faults = journal_entries(journal, Fault)
            failures += [fault.detail for *_, fault in faults if fault.kind == "rule"]
    if failures:
        raise RuleError(f"no models were mixed: {failures[0]}")


def _own_rules(scenario: Scenario) -> Iterator[tuple[str, Path]]:
    gossip = scenario.node.gossip
    used: list[tuple[Registry[Any], str]] = [
        *((topology.RULES, rule.name) for rule in topology_rules(scenario)),
        (weighting.RULES, gossip.mixing_rule),
        (partners.RULES, gossip.partner_rule),
        (staleness_rules.RULES, gossip.staleness_rule),
        (aggregation.RULES, scenario.node.robust.rule),
        (CODECS, gossip.codec),
    ]
    for registry, name in used:
        if (file := registry.file_of(name)) and not Path(file).is_relative_to(_PACKAGE):
            yield f"{registry.what} '{name}'", Path(file)


def _missing(what: str, file: Path) -> ConfigError:
    fix = f"give the scenario code={str(file)!r}, which each of them then runs"
    if not file.is_file():  # a notebook's cell
        fix = "move it to a file, and give the scenario that file as code="
    return ConfigError(f"real processes do not know your {what}; {fix}")
