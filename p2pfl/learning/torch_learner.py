"""The documented path of `TorchLearner`, which lives in `pytorch/learner.py`."""

from p2pfl.learning.pytorch.learner import TorchLearner

__all__ = ["TorchLearner"]
