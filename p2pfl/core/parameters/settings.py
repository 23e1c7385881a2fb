"""What gives a model's weights their meaning without being part of its `Layout`.

An activation, the order of a head's labels, an adapter's scale and a fixed random projection change
no shape, but weights that were trained under different ones must not be averaged. Unlike the
layout's digest, settings are compared one by one, and only where both sides have them. So a node
that knows of none, or of fewer, still mixes.
"""

from __future__ import annotations

import hashlib
import json
from dataclasses import dataclass, replace
from enum import StrEnum
from functools import cached_property

from p2pfl.errors import WireError

SETTINGS_MAX = 16
CLASSES = "classes in the loader"
RUN = "run="
ROUNDS = "rounds"
_TEXT_MAX = 120
_BYTES_MAX = 1 << 15
_TOLERANCE = 0.03
"""Of a sketch's numbers: above the rounding of bfloat16, far below what another draw changes."""
OUTPUTS_TOLERANCE = 0.01
"""The same for outputs: above what GELU's approximation changes, below GELU in place of ReLU."""


class Kind(StrEnum):
    """What a setting is, which decides what follows if it differs."""

    OPTION = "option"
    """Of the architecture, such as an adapter's scale; must be equal."""
    NAMES = "names"
    """Must be equal, and may have been taken from the data."""
    LABELS = "labels"
    """The numbers that occur as labels in the data; a difference is only reported."""
    DRAW = "draw"
    """A tensor of random values; must be equal unless training changes it."""
    CONSTANT = "constant"
    """A tensor that may differ on purpose; a difference is only reported."""
    OUTPUTS = "outputs"
    """What the model computes from generated weights and inputs; must be equal."""


@dataclass(frozen=True, slots=True)
class Setting:
    """One thing that is compared.

    Attributes:
        name: in words, such as "order of labels"; of outputs, a hash of how they were generated.
        text: the value of an option or of names; of outputs, a hint that is not compared.
        sketch: of a tensor: a few random projections, divided by its norm; of outputs also the
            logarithm of that norm.
    """

    kind: Kind
    name: str
    text: str = ""
    sketch: tuple[float, ...] = ()

    @property
    def key(self) -> tuple[Kind, str]:
        """Equal for the settings that are compared; a loader's classes may be names or numbers."""
        return Kind.NAMES if self.kind is Kind.LABELS else self.kind, self.name

    def agrees(self, other: Setting) -> bool:
        """Whether both have the same value, up to rounding."""
        pairs = zip(self.sketch, other.sketch, strict=False)
        if self.kind is Kind.OUTPUTS:
            return all(abs(a - b) <= OUTPUTS_TOLERANCE for a, b in pairs)
        return self.text == other.text and all(abs(a - b) <= _TOLERANCE for a, b in pairs)


@dataclass(frozen=True)
class Settings:
    """All settings of a model.

    Attributes:
        items: at most `SETTINGS_MAX`, and after them the outputs.
        is_trained: the model has taken steps, and its tensors among `items` have not changed.
    """

    items: tuple[Setting, ...] = ()
    is_trained: bool = False

    @cached_property
    def without_data(self) -> Settings:
        """Those that cannot depend on records, for a node with differential privacy."""
        public = Kind.OPTION, Kind.OUTPUTS
        return replace(self, items=tuple(one for one in self.items if one.kind in public))

    @cached_property
    def encoded(self) -> bytes:
        """As JSON, for peers and checkpoints."""
        rows = [[one.kind, one.name, one.text, one.sketch] for one in self.items]
        fields = {"version": 1, "is_trained": self.is_trained, "items": rows}
        return json.dumps(fields, separators=(",", ":")).encode()

    @classmethod
    def decode(cls, data: bytes) -> Settings:
        """Read `encoded`; kinds and fields of a later release are left out.

        Raises:
            WireError: the bytes are something else.
        """
        try:
            fields = json.loads(data[:_BYTES_MAX])
            items = tuple(
                Setting(Kind(kind), str(name), str(text), tuple(map(float, sketch)))
                for kind, name, text, sketch, *_ in fields["items"][: SETTINGS_MAX + 1]
                if kind in list(Kind)
            )
            return cls(items, bool(fields["is_trained"]))
        except (ValueError, TypeError, LookupError, OverflowError, RecursionError) as error:
            raise WireError(f"model settings cannot be read: {type(error).__name__}") from None

    def differences(self, theirs: Settings) -> list[tuple[Setting, Setting]]:
        """Pairs of ours and theirs that have one name and different values."""
        named = {one.key: one for one in theirs.items}
        pairs = [(one, named.get(one.key, one)) for one in self.items]
        return [(ours, other) for ours, other in pairs if not ours.agrees(other)]


