"""Finds out what a swarm trains, for somebody who has its invitation and gave no task.

An invitation holds only the model's digest and size. A table's label is asked of the nodes that it
names; a built-in task is recognised by its digest.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

from p2pfl.cli.options import layout_of
from p2pfl.core.wire.introduction import NO_MODEL
from p2pfl.errors import NetworkError, P2pflError
from p2pfl.lan.credentials.certificates import Credentials
from p2pfl.lan.credentials.invitation import Invitation
from p2pfl.products.cli.stats import request_report
from p2pfl.products.tables.analytics.report import Report
from p2pfl.support import shell, system
from p2pfl.support.units import list_text

_TIMEOUT_S = 8.0
_COLUMNS_SHOWN = 12
_QUICK_TASKS = ("digits-numpy", "digits-linear", "breast-cancer", "digits")
"""The built-in tasks whose data load at once."""


def task_hint(invitation: Invitation) -> str:
    """A sentence on what the swarm trains, and what to add to the command."""
    swarm = f"swarm '{invitation.swarm}'"
    report = system.run(_report_of(invitation))
    if report is not None and report.label is not None:
        if [column.kind for column in report.columns] == ["image"]:
            return (
                f"{swarm} classifies images; add your folder of images and "
                f"--label {shell.quote(report.label.name)}, or --no-data"
            )
        columns = list_text([column.name for column in report.columns], _COLUMNS_SHOWN)
        return (
            f"{swarm} predicts {report.label.name} from {columns or 'a table'}; add your table and "
            f"--label {shell.quote(report.label.name)}, or --no-data"
        )
    if invitation.layout == NO_MODEL:
        return f"{swarm} had no model yet; add the table or task that it is to train, or --no-data"
    for task in _QUICK_TASKS:
        with suppress(P2pflError):  # as without torch
            if layout_of(task, invitation.swarm) == invitation.layout:
                return f"{swarm} trains the built-in task {task}; add `{task}`, or --no-data"
    return (
        f"{swarm} trains a model of {invitation.values:,} weights; add the task file of whoever "
        "invited you, or your table with their --label, or --no-data"
    )


async def _report_of(invitation: Invitation) -> Report | None:
    """The report on the sites' tables, from the first node of the invitation that has one."""
    credentials = None if invitation.key is None else Credentials.observer(invitation.key)
    with suppress(TimeoutError):
        async with asyncio.timeout(_TIMEOUT_S):
            for address in invitation.addresses:
                with suppress(NetworkError):
                    report = await request_report(address, credentials)
                    if report.swarm == invitation.swarm:
                        return report
    return None
