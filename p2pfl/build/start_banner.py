"""What a node prints when it starts: a few short lines, or with `verbose` all that it knows.

The short form leaves out detail, but no warning. A privacy guarantee is never quoted without its
conditions, so a private node prints them in both.
"""

from __future__ import annotations

from p2pfl.build.options import state_path, word_for
from p2pfl.build.preparation import Prepared
from p2pfl.build.running import RunningNode
from p2pfl.lan.credentials.keys import group_digits
from p2pfl.lan.discovery import advertising
from p2pfl.storage.state_files import saved_listening
from p2pfl.support import shell


def banner(started: RunningNode, ready: Prepared, *, verbose: bool = False) -> str:
    """Format the node's name, its page, its task, and who can join and read its data."""
    config = ready.config
    is_open = ready.access.tag is None
    readers = "anybody on this network" if is_open else "every member of this swarm"
    page, status = _addresses(started, ready, verbose=verbose)
    chosen = f"   ({ready.chosen})" if ready.chosen else ""
    lines = {
        f"node {started.id[:8]}": _title(started, ready),
        "page:  ": page if config.page else "",
        "id:    ": group_digits(started.id) if verbose else "",
        "table: ": "",
        "model: ": ready.learner.summary,
        "trust: ": _trust(ready),
        "shares:": "",
        "data:  ": _exposure(ready, readers, verbose=verbose),
        "sums:  ": "",
        "state: ": f"{state_path(config)}{chosen}",
        "status:": status,
    }
    lines |= ready.role.banner_lines(readers, verbose=verbose)
    if config.study:
        lines["shares:"] = "what this site has approved; --check shows it again"
        if not config.privacy.is_on and ready.role.sums is None:
            lines["data:  "] = ""  # it recommends --epsilon, which only the study can set
    indented = {name: text.replace("\n", "\n        ") for name, text in lines.items()}
    return "\n".join(f"{name} {text}" for name, text in indented.items() if text)


def _title(started: RunningNode, ready: Prepared) -> str:
    status = started.status()
    title = f"'{ready.config.name}' of swarm '{ready.config.swarm}'"
    if ready.study:
        name, _, digest = ready.config.swarm.rpartition("-")
        title = f"'{ready.config.name}' of study '{name}', {digest[:8]}"
    if headline := ready.role.headline(status):
        title += f": {headline}"
    return title + (f", continuing at age {status['age']}" if status["age"] else "")


def _addresses(started: RunningNode, ready: Prepared, *, verbose: bool) -> tuple[str, str]:
    """How to reach the node's page and its status."""
    addresses = advertising.own_addresses(started.address, ready.config)
    shown = addresses if verbose else addresses[:1]
    if ready.access.tag is not None:  # the state directory has the key, or names the certificate
        word, at = shell.quote(word_for(ready.config)), ", ".join(shown or [started.address])
        return f"p2pfl page {word} --open", f"p2pfl status {word}   (at {at}; Ctrl-C stops)"
    listening = saved_listening(state_path(ready.config)) or started.address
    host, _, port = listening.rpartition(":")
    here = f"localhost:{port}" if host in ("[::]", "0.0.0.0") else listening  # noqa: S104
    pages = "  ".join(f"http://{at}/" for at in shown)
    return pages, f"http://{here}/v1/status   (Ctrl-C stops)"


def _trust(ready: Prepared) -> str:
    access = ready.access
    if access.tag is None:
        return "OPEN: anybody on this network can read and join it; --closed makes a key"
    if access.swarm_key is None:
        return f"only nodes that were admitted by the key of {access.tag}, over TLS"
    pair = "" if ready.study else "; `p2pfl pair` adds a device"
    return f"only holders of the key {access.tag}, over TLS{pair}"


def _exposure(ready: Prepared, readers: str, *, verbose: bool) -> str:
    """What others can learn of this node's data."""
    if ready.budget is not None:
        return "\n".join(ready.budget.describe())
    if ready.learner.has_plain_steps:
        return "the noise of Opacus does not cover all that is sent, so there is no guarantee"
    if ready.config.is_private:
        return (
            "Opacus adds the noise and does the accounting; no loss is sent\n"
            "leaves without noise: the number of rows and of steps; the first weights and the "
            "model's shape; the classes and preprocessing that join was given; the optimizer and "
            "its learning rate; this node's name and settings; timing, and so roughly the size of "
            "each batch"
            + ("" if ready.config.hides_test_results else "; test results")
            + "\nnot covered: whatever else the script does to the model, or decides by its records"
        )
    if ready.config.no_data:
        return "none here; this member could read data out of models trained without --epsilon"
    if ready.learner.is_loop:  # privacy takes more than an option there
        return "members can read training data out of its models; differential privacy is off"
    if not verbose:
        return "members can read training data out of its models; --epsilon 3 protects"
    return (
        "neighbours can read training data out of the models that they receive; "
        f"{readers} can become a neighbour; `p2pfl peek` shows it, --epsilon 3 protects"
    )
