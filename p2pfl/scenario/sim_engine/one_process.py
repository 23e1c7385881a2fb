"""Names the simulator in the errors that come from running all programs in one process.

Many libraries allow a call only once in a process, or only in its main thread. They cannot all get
a stand-in, so they are known by the words of their error. A wrong guess costs one sentence.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager

from p2pfl.errors import P2pflError

_WORDS = re.compile(
    r"already|twice|only .*once|more than once|multiple times|duplicate|after .*(initializ|started)"
    r"|main thread|no current event loop",
    re.IGNORECASE,
)
_ADVICE = (
    "Simulated programs are threads of one process. If this call works only once in a process, or "
    "only in its main thread, skip it in a rehearsal, or use --engine processes."
)


@contextmanager
def explaining() -> Iterator[None]:
    """Add advice to such an error of a program, or of the import of its file."""
    try:
        yield
    except P2pflError as error:
        cause = error.__cause__
        # files and ports are shared on either engine
        if isinstance(cause, P2pflError | OSError | None) or not _WORDS.search(str(cause)):
            raise
        error.args = (f"{error}\n{_ADVICE}",)
        raise
