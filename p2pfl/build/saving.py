"""Turns a model that the disk has refused into an error, where somebody relies on its file.

A running node survives a full disk, and so does one that is replaced for another model. But an
export would give an old model, and after a stop the training would be lost.
"""

from __future__ import annotations

from pathlib import Path

from p2pfl.errors import SaveError
from p2pfl.node import Node


def _failure(node: Node) -> str:
    return node.checkpointer.failure or (node.keeper.failure if node.keeper else "")


async def save_for_export(node: Node) -> None:
    """Write a checkpoint, and the kept models.

    Raises:
        SaveError: one of them is not written.
    """
    await node.prepare_export()
    if failure := _failure(node):
        raise SaveError(failure)


def check_saved(node: Node, state_dir: Path) -> None:
    """Check what a node has written as it stopped.

    Raises:
        SaveError: its last checkpoint or a kept model is not written.
    """
    if node.checkpointer.failure and (error := node.recorder.device_error):
        raise SaveError(f"the node's last checkpoint is not written, since {error}")
    if failure := _failure(node):
        lost = "its training since the previous one" if node.checkpointer.failure else "that model"
        what = "last checkpoint" if node.checkpointer.failure else "newest kept model"
        raise SaveError(
            f"the node's {what} is not written to {state_dir} ({failure}), so {lost} is not saved "
            "there; free some space or mend the disk before the next start"
        )
