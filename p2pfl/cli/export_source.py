"""The first argument of `p2pfl export`, which may name a member on another device."""

from __future__ import annotations

from functools import wraps
from pathlib import Path
from typing import Any

from p2pfl.cli.new_files import check_new
from p2pfl.cli.options import F
from p2pfl.cli.targets import Local, Target, target_argument
from p2pfl.errors import ConfigError


def export_source(command: F) -> F:
    """Give the command a state directory: the node's own, or a copy of what a member shows."""

    @wraps(command)
    def run(target: Target, out: Path, **options: Any) -> None:
        if isinstance(target, Local):
            command(target.state_dir, out, **options)
            return
        from p2pfl.cli.remote import Remote

        assert isinstance(target, Remote)
        if options["mine"] or options["pretrained"]:
            raise ConfigError(
                "--mine and --pretrained need a member's data or task, which stay on its device; "
                "type the command there"
            )
        check_new(out, overwrite=options["overwrite"])  # before a long download
        is_quiet = options["quiet"] or options["as_json"]
        with target.fetched(options["model"], out, quiet=is_quiet) as copy:
            command(copy, out, **options)

    return target_argument(run)  # type: ignore[return-value]
