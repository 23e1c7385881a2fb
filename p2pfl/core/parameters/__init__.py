"""A model's weights as one flat float32 vector, its layout, and parts of it."""

from p2pfl.core.parameters.parameters import (
    CHUNK,
    LARGE_VALUES,
    OPAQUE,
    SQRT,
    Entry,
    Layout,
    Vector,
    chunks,
    is_finite,
    read_only,
    squared,
)

__all__ = [
    "CHUNK",
    "LARGE_VALUES",
    "OPAQUE",
    "SQRT",
    "Entry",
    "Layout",
    "Vector",
    "chunks",
    "is_finite",
    "read_only",
    "squared",
]
