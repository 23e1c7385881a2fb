"""Copies the Python listings of the manual, unchanged, into one file for `test_manuals.py`.

At a release, replace them: `python tests/compat/manual.py . > tests/compat/X.Y/manual.txt`.
"""

import re
import sys
from pathlib import Path

LISTING = re.compile(r"^```py(?:thon)?\n(.*?)^```", re.DOTALL | re.MULTILINE)
HEADING = re.compile(r"^==> (\S+) <==\n", re.MULTILINE)


def pinned(path):
    """Return the listings in such a file, by names such as `privacy-2`."""
    parts = HEADING.split(path.read_text("utf-8"))
    return dict(zip(parts[1::2], parts[2::2], strict=True))


if __name__ == "__main__":
    root = Path(sys.argv[1])
    for page in root / "README.md", *sorted(root.glob("docs/*.md")):
        for number, listing in enumerate(LISTING.findall(page.read_text("utf-8")), 1):
            sys.stdout.write(f"==> {page.stem}-{number} <==\n{listing}")
