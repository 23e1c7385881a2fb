"""The pytest plugin, with the fixtures `swarm` (simulated) and `live_swarm` (real sockets).

pytest loads this module for every suite on the machine, so it imports the rest of p2pfl only when
a test asks for a fixture. Its entry point has the module's name, by which pytest sees that
`pytest_plugins = ["p2pfl.testing"]` means the same plugin. PYTEST_DONT_REWRITE
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, suppress
from functools import partial
from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    import pytest

    from p2pfl.testing.live import LiveSwarm
    from p2pfl.testing.simulated import Swarm

__all__ = [
    "LiveSwarm",
    "Swarm",
    "live_swarm",
    "pytest_runtest_call",
    "pytest_runtest_teardown",
    "pytest_terminal_summary",
    "swarm",
]

_HOMES = {"LiveSwarm": "live", "Swarm": "simulated"}
_unchecked: dict[str, list[Swarm]] = {}
"""The swarms of the fixture, by the id of their test."""
_WARNING = "p2pfl_warning"
"""The name of a test's properties that hold their warnings."""


def __getattr__(name: str) -> Any:
    if name not in _HOMES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f"{__name__}.{_HOMES[name]}"), name)


def live_swarm(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Callable[..., AbstractAsyncContextManager[LiveSwarm]]:
    """Return a factory of `LiveSwarm`s: `async with live_swarm(task, nodes=3) as nodes:`."""
    from p2pfl.testing.live import running_swarm

    def create(
        task: object, nodes: int = 3, **options: Any
    ) -> AbstractAsyncContextManager[LiveSwarm]:
        folder = tmp_path_factory.mktemp("swarm")
        return running_swarm(nodes, {"task": task, **options}, folder, request.path.parent)

    return create


def swarm(request: pytest.FixtureRequest) -> Callable[..., Swarm]:
    """Return a factory of `Swarm`s that looks for files beside the test first."""
    from p2pfl.testing.simulated import swarm_beside

    def create(*arguments: Any, **named: Any) -> Swarm:
        nodes = swarm_beside(request.path.parent, *arguments, **named)
        _unchecked.setdefault(test, []).append(nodes)
        request.addfinalizer(partial(finish, nodes))
        return nodes

    def finish(nodes: Swarm) -> None:
        try:
            if nodes in _unchecked.get(test, ()):  # the fixture was imported without the hooks
                _unchecked[test].remove(nodes)
                nodes._check_unread()
        finally:
            nodes._close()
            request.node.user_properties += [(_WARNING, text) for text in nodes._warnings()]

    test = request.node.nodeid
    return create


def pytest_runtest_call(item: pytest.Item) -> None:
    """Fail the test itself, and not its teardown, by a failed node or by what it left unread."""
    __tracebackhide__ = True
    if failures := getattr(sys.modules.get("p2pfl.build.running"), "unreported_failures", None):
        raise failures.popitem()[1]
    for nodes in _unchecked.pop(item.nodeid, []):
        nodes._check_unread()


def pytest_runtest_teardown(item: pytest.Item) -> None:
    """Do not check the swarms of a test that has failed or was skipped."""
    _unchecked.pop(item.nodeid, None)


def pytest_terminal_summary(terminalreporter: Any) -> None:
    """Show the warnings of all swarms, since pytest hides the log of a test that passes."""
    by_test = {
        report.nodeid: texts
        for report in terminalreporter.stats.get(
            "", ()
        )  # the setups and teardowns that have passed
        if (texts := [one[1] for one in getattr(report, "user_properties", ()) if _is_ours(one)])
    }
    if by_test:
        terminalreporter.section("warnings of simulated swarms", yellow=True)
    for test, texts in by_test.items():
        terminalreporter.write_line("\n  ".join([test, *dict.fromkeys(texts)]))


def _is_ours(entry: object) -> bool:
    """Other suites and plugins put anything into the properties of a test."""
    match entry:
        case [str(name), str()]:
            return name == _WARNING
    return False


with suppress(ModuleNotFoundError):  # `Swarm` itself needs no pytest
    swarm = import_module("pytest").fixture(swarm)
    live_swarm = import_module("pytest").fixture(live_swarm)
    # no wrapper: pluggy 1.0 has only the old kind, in which later versions warn of an exception
    import_module("pytest").hookimpl(trylast=True)(pytest_runtest_call)
    import_module("pytest").hookimpl(tryfirst=True)(pytest_runtest_teardown)
