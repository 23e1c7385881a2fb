"""The arguments of each question. They come from another site, so every field has its bounds."""

from __future__ import annotations

import difflib
from collections.abc import Iterable
from typing import Annotated, ClassVar, Self

from pydantic import ConfigDict, Field, ValidationError

from p2pfl.config.configuring import explain
from p2pfl.errors import SumError
from p2pfl.products.sums.rules.question import Question
from p2pfl.products.tables.columns.table import name_key
from p2pfl.products.tables.kinds.protocol import ColumnSpec
from p2pfl.products.tables.spec.spec import Spec
from p2pfl.support.records import StrictRecord, Text
from p2pfl.support.text import one_line
from p2pfl.support.units import list_text

COLUMNS_MAX = 300
STEPS_MAX = 500

Names = Annotated[tuple[Text, ...], Field(max_length=COLUMNS_MAX)]


class Arguments(StrictRecord):
    """Those of one program."""

    model_config = ConfigDict(validate_default=True)
    program: ClassVar[str]

    @classmethod
    def of(cls, question: Question) -> Self:
        """Validate the arguments of a question.

        Raises:
            SumError: they are not those of this program.
        """
        try:
            return cls.model_validate(question.arguments)
        except ValidationError as error:
            raise SumError(one_line(explain(error, cls, cls.program))) from None

    def question(self) -> Question:
        """The question with these arguments."""
        return Question(self.program, self.model_dump(mode="json"))


class Stats(Arguments):
    """Of `p2pfl stats`.

    Attributes:
        columns: besides the label; none stands for all.
    """

    program: ClassVar = "stats"
    columns: Names = ()


class Regress(Arguments):
    """Of `p2pfl regress`.

    Attributes:
        by_site: each site has an intercept of its own.
        complete: further columns in which a row needs a value, to be used.
    """

    program: ClassVar = "regress"
    columns: Annotated[Names, Field(min_length=1)]
    by_site: bool = False
    complete: Names = ()

    @property
    def needed(self) -> list[str]:
        """All columns in which a used row has a value."""
        return list(dict.fromkeys((*self.columns, *self.complete)))


class Train(Arguments):
    """Of `p2pfl train`.

    Attributes:
        steps: the sums of gradients; without epsilon, training may end sooner.
    """

    program: ClassVar = "train"
    steps: Annotated[int, Field(ge=1, le=STEPS_MAX)]
    epsilon: Annotated[float, Field(ge=0.1, le=10)] | None = None
    delta: Annotated[float, Field(ge=1e-12, le=0.01)] = 1e-5


def find_columns(spec: Spec, names: Iterable[str]) -> dict[str, ColumnSpec]:
    """The spec's columns of these names, by key, each once.

    Raises:
        SumError: it lacks one.
    """
    features = spec.features
    found = {}
    for name in names:
        key = name_key(name)
        if key == name_key(spec.label.name):
            raise SumError(f"'{name}' is the spec's label, and always included; leave it out")
        if key not in features:
            near = difflib.get_close_matches(key, features, n=1)
            hint = f"it has {list_text(list(spec.kinds), 20)}"
            if near:
                hint = f"did you mean '{features[near[0]].name}'?"
            raise SumError(f"the spec has no column '{name[:80]}'; {hint}")
        found[key] = features[key]
    return found
