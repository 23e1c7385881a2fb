"""What a node prints when it starts."""

from __future__ import annotations

from p2pfl.build.options import state_path
from p2pfl.build.preparation import Prepared
from p2pfl.build.running import RunningNode
from p2pfl.core.wire.introduction import NO_MODEL
from p2pfl.lan.credentials.keys import group_digits
from p2pfl.lan.discovery import advertising


def banner(started: RunningNode, ready: Prepared) -> str:
    """Format the node's identity, who can join and read its data, and its URLs."""
    config = ready.config
    access = ready.access
    status = started.status()
    host, _, port = started.address.rpartition(":")
    here = f"localhost:{port}" if host in ("[::]", "0.0.0.0") else started.address  # noqa: S104
    if access.tag is None:
        trust = (
            "OPEN: anybody on this network can read this swarm's models and join it, under any id; "
            "`p2pfl key new` makes a key"
        )
        readers = "anybody on this network"
        addresses = advertising.own_addresses(started.address, config)
        page = "  ".join(f"http://{at}/" for at in addresses)
        status_hint = f"http://{here}/v1/status"
    else:
        is_strict = access.swarm_key is None
        who = "nodes that were admitted by the key of" if is_strict else "holders of the key"
        trust = f"only {who} {access.tag}, over TLS"
        readers = "every member of this swarm"
        key = "--cert ... --state-dir ..." if is_strict else "--key-file ..."
        page, status_hint = (
            f"p2pfl {command} https://{here} {key}" for command in ("page", "status")
        )
    exposed = (
        "neighbours can read training data out of the models that they receive; "
        f"{readers} can become a neighbour; `p2pfl peek` shows it, --epsilon 3 protects"
    )
    if config.no_data:
        exposed = (
            "none here; this member receives the models of all others, and could read training "
            "data out of those that are trained without --epsilon"
        )
    size = "no model yet" if status["layout"] == NO_MODEL else f"{status['parameters']:,} weights"
    chosen = f"   ({ready.chosen})" if ready.chosen else ""
    resumed = f", continuing at age {status['age']}" if status["age"] else ""
    lines = {
        f"node {started.id[:8]}": f"'{config.name}' of swarm '{config.swarm}': {size}{resumed}",
        "id:    ": group_digits(started.id),
        **(ready.table.banner_lines(readers) if ready.table else {}),
        "model: ": ready.learner.summary,
        "trust: ": trust,
        "data:  ": "\n        ".join(ready.budget.describe()) if ready.budget else exposed,
        "state: ": f"{state_path(config)}{chosen}",
        "page:  ": page if config.page else "",
        "status:": f"{status_hint}   (Ctrl-C stops)",
    }
    return "\n".join(f"{name} {text}" for name, text in lines.items() if text)
