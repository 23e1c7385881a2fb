"""A plugin that closes two gaps of pytest-timeout, so that no test can hang a run."""

from __future__ import annotations

import signal

import pytest

_SETTINGS = pytest.StashKey[object]()


@pytest.hookimpl(wrapper=True)
def pytest_timeout_set_timer(item: pytest.Item, settings):
    """Repeat the alarm, since asyncio swallows an error that is raised in a callback or a task."""
    item.stash[_SETTINGS] = settings
    is_set = yield
    if hasattr(signal, "setitimer") and signal.getitimer(signal.ITIMER_REAL)[0]:
        signal.setitimer(signal.ITIMER_REAL, settings.timeout, settings.timeout)
    return is_set


@pytest.hookimpl(wrapper=True)
def pytest_exception_interact(node: pytest.Item | pytest.Collector):
    """Limit the teardown of a failed test, whose timer pytest-timeout stops for a debugger."""
    yield
    if _SETTINGS in node.stash and not node.config.getoption("usepdb"):
        node.config.hook.pytest_timeout_set_timer(item=node, settings=node.stash[_SETTINGS])