@dataclass(frozen=True, slots=True)
class Verdict:
    """The result of comparing two models' settings.

    Attributes:
        may_mix: whether their weights may be exchanged.
        text: the difference and its fix; empty if there is none, or none for certain yet.
    """

    may_mix: bool = True
    text: str = ""


def compare(ours: Settings, theirs: Settings) -> Verdict:
    """Decide whether two models may mix.

    Tensors that differ may be state that training changes, such as a queue of embeddings. Until
    both models have trained, the nodes wait and say nothing.
    """
    found: dict[Kind, tuple[Setting, Setting]] = {}
    for one, other in ours.differences(theirs):
        found.setdefault(Kind.LABELS if _may_number_alike(one, other) else one.key[0], (one, other))
    if pair := found.get(Kind.NAMES) or found.get(Kind.OPTION):
        one, other = pair
        values = f"yours '{one.text}', theirs '{other.text[:_TEXT_MAX]}'"
        is_of_join = one.name in (RUN, ROUNDS)
        fix = "give all members the same" if is_of_join else "build the model alike on both"
        if one.name == CLASSES:
            fix = "number all classes alike on both; if you remap the labels, give join(classes=)"
        return Verdict(False, f"other {one.name}: {values}; {fix}")
    if pair := found.get(Kind.OUTPUTS):
        fix = "build the model alike on both; what a site has of its own belongs in its data"
        return Verdict(False, f"{other_outputs(*pair)}; {fix}")
    is_trained = ours.is_trained and theirs.is_trained
    if Kind.DRAW in found and not is_trained:
        return Verdict(may_mix=False)
    if is_trained and (pair := found.get(Kind.DRAW) or found.get(Kind.CONSTANT)):
        fix = (
            "build it alike on both (a fixed seed, if it is random) and give a new state "
            "directory, or exclude it with shared(name) if each node is meant to have its own"
        )
        if "activation_post_process" in pair[0].name or "fake_quant" in pair[0].name:
            fix = "after the run, reset the observers and calibrate them on the same batches"
        return Verdict(Kind.DRAW not in found, f"other values in {pair[0].name}; {fix}")
    if pair := found.get(Kind.LABELS):
        return Verdict(
            text=f"other {CLASSES}: yours '{pair[0].text}', theirs '{pair[1].text[:_TEXT_MAX]}'; "
            "the model is right only if each label means the same class on both"
        )
    return Verdict()


def _may_number_alike(one: Setting, other: Setting) -> bool:
    """Whether two loaders with different `classes` may yet give each class the same label."""
    fewer, more = sorted((one.text.split(", "), other.text.split(", ")), key=len)
    if Kind.LABELS in (one.kind, other.kind):
        return one.kind is other.kind or sorted(fewer) != sorted(more)
    return one.name == CLASSES and fewer == more[: len(fewer)]


def other_outputs(ours: Setting, theirs: Setting, both: str = "yours has {}, theirs {}") -> str:
    """Say that two models compute differently; `both` names their activations, if those differ."""
    text = "other outputs from equal weights and inputs"
    if ours.text and theirs.text and ours.text != theirs.text:
        return f"{text} ({both.format(ours.text, theirs.text[:_TEXT_MAX])})"
    return text


def brief(text: str) -> str:
    """Shorten a long text to its beginning and a hash of the whole."""
    if len(text) <= _TEXT_MAX:
        return text
    digest = hashlib.sha256(text.encode(errors="replace")).hexdigest()[:8]
    return f"{text[: _TEXT_MAX - 20]}... hash {digest}"
