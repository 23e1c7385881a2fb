"""A digest follows the samples in memory, however they are wrapped, and runs no code of a task."""

import numpy as np
import pytest

from p2pfl.learning.data.data import Schema, as_data, digest_of

torch = pytest.importorskip("torch")
data = torch.utils.data

X, Y = np.arange(30, dtype=np.float32).reshape(10, 3), np.arange(10) % 2
TENSORS = data.TensorDataset(torch.tensor(X), torch.tensor(Y))


def digest(given):
    return digest_of(as_data(given, lambda: given, Schema(), "train_data()"))


def test_equal_samples_have_one_digest():
    whole = digest((X, Y))
    assert digest(data.DataLoader(TENSORS, 4, shuffle=True)) == digest({"x": X, "y": Y}) == whole
    part = data.Subset(data.Subset(TENSORS, range(5, 10)), [1, 0])
    assert digest(part) == digest((X[5:7], Y[5:7])) != whole


@pytest.mark.parametrize("dtype", [np.uint8, np.float16, np.float64])
def test_one_changed_value_changes_it(dtype):
    x = X.astype(dtype)
    before = digest_of((x, Y))
    x[9, 2] += 1
    assert digest_of((x, Y)) != before


def test_samples_that_code_makes_have_none():
    assert digest(data.ConcatDataset([TENSORS])) == digest(iter([(X, Y)])) == ""
