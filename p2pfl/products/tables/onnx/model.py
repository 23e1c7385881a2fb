"""A table's model as an ONNX graph: the encoding of its columns, its network and its outputs."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence

import numpy as np
import onnx
from onnx import TensorProto, ValueInfoProto, helper

from p2pfl import __version__
from p2pfl.errors import ConfigError
from p2pfl.products.tables.cells.missing import Missing
from p2pfl.products.tables.columns.table import level_key, name_key
from p2pfl.products.tables.kinds.category import CategorySpec
from p2pfl.products.tables.kinds.date import DateSpec
from p2pfl.products.tables.kinds.number import NumberSpec
from p2pfl.products.tables.model.encoding import bucket_blocks
from p2pfl.products.tables.model.network import BUCKET_HEIGHT, BUCKETS, LINEAR, Network
from p2pfl.products.tables.model.predictor import Predictor
from p2pfl.products.tables.onnx import columns
from p2pfl.products.tables.onnx.graph import ML_DOMAIN, Graph, Value
from p2pfl.products.tables.reading.header import Header
from p2pfl.products.tables.spec.spec import NumberLabel, Spec
from p2pfl.support.readers.numbers import parse_number

PREDICTION, PROBABILITIES, UNKNOWN = OUTPUTS = "prediction", "probabilities", "unknown_levels"
FORMAT = "p2pfl-onnx-1"
_OPSETS = {"": 20, ML_DOMAIN: 2}
"""Opset 20 has brought the operators for texts, which dates need."""
_IR_VERSION = 9
_ROWS = "rows"
_CONVERTED = {"fraction": "a fraction: 0.553 for 55.3%", "hours": "hours: 1.5 for 1:30:00"}
AS_IN_TABLE = "as in the table, with percentages as fractions and durations in hours"
"""Holds for every number; a workbook, a private site and an older model tell no more than this."""
_TEXTS = {"category": "a text as in the table", "date": "ISO 8601; a zone is converted to UTC"}


class Conversion:
    """What the ONNX file of a model lists, and the file itself.

    Args:
        further: by `name_key`, values of categories to list besides those of the spec.

    Attributes:
        spellings: for each category by its name, the texts that are listed, each with its level or
            with None if it is missing.
        codes: for each column of numbers by its name, those that mean "no value".
        converted: the unit of each input, and of a predicted quantity, that is known to differ
            from what the table's cells show.
        units: the same for all of them.

    Raises:
        ConfigError: ONNX cannot express the model.
    """

    def __init__(self, predictor: Predictor, further: Mapping[str, Sequence[str]]) -> None:
        self.predictor = predictor
        spec, options = predictor.spec, predictor.options
        _require_expressible(spec, further)
        header = Header(list(spec.kinds), is_strict=False)
        missing = header.missing(options.missing, options.not_missing)
        self.spellings: dict[str, dict[str, str | None]] = {}
        self.codes: dict[str, list[float]] = {}
        for key, column in spec.features.items():
            if isinstance(column, CategorySpec):
                self.spellings[column.name] = _spellings(column, missing[key], further.get(key, ()))
            elif not isinstance(column, DateSpec):
                self.codes[column.name] = missing[key].numbers
        sources = {name: name for name in self.codes}
        if not spec.classes:
            sources[PREDICTION] = spec.label.name
        self.converted = {
            name: text
            for name, source in sources.items()
            for unit, text in _CONVERTED.items()
            if options.trained.units.get(name_key(source)) == unit
        }
        texts = {name: _TEXTS[kind] for name, kind in spec.kinds.items() if kind in _TEXTS}
        self.units = texts | dict.fromkeys(sources, AS_IN_TABLE) | self.converted

    def file(self, about: Mapping[str, str]) -> bytes:
        """The content of the file, with `about` among its metadata."""
        spec = self.predictor.spec
        graph = Graph([*spec.kinds, *OUTPUTS])
        encoded = {}
        for key, column in spec.features.items():
            if isinstance(column, CategorySpec):
                encoded[key] = columns.category(graph, column, self.spellings[column.name])
            elif isinstance(column, DateSpec):
                encoded[key] = columns.date(graph, column)
            else:
                assert isinstance(column, NumberSpec)
                encoded[key] = columns.number(graph, column, self.codes[column.name])
        outputs = _predictions(graph, spec, _network(graph, self.predictor, encoded))
        if flags := [one.is_unknown for one in encoded.values() if one.is_unknown]:
            outputs.append(_count(graph, flags))
        inputs = [
            _tensor(name, TensorProto.DOUBLE if name in self.codes else TensorProto.STRING)
            for name in spec.kinds
        ]
        for tensor in (*inputs, *outputs):
            tensor.doc_string = self.units.get(tensor.name, "")
        model = helper.make_model(
            helper.make_graph(graph.nodes, spec.label.name, inputs, outputs, graph.constants),
            opset_imports=[helper.make_opsetid(*opset) for opset in _OPSETS.items()],
            ir_version=_IR_VERSION,
            producer_name="p2pfl",
            producer_version=__version__,
        )
        # a class may have a comma in its name
        own = {
            "format": FORMAT,
            "classes": json.dumps(spec.classes),
            "kinds": json.dumps(spec.kinds),
            "units": json.dumps(self.units),
        }
        helper.set_model_props(model, {**about, **own})
        onnx.checker.check_model(model, full_check=True)
        return bytes(model.SerializeToString())


def _require_expressible(spec: Spec, further: Mapping[str, Sequence[str]]) -> None:
    for key, column in spec.features.items():
        if not isinstance(column, NumberSpec | CategorySpec):
            raise ConfigError(
                f"the column '{column.name}' holds {column.kind}s, and an ONNX file reads only "
                "numbers, categories and dates; `p2pfl serve` answers with this model"
            )
        if column.name in OUTPUTS:
            raise ConfigError(
                f"the column '{column.name}' has the name of an output of the ONNX file; rename it "
                "in the tables and train again, or use `p2pfl serve`"
            )
        if isinstance(column, CategorySpec) and column.buckets and key not in further:
            raise ConfigError(
                f"the model finds the many values of '{column.name}' by a hash, which ONNX cannot "
                "compute; add --levels FILE, a table with all values of that column, which will "
                "then stand in the ONNX file"
            )


def _spellings(
    spec: CategorySpec, missing: Missing, further: Iterable[str]
) -> dict[str, str | None]:
    """The spec's levels and "no value" in their usual spellings, and further values as they are."""
    texts = [form for level in spec.levels for form in _forms(level)]
    texts += [form for blank in sorted(missing.blanks) for form in _forms(blank)]
    # "none" and the like are levels in some columns and missing in others, so they are not guessed
    certain = missing.among(map(level_key, texts), are_numbers=False, is_private=True)
    texts = [text for text in texts if level_key(text) in certain or spec.has_level(text)]
    texts += further
    are_numbers = bool(spec.levels) and all(parse_number(one) is not None for one in spec.levels)
    absent = missing.without_levels(spec.has_level).among(
        map(level_key, texts), are_numbers=are_numbers, is_private=False
    )
    return {text: None if level_key(text) in absent else " ".join(text.split()) for text in texts}


