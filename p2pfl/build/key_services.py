"""The jobs beside a node that keep its key current, and answer `p2pfl pair` and `lock-out`."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING

from p2pfl.access.strangers import Strangers
from p2pfl.build.options import state_path, word_for
from p2pfl.build.role import Job
from p2pfl.config import DeviceConfig
from p2pfl.errors import ConfigError, StateError
from p2pfl.lan.credentials.invitation import Invitation
from p2pfl.lan.transport.http import HttpTransport
from p2pfl.node import Node
from p2pfl.storage import state_files

if TYPE_CHECKING:
    from p2pfl.access.keeping import Keys
    from p2pfl.lan.discovery.mdns import Mdns


def key_services(
    node: Node,
    config: DeviceConfig,
    keys: Keys | None,
    transport: HttpTransport,
    mdns: Mdns | None,
    invitation: Callable[[], Invitation],
) -> dict[str, Job]:
    """Connect a node to its device's keys, which are None in an open or a strict swarm."""
    request = state_path(config) / state_files.KEYS_REQUEST
    answer = partial(_answer, node, keys)
    services: dict[str, Job] = {
        "key questions": partial(state_files.serve_questions, request, answer)
    }
    if keys is not None:
        keys.attach(node, transport, invitation, mdns.announce_key if mdns else lambda _: None)
        services["keys"] = keys.run
    if mdns is not None:
        holder = keys.holder if keys else None
        strangers = Strangers(node, mdns.announced, holder, transport.on_foreign, word_for(config))
        services["strangers"] = strangers.run
    return services


async def _answer(node: Node, keys: Keys | None, text: str) -> Mapping[str, object]:
    from p2pfl.access import commands

    question = json.loads(text)
    is_pairing = question["verb"] == "pair"
    if keys is None and node.transport.authenticates:
        fix = "`p2pfl cert issue` admits" if is_pairing else "`p2pfl cert revoke` excludes"
        raise ConfigError(f"this swarm is strict, so no member has its key; {fix} a device")
    if keys is None:
        raise ConfigError(
            "this swarm is open, so anybody can join it; to close it, start this node with "
            "--closed in place of --open, and pair the other devices with it"
        )
    if is_pairing and keys.invitation().study:
        raise ConfigError(
            "a site must read and approve the study, so give it the invitation's file"
        )
    if is_pairing:
        return await commands.pair(keys.codes, keys.invitation())
    if keys.refusal:
        raise ConfigError(keys.refusal)
    locking_out = commands.LockingOut(node, keys.holder, keys.spreading, question.get("keep", ()))
    if question["verb"] == "foresee":
        return await locking_out.foresee(question["members"])
    keys.check_saved()
    answer = await locking_out.carry_out(question["members"], question["shown"])
    try:
        keys.check_saved()
    except StateError as error:
        raise StateError(
            f"the key has changed, but {error}; mend the disk before this node stops, or repeat "
            "the command at another member"
        ) from None
    return answer
