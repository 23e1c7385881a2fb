"""`p2pfl completion`: Tab completion for bash, zsh and fish.

This runs at every Tab, so imports are deferred and errors give no suggestions. Where a file is
valid too and no name matches, the shell's own file completion takes over.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from pathlib import Path

import click
from click.shell_completion import CompletionItem, get_completion_class

_INSTALL = {
    "bash": 'put this in ~/.bashrc:  eval "$(p2pfl completion bash)"\n'
    "# or, to be faster:       p2pfl completion bash > "
    "~/.local/share/bash-completion/completions/p2pfl",
    "zsh": 'put this in ~/.zshrc, after compinit:  eval "$(p2pfl completion zsh)"',
    "fish": "p2pfl completion fish > ~/.config/fish/completions/p2pfl.fish",
}
_VARIABLE = "_P2PFL_COMPLETE"
_PROGRAM = "p2pfl"


@click.command(
    epilog="""\b
Examples:
  eval "$(p2pfl completion bash)"     in ~/.bashrc
  eval "$(p2pfl completion zsh)"      in ~/.zshrc
  p2pfl completion fish > ~/.config/fish/completions/p2pfl.fish
"""
)
@click.argument("shell", type=click.Choice(list(_INSTALL)))
@click.pass_context
def completion(ctx: click.Context, shell: str) -> None:
    """Print the script that completes commands, options, tasks, scenarios, swarms and files."""
    from p2pfl.cli.output import echo

    kind = get_completion_class(shell)
    assert kind is not None, "click knows these shells"
    # not source(): it starts a bash to check its version
    found = kind(ctx.find_root().command, {}, _PROGRAM, _VARIABLE)
    script = found.source_template % found.source_vars()
    echo(f"# to install: {_INSTALL[shell]}\n{script.rstrip()}")


# --- completion callbacks -----------------------------------------------------------------------


def tasks(ctx: click.Context, param: click.Parameter, incomplete: str) -> list[CompletionItem]:
    """Complete a built-in task or a file."""
    from p2pfl.learning.task import BUILT_IN

    return _or_file(BUILT_IN, incomplete)


def scenarios(ctx: click.Context, param: click.Parameter, incomplete: str) -> list[CompletionItem]:
    """Complete a named scenario or a file."""
    from p2pfl.support.toml import files_by_name

    return _or_file(files_by_name("scenarios", ".toml"), incomplete)


def swarms(ctx: click.Context, param: click.Parameter, incomplete: str) -> list[CompletionItem]:
    """Complete a swarm for which this user has a state directory."""
    return _items(_folders(_state_root()), incomplete)


def state_dirs(ctx: click.Context, param: click.Parameter, incomplete: str) -> list[CompletionItem]:
    """Complete this user's state directories, or any directory once something is typed."""
    if incomplete:
        return [CompletionItem(incomplete, type="dir")]
    root = _state_root()
    found = [
        str(root / swarm / name) for swarm in _folders(root) for name in _folders(root / swarm)
    ]
    return _items(found, incomplete) or [CompletionItem(incomplete, type="dir")]


def _state_root() -> Path:
    import platformdirs

    try:
        return Path(platformdirs.user_state_dir("p2pfl"))
    except RuntimeError:  # this user has no home directory
        return Path(os.devnull)


def _folders(folder: Path) -> list[str]:
    try:
        return sorted(path.name for path in folder.iterdir() if path.is_dir())
    except OSError:
        return []


def _items(values: Iterable[str], incomplete: str) -> list[CompletionItem]:
    return [CompletionItem(one) for one in sorted(set(values)) if one.startswith(incomplete)]


def _or_file(values: Iterable[str], incomplete: str) -> list[CompletionItem]:
    return _items(values, incomplete) or [CompletionItem(incomplete, type="file")]