def _forms(text: str) -> list[str]:
    """The spellings in which programs usually pass a value."""
    forms = [text, text.lower(), text.upper(), text.capitalize(), text.title()]
    if (key := level_key(text)).removeprefix("-").isdecimal():
        forms += [key, f"{key}.0"]
    return [*forms, "NaN"] if key == "nan" else forms


def _network(graph: Graph, predictor: Predictor, encoded: Mapping[str, columns.Encoded]) -> Value:
    """The (n, outputs) logits, or the quantity in deviations from its mean."""
    spec = predictor.spec
    weights = Network(spec).layout.views(predictor.weights)
    inputs = value = graph("Concat", *(one.inputs for one in encoded.values()), axis=1)
    layers = [array for name, array in weights.items() if name not in (BUCKETS, LINEAR)]
    for at, (matrix, bias) in enumerate(zip(layers[::2], layers[1::2], strict=True)):
        value = graph("Gemm", graph("Relu", value) if at else value, matrix, bias)
    terms = [value, graph("MatMul", inputs, weights[LINEAR])] if spec.hidden else [value]
    for key, block in bucket_blocks(spec).items():
        own = np.float32(BUCKET_HEIGHT) * weights[BUCKETS][block]
        # a value that is not listed could lie in any bucket
        with_mean = np.r_[own, own.mean(axis=0, keepdims=True)]
        terms.append(graph("Gather", with_mean, encoded[key].bucket))
    return graph("Sum", *terms)


def _predictions(graph: Graph, spec: Spec, outputs: Value) -> list[ValueInfoProto]:
    outputs = graph("Cast", outputs, to=TensorProto.DOUBLE)
    label = spec.label
    if isinstance(label, NumberLabel):
        value = graph("Mul", graph("Squeeze", outputs, [1]), label.deviation)
        graph("Clip", graph("Add", value, label.mean), *label.bounds, output=PREDICTION)
        return [_tensor(PREDICTION, TensorProto.DOUBLE)]
    classes = len(label.classes)
    if spec.outputs == 1:  # the logit of the second class against the first
        outputs = graph("Slice", graph("Pad", outputs, [0, 1, 0, 0]), [0], [classes], [1])
    graph("Softmax", outputs, output=PROBABILITIES)
    likeliest = graph("ArgMax", outputs, axis=1, keepdims=0)
    graph("Gather", graph.text(label.classes), likeliest, output=PREDICTION)
    return [
        _tensor(PREDICTION, TensorProto.STRING),
        _tensor(PROBABILITIES, TensorProto.DOUBLE, classes),
    ]


def _count(graph: Graph, flags: Sequence[Value]) -> ValueInfoProto:
    """The output that counts the values of each row that the file does not list."""
    side_by_side = graph("Concat", *(graph("Unsqueeze", one, [1]) for one in flags), axis=1)
    ones = graph("Cast", side_by_side, to=TensorProto.INT64)
    graph("ReduceSum", ones, [1], keepdims=0, output=UNKNOWN)
    return _tensor(UNKNOWN, TensorProto.INT64)


def _tensor(name: str, kind: int, *further_axes: int) -> ValueInfoProto:
    return helper.make_tensor_value_info(name, kind, [_ROWS, *further_axes])
