"""The questions that an operator's commands ask a running node, on its device or from a desk."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Mapping
from typing import Any

from p2pfl.errors import ConfigError
from p2pfl.node import Node
from p2pfl.storage import provenance_text, state_files


class Questions:
    """Answers one question of each kind at a time; a kind is the name of its request file.

    Args:
        is_study: the node's invitation is to one, which is all that a study's relay knows.
    """

    def __init__(self, node: Node, *, is_study: bool) -> None:
        self._node = node
        self.is_study = is_study
        self._turns: dict[str, asyncio.Lock] = defaultdict(asyncio.Lock)

    async def answer(self, kind: str, question: str, by: str = "") -> Mapping[str, Any]:
        """Carry out a question of one of the `KINDS`.

        Args:
            by: names the device that asks, unless it is the node's own.

        Raises:
            ConfigError: the node refuses it.
        """
        async with self._turns[kind]:
            return await _ANSWERS[kind](self._node, question, is_study=self.is_study, by=by)


async def _retire(node: Node, word: str, *, is_study: bool, by: str) -> Mapping[str, object]:
    from p2pfl.fleet import member_commands

    return await member_commands.retire(node, word, is_study=is_study)


async def _restore(node: Node, choice: str, *, is_study: bool, by: str) -> Mapping[str, object]:
    from p2pfl.fleet import restore_command

    answer = await restore_command.restore(node, choice, is_study=is_study)
    return answer | {"provenances": [provenance_text.encode(one) for one in answer["provenances"]]}


async def _deny(node: Node, question: str, *, is_study: bool, by: str) -> Mapping[str, object]:
    from p2pfl.fleet import member_commands

    verb, _, word = question.partition(" ")
    decide = member_commands.deny if verb == "deny" else member_commands.allow
    return await decide(node, word, is_study=is_study, by=by)


async def _costs(node: Node, question: str, *, is_study: bool, by: str) -> Mapping[str, object]:
    from p2pfl.fleet import member_commands, restore_command

    verb, _, word = question.partition(" ")
    if verb in ("deny", "retire"):
        return {"costs": member_commands.foresee(node, verb, word, is_study=is_study)}
    return {"costs": restore_command.foresee(node, is_study=is_study)}


async def _rate(node: Node, question: str, *, is_study: bool, by: str) -> Mapping[str, object]:
    from p2pfl.fleet.rate_command import set_rate

    try:
        rate = float(question)
    except ValueError:
        raise ConfigError("the rate is no number") from None
    return await set_rate(node, rate, is_study=is_study, by=by)


_ANSWERS = {
    state_files.RETIRE_REQUEST: _retire,
    state_files.DENY_REQUEST: _deny,
    state_files.RESTORE_REQUEST: _restore,
    state_files.COST_REQUEST: _costs,
    state_files.RATE_REQUEST: _rate,
}
KINDS = tuple(_ANSWERS)
