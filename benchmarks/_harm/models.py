"""The models of the drawn scripts."""

from __future__ import annotations

from _harm.draws import Draw
from _recipes.work import Residual
from torch import Tensor, nn

COLUMNS = 8
_WIDTH = 32
_SIDE, _TOKENS = 14, 7


def _norm(kind: str, width: int, *, has_pixels: bool = False) -> nn.Module:
    """Without pixels, InstanceNorm becomes LayerNorm; with them, so does RMSNorm."""
    match kind:
        case "no":
            return nn.Identity()
        case "batch" | "slow-batch":
            layer = nn.BatchNorm2d if has_pixels else nn.BatchNorm1d
            return layer(width, momentum=0.1 if kind == "batch" else 0.01)
        case "group":
            return nn.GroupNorm(4, width)
        case "instance" if has_pixels:
            return nn.InstanceNorm2d(width, affine=True)
        case "rms" if not has_pixels:
            return nn.RMSNorm(width)
        case _:
            return nn.GroupNorm(1, width) if has_pixels else nn.LayerNorm(width)


class _Recurrent(nn.Module):
    """Reads an image as a sequence of stripes."""

    def __init__(self) -> None:
        super().__init__()
        self.cell = nn.LSTM(_SIDE**2 // _TOKENS, _WIDTH, batch_first=True)

    def forward(self, x: Tensor) -> Tensor:
        return self.cell(x.view(len(x), _TOKENS, -1))[0].mean(1)


class _Attention(nn.Module):
    """One layer of a transformer over the same stripes."""

    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Linear(_SIDE**2 // _TOKENS, _WIDTH)
        self.positions = nn.Embedding(_TOKENS, _WIDTH)
        self.layer = nn.TransformerEncoderLayer(_WIDTH, 2, _WIDTH, 0, batch_first=True)

    def forward(self, x: Tensor) -> Tensor:
        tokens = self.embedding(x.view(len(x), _TOKENS, -1)) + self.positions.weight
        return self.layer(tokens).mean(1)


def model_of(draw: Draw) -> nn.Module:
    def dense(inputs: int = _WIDTH) -> list[nn.Module]:
        return [nn.Linear(inputs, _WIDTH), _norm(draw.norm, _WIDTH), nn.ReLU()]

    def convolution(inputs: int, outputs: int, stride: int = 1) -> list[nn.Module]:
        norm = _norm(draw.norm, outputs, has_pixels=True)
        return [nn.Conv2d(inputs, outputs, 3, stride, 1), norm, nn.ReLU()]

    match draw.model, draw.data:
        case "recurrent", _:
            layers = [_Recurrent(), *dense()]
        case "attention", _:
            layers = [_Attention(), *dense()]
        case "convolutional" | "residual", "images":
            layers = [*convolution(1, 8, 2), *convolution(8, 16, 2)]
            if draw.model == "residual":
                layers.append(Residual(*convolution(16, 16), *convolution(16, 16)[:-1]))
            layers += [*convolution(16, _WIDTH), nn.AdaptiveAvgPool2d(1), nn.Flatten()]
        case _:
            inputs = COLUMNS + 2 * draw.has_site_columns if draw.data == "table" else _SIDE**2
            first = _norm(draw.norm, inputs) if draw.has_site_columns else nn.Flatten()
            layers = [first, *dense(inputs)]
            for _ in range(0 if draw.model == "shallow" else 2):
                block = [*dense(), *dense()]
                layers += [Residual(*block[:-1])] if draw.model == "residual" else block
    return nn.Sequential(*layers, nn.Linear(_WIDTH, 1 if draw.is_regression else 10))
