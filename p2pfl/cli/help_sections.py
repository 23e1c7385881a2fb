"""The sections of `p2pfl --help` and `p2pfl node --help`, with what a beginner needs first."""

from __future__ import annotations

from collections.abc import Mapping

import click

type Sections = Mapping[str, str]
"""Title -> the names in that section, separated by spaces."""

MAIN_COMMANDS: Sections = {
    "Train on your devices": "node pair init status doctor export",
    "Experiment": "demo run sweep",
    "Work with other sites": "study join report predict",
}
"""What `p2pfl --help` shows."""

COMMANDS: Sections = {
    "Train on your devices": "node init finish retire deny allow rate models export restore",
    "Watch and troubleshoot": "status stats page watch peers doctor",
    "Experiment": "demo run sweep replay record topology",
    "Tables, images and text": "samples spec backbones predict score serve",
    "Work with other sites": "study invite join report",
    "Access and privacy": "pair lock-out key id cert evidence peek",
    "Secure sums": "roll-call questions regress train",
}
"""What `p2pfl --help-all` shows."""

NODE_OPTIONS: Sections = {
    "To begin with": "--swarm --join --name --members --minutes",
    "Tables": "--label --negative --ignore --missing --kind --spec --holdout --share-stats "
    "--subgroup --group --not-missing --decimal --dates --encoding --sheet",
    "Images and text": "--layout --image-model --text-model --backbones --image-folder "
    "--embedding-cache",
    "Access and privacy": "--open --key-file --key --epsilon --cert --swarm-cert --deny "
    "--deny-list --fault-model --roster --approve-all --change-protection",
    "Network": "--peer --no-data --port --bind --advertise --interface --mdns --topology --codec",
    "Limits on this device": "--rate --data-plan --quiet-hours --only-on-ac "
    "--only-when-load-below --nice --threads",
    "Training": "--learning-rate --batch-size --device --precision --cycles --target-accuracy",
    "The end of a run": "--wait-minutes --next-run --run-number --seal",
    "State and output": "--state-dir --page --tensorboard --quiet --verbose",
    "Experiments": "--shard --partition --data-seed --seed --step-s",
    "Configuration": "--config --set --allow-code",
}

JOIN_OPTIONS: Sections = {
    "To begin with": "--name --check --approve --out --json",
    "Reading the data": "--missing --not-missing --decimal --dates --encoding --sheet --group "
    "--layout --image-folder --image-model --text-model --backbones --embedding-cache",
    "Sending less than the study allows": "--share-stats --epsilon",
    "Secure sums": "--stay --roster --approve-all",
    "Network": "--peer --port --bind --advertise --interface --mdns --deny --deny-list",
    "Limits on this device": NODE_OPTIONS["Limits on this device"],
    "State and output": "--state-dir --change-protection --wait-minutes --next-run --run-number "
    "--page "
    "--quiet --verbose --config --set --help",
}
"""`p2pfl join` takes the node's other options too, but refuses those that the study contradicts."""


def write_sections(
    formatter: click.HelpFormatter, sections: Sections, rows: Mapping[str, tuple[str, str]]
) -> None:
    """Write rows (term, help) by their names; those of no section come last, under "Other"."""
    left = dict(rows)
    grouped = {
        title: [left.pop(name) for name in names.split() if name in left]
        for title, names in sections.items()
    }
    for title, group in (grouped | {"Other": list(left.values())}).items():
        if group:
            with formatter.section(title):
                formatter.write_dl(group)


class NodeCommand(click.Command):
    """A command whose options are shown in the sections of `NODE_OPTIONS`."""

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write one section per purpose."""
        write_sections(formatter, NODE_OPTIONS, _option_rows(self, ctx))


class JoinCommand(click.Command):
    """A command that shows only the options in `JOIN_OPTIONS`."""

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write one section per purpose."""
        shown = " ".join(JOIN_OPTIONS.values()).split()
        rows = {name: row for name, row in _option_rows(self, ctx).items() if name in shown}
        write_sections(formatter, JOIN_OPTIONS, rows)


def _option_rows(command: click.Command, ctx: click.Context) -> dict[str, tuple[str, str]]:
    return {
        max(option.opts, key=len): record
        for option in command.get_params(ctx)
        if isinstance(option, click.Option) and (record := option.get_help_record(ctx))
    }
