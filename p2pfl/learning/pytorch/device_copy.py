"""Sets tensors aside on their device, and compares them with the host's values by checksums."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import numpy as np
from torch import Tensor

from p2pfl.core.parameters import Vector
from p2pfl.learning.data.loader import as_tensor
from p2pfl.learning.pytorch.arrays import bytes_of, overwrite
from p2pfl.learning.pytorch.bus import download
from p2pfl.learning.pytorch.checksums import PIECE_BYTES, checksums, checksums_on_device
from p2pfl.support.pages import page_out


class DeviceCopy:
    """Of a module's shared parameters, with its running statistics."""

    def __init__(self, parameters: Sequence[Tensor], statistics: Vector) -> None:
        self.statistics = statistics
        self._copies = [one.detach().clone() for one in parameters]

    def write_to(self, parameters: Sequence[Tensor]) -> None:
        """Put it back."""
        for one, copy in zip(parameters, self._copies, strict=True):
            overwrite(one.detach(), copy)

    def differs_from(self, parameters: Sequence[Tensor]) -> bool:
        """Whether they have other values now."""
        pairs = zip(parameters, self._copies, strict=True)
        return any(download([(one != copy.to(one)).any() for one, copy in pairs]))


def fingerprint(parameters: Sequence[Tensor]) -> bytes:
    """Return what changes with their values, but not with a move or a cast to a wider type."""
    sums = download([checksums_on_device(bytes_of(one.detach().float())) for one in parameters])
    return np.concatenate(sums).tobytes()


def differences(
    parameters: Sequence[Tensor], meant: Vector
) -> Iterator[tuple[Tensor, Tensor, list[slice]]]:
    """Yield each that is not as in (d,) float32, its flat values there, and where they differ."""
    found = download([checksums_on_device(bytes_of(one)) for one in parameters])
    start = 0
    for one, sums in zip(parameters, found, strict=True):
        values = as_tensor(meant[start : start + one.numel()]).to(one.dtype)
        size = PIECE_BYTES // one.element_size()
        if wrong := np.flatnonzero(sums != checksums(bytes_of(values))).tolist():
            yield one.detach(), values, [slice(at * size, (at + 1) * size) for at in wrong]
        start += one.numel()
        page_out(meant)


def correct(parameters: Sequence[Tensor], meant: Vector) -> None:
    """Set them to the beginning of (d,) float32; only the pieces that differ cross the bus."""
    for parameter, values, pieces in differences(parameters, meant):
        flat = parameter.reshape(-1).clone()
        for at in pieces:
            flat[at].copy_(values[at])
        overwrite(parameter, flat.view(parameter.shape))
