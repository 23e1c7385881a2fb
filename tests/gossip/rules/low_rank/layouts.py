"""Models of many shapes for the tests of the low-rank exchange."""

from __future__ import annotations

from p2pfl.core.parameters import CHUNK, SQRT, Entry, Layout
from p2pfl.gossip.rules.low_rank.shapes import Shapes, shapes_of


def layout_of(*shapes: tuple[int, ...], statistics: int = 0) -> Layout:
    """Arrays of these shapes, and then so many running means and as many deviations."""
    entries = [Entry(f"w{at}", shape) for at, shape in enumerate(shapes)]
    if statistics:
        entries += [Entry(name, (statistics,)) for name in ("running_mean", f"running_var{SQRT}")]
    return Layout(tuple(entries))


def divided(layout: Layout, rank: int = 12) -> Shapes:
    """The shapes of a model that has some."""
    shapes = shapes_of(layout, rank)
    assert shapes is not None
    return shapes


SMALL = layout_of((7,), (60, 90), (60,), (80, 50), (3, 80), statistics=5)
"""Has a wide matrix, a tall one, one that is too thin, vectors and statistics."""
CHUNKED = layout_of((5,), (500, 400), (300, 450), statistics=3)
LAYOUTS = {
    "small": SMALL,
    "chunked": CHUNKED,
    "odd sides": layout_of((61, 67)),
    "convolution": layout_of((16, 3, 3, 3), (64, 16, 3, 3), (), (0, 9), statistics=80),
    "embedding": layout_of((5000, 40)),
    "rows beyond a chunk": layout_of((3,), (18, CHUNK + 5), (3,)),
    "many": layout_of(*[(40, 50)] * 520),
}
