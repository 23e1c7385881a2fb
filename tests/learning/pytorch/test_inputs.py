"""A prediction takes its inputs in the forms of a training batch."""

import numpy as np
import pytest
import torch
from torch import nn

from p2pfl.learning.pytorch.inputs import call_on

TOKENS, FEATURES = np.array([[1, 2], [3, 0]]), np.array([[1.0, 2.0], [0.0, 5.0]])


class Two(nn.Module):
    def __init__(self):
        super().__init__()
        self.embed, self.linear = nn.Embedding(4, 3), nn.Linear(2, 3)

    def forward(self, tokens, features):
        return self.embed(tokens).sum(1) + self.linear(features)


class OfPair(Two):
    def forward(self, pair):
        return super().forward(*pair)


class OfDict(Two):
    def forward(self, batch):
        return super().forward(batch["tokens"], batch["features"])


NAMED = {"features": FEATURES, "tokens": TOKENS}


@pytest.mark.parametrize(
    ("kind", "inputs", "named"),
    [
        (Two, (TOKENS, FEATURES), {}),
        (Two, ((TOKENS, FEATURES),), {}),
        (Two, (torch.tensor(TOKENS),), {"features": torch.tensor(FEATURES)}),
        (Two, (), NAMED),
        (Two, (NAMED | {"labels": TOKENS},), {}),
        (Two, ({"tokens": TOKENS.tolist(), "features": FEATURES.astype(int).tolist()},), {}),
        (OfPair, ((TOKENS, FEATURES),), {}),
        (OfDict, (NAMED,), {}),
    ],
)
def test_each_form_gives_the_same_outputs(kind, inputs, named):
    module = kind()
    expected = Two.forward(module, torch.tensor(TOKENS), torch.tensor(FEATURES).float())
    assert torch.equal(call_on(module, inputs, named), expected)


def test_a_tuple_of_rows_is_one_batch_for_a_model_with_one_input():
    module = nn.Linear(2, 3)
    assert torch.equal(call_on(module, (tuple(FEATURES),), {}), call_on(module, (FEATURES,), {}))


def test_the_error_is_that_of_the_likeliest_reading():
    with pytest.raises(IndexError, match="out of range"):
        call_on(Two(), ([[9]], [[1, 2]]), {})
