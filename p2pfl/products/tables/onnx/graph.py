"""Collects the operators and constants of an ONNX graph, so that a formula reads as one."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import count, filterfalse
from typing import Any, NewType

import numpy as np
from onnx import NodeProto, TensorProto, helper, numpy_helper

Value = NewType("Value", str)
"""The name of a tensor in the graph."""

ML_DOMAIN = "ai.onnx.ml"


class Graph:
    """A graph that is being built.

    Args:
        reserved: the names of its inputs and outputs, which no other tensor may take.
    """

    def __init__(self, reserved: Sequence[str]) -> None:
        self.nodes: list[NodeProto] = []
        self.constants: list[TensorProto] = []
        names = (Value(f"p2pfl/{number}") for number in count(1))
        self._unused_names = filterfalse(set(reserved).__contains__, names)

    def __call__(
        self, operator: str, *inputs: Any, output: str | None = None, **attributes: Any
    ) -> Value:
        """Add an operator and return its result.

        Args:
            inputs: a string names a tensor, and anything else becomes a constant. Python's floats
                become doubles, and its integers int64.
            output: the name of the result, if it is an output of the graph.
            attributes: of the operator; `name` is what a runtime's error calls it.
        """
        names = [one if isinstance(one, str) else self.constant(one) for one in inputs]
        outputs = [output or next(self._unused_names)]
        if operator == "StringSplit":
            outputs.append(
                next(self._unused_names)
            )  # the numbers of pieces, which nothing here needs
        domain = ML_DOMAIN if operator == "LabelEncoder" else None
        self.nodes.append(helper.make_node(operator, names, outputs, domain=domain, **attributes))
        return Value(outputs[0])

    def constant(self, value: Any) -> Value:
        """Add a constant."""
        array = np.asarray(value)
        if array.dtype.kind == "i":
            array = array.astype(np.int64)
        name = next(self._unused_names)
        self.constants.append(numpy_helper.from_array(array, name))
        return name

    def text(self, value: str | Sequence[str]) -> Value:
        """Add a constant that is a text, or a list of texts."""
        return self.constant(np.array(value, object))
