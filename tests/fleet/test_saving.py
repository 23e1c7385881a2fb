"""No decision is confirmed that a restart would undo."""

import asyncio

import pytest

from p2pfl.errors import SaveError
from p2pfl.fleet.member_commands import allow, deny, retire
from p2pfl.fleet.rate_command import set_rate
from p2pfl.fleet.restore_command import restore
from tests.absence.test_absences import play


def test_each_command_fails_while_no_checkpoint_is_written_and_can_be_repeated(monkeypatch):
    def refuse(*_):
        raise OSError(28, "No space left on device")

    async def story(world, a, b, c, d):
        await world.stop(c)
        await asyncio.sleep(1)
        commands = (retire, "c"), (deny, "b"), (allow, "b"), (set_rate, 0.01), (restore, "initial")
        for command, argument in commands:
            with monkeypatch.context() as patches:
                patches.setattr(a.node.checkpointer, "_write", refuse)
                with pytest.raises(SaveError, match=r"cannot save it \(No space left"):
                    await command(a.node, argument, is_study=False)
            await command(a.node, argument, is_study=False)

    play(story)
