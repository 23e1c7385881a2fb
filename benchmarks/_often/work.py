"""What often.py trains: the last stage of a pretrained ResNet-18, with a new head.

The earlier stages are frozen, so their outputs are computed once and kept in a file. The images are
Fashion-MNIST at 56 x 56; in smaller ones, most of the last stage's weights would see only padding.
"""

from __future__ import annotations

from collections import OrderedDict
from functools import cache, partial

import torch
from _recipes.work import Data, Recipe
from _shared.commit import ROOT
from _skew.work import fashion
from huggingface_hub import hf_hub_download
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.optim.lr_scheduler import ConstantLR

_TRAIN_ROWS, _TEST_ROWS = 9000, 2000
_FEATURES = ROOT / f"runs/often-features-{_TRAIN_ROWS}-{_TEST_ROWS}.pt"
_MEAN, _DEVIATION = torch.tensor([[0.485, 0.456, 0.406], [0.229, 0.224, 0.225]])[..., None, None]


class Block(nn.Module):
    """A basic block, with the names of timm and torchvision."""

    def __init__(self, inputs: int, outputs: int) -> None:
        super().__init__()
        stride = outputs // inputs
        self.conv1 = nn.Conv2d(inputs, outputs, 3, stride, 1, bias=False)
        self.conv2 = nn.Conv2d(outputs, outputs, 3, 1, 1, bias=False)
        self.bn1, self.bn2 = nn.BatchNorm2d(outputs), nn.BatchNorm2d(outputs)
        shortcut = nn.Conv2d(inputs, outputs, 1, stride, bias=False), nn.BatchNorm2d(outputs)
        self.downsample = nn.Sequential(*shortcut if stride > 1 else ())

    def forward(self, x: Tensor) -> Tensor:
        hidden = self.bn1(self.conv1(x)).relu()
        return (self.bn2(self.conv2(hidden)) + self.downsample(x)).relu()


def _stage(inputs: int, outputs: int) -> nn.Module:
    return nn.Sequential(Block(inputs, outputs), Block(outputs, outputs))


@cache
def _weights() -> dict[str, Tensor]:
    return load_file(hf_hub_download("timm/resnet18.a1_in1k", "model.safetensors"))


def _pretrained(**layers: nn.Module) -> nn.Sequential:
    model = nn.Sequential(OrderedDict(layers))
    model.load_state_dict({name: _weights()[name] for name in model.state_dict()})
    return model


def last_stage() -> nn.Module:
    """8.4 million weights, three quarters of the network's."""
    model = _pretrained(layer4=_stage(256, 512), pool=nn.AdaptiveAvgPool2d(1), flat=nn.Flatten())
    model.add_module("fc", nn.Linear(512, 10))
    return model


@torch.no_grad()
def _features(split: str, rows: int) -> tuple[Tensor, Tensor]:
    frozen = _pretrained(
        conv1=nn.Conv2d(3, 64, 7, 2, 3, bias=False),
        bn1=nn.BatchNorm2d(64),
        relu=nn.ReLU(),
        pool=nn.MaxPool2d(3, 2, 1),
        layer1=_stage(64, 64),
        layer2=_stage(64, 128),
        layer3=_stage(128, 256),
    ).eval()
    x, y = (column[:rows].clone() for column in fashion(split, is_small=False))
    parts = (nn.functional.interpolate(part, 56, mode="bilinear") for part in x.split(50))
    return torch.cat([frozen((part - _MEAN) / _DEVIATION) for part in parts]), y


@cache
def data() -> Data:
    if not _FEATURES.exists():
        _FEATURES.parent.mkdir(exist_ok=True)
        both = _features("train", _TRAIN_ROWS), _features("t10k", _TEST_ROWS)
        torch.save(both, unfinished := _FEATURES.with_suffix(".tmp"))
        unfinished.replace(_FEATURES)
    train, test = torch.load(_FEATURES)
    return Data(train, test, train[1])


RECIPE = Recipe(
    data, last_stage, partial(torch.optim.AdamW, fused=True), lambda one, _: ConstantLR(one, 1)
)
