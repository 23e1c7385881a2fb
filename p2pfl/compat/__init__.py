"""Earlier releases' names and files, translated at the borders of the program.

    notice.py       the one deprecation notice of a process
    keys.py         configuration and scenario keys
    commands.py     commands and options
    outputs.py      JSON fields and metrics
    authority.py    the one JSON field that has no new name
    names.py        the tables of Python modules, names, members and keywords
    imports.py      the import hook that reads them
    forwarding.py   how a module gets its old names
    adapters.py     old calls that need more than a new name
    journals.py     the journal of 0.1
    checkpoints.py  torch checkpoints of 0.1
    sweeps.py       the finished runs of earlier sweeps

An old name stands only for something of equal meaning; CHANGELOG.md lists the rest.
"""


def deprecated(old: str, advice: str) -> None:
    """Call `notice.deprecated`, which a program without old names never loads."""
    from p2pfl.compat import notice

    notice.deprecated(old, advice)
