"""The study's file: what it may say, and the digest that identifies it.

There is no free configuration, because each key needs a sentence on the screen that a site
approves. A text with characters that a reader cannot see is refused for the same reason.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterator, Mapping
from functools import cached_property
from pathlib import Path
from typing import Annotated, Any, Literal

import tomli_w
from pydantic import AfterValidator, ConfigDict, Field, PrivateAttr, model_validator

from p2pfl.config.base import Frozen, Name, Positive
from p2pfl.config.configuring import from_mapping
from p2pfl.core.results.seal import SITES_MAX
from p2pfl.errors import ConfigError
from p2pfl.lan.credentials.invitation import (
    STUDY_BYTES_MAX,
    read_study_file,
    study_digest,
    study_text,
)
from p2pfl.lan.credentials.keys import STUDY, kind_of
from p2pfl.products.study.task_file import check_stands_alone
from p2pfl.products.sums.rules.question import Roster
from p2pfl.products.tables.columns.table import name_key
from p2pfl.products.tables.spec.spec import VERSION, Spec, lowest_version
from p2pfl.products.tables.spec.spec_file import spec_of_values
from p2pfl.products.tables.sums.listed import Listed, parse_listed
from p2pfl.report.figures import SUBGROUP_COLUMNS_MAX
from p2pfl.support.files import errors_of
from p2pfl.support.toml import parse_toml
from p2pfl.support.units import list_text

NAME_MAX = 31
"""The swarm's name has room for this, a dash and the digest."""

ID_LINE = "# study id: "
"""The id stands in a comment, because sites with release 0.5 refuse a key that they do not know."""
JOINERS = "\u200c\u200d"
"""The non-joiner and the joiner, which Persian and the Indic scripts need within words."""

_LABEL_KEYS = ("name", "kind", "classes", "negative", "range")
_COLUMN_KEYS = ("name", "kind", "range", "levels", "model", "digest", "dimensions")
_SCALES = {
    "number": "range = [LOW, HIGH]",
    "date": 'range = ["YYYY-MM-DD", "YYYY-MM-DD"]',
    "category": 'levels = ["A", "B", ...]',
}
_NAMES_SHOWN = 20
_BLANK_LETTERS = re.compile("[\u034f\u115f\u1160\u17b4\u17b5\u3164\uffa0\U000e0100-\U000e01ef]")
"""These count as letters or marks, so Python allows them in names, but they show nothing."""
_SPELT_JOINER = re.compile(f"(?<=[\u0600-\u0dff])[{JOINERS}]")
"""A joiner after a letter of the scripts from Arabic to Sinhala, whose shape it changes."""


def _one_paragraph(text: str) -> str:
    return " ".join(text.split())


def is_mark(character: str) -> bool:
    """Whether it is a vowel sign or an accent, as in Hindi or Thai; those count as no letters."""
    is_selector = "VARIATION SELECTOR" in unicodedata.name(character, "")
    return unicodedata.category(character) in ("Mn", "Mc") and not is_selector


def _without_marks(name: str) -> str:
    return name[:1] + "".join(one for one in name[1:] if not is_mark(one))


def _site_name(text: str) -> str:
    if not re.fullmatch(r"\w[\w.-]*( [\w.-]+)*", _without_marks(text)):
        raise ValueError("a site's name has only letters, digits, spaces, dots and dashes")
    return text


def _study_name(text: str) -> str:
    if not re.fullmatch(r"\w[\w-]*", _without_marks(text)):
        raise ValueError("a study's name is one word of letters, digits and dashes")
    return text


_Words = Annotated[str, AfterValidator(_one_paragraph)]


class Code(Frozen):
    """The text of the task file, which `load_study` copies into the study."""

    text: str


class Study(Frozen):
    """What all sites agree to; docs/study.md explains each key."""

    model_config = ConfigDict(coerce_numbers_to_str=True)

    format: Literal[1] = 1
    name: Annotated[Name, Field(max_length=NAME_MAX), AfterValidator(_study_name)]
    purpose: Annotated[_Words, Field(min_length=1, max_length=2000)]
    contact: Annotated[_Words, Field(max_length=200)] = ""
    sites: tuple[Annotated[Name, Field(max_length=64), AfterValidator(_site_name)], ...]
    method: Literal["model", "sums"] = "model"
    label: dict[str, Any] | None = None
    columns: tuple[dict[str, Any], ...] = ()
    subgroups: Annotated[tuple[str, ...], Field(max_length=SUBGROUP_COLUMNS_MAX)] = ()
    missing: tuple[str, ...] = ()
    group: Annotated[str, Field(min_length=1)] | None = None
    holdout: Annotated[float, Field(ge=0, le=0.5)] | None = None
    epsilon: Annotated[float, Field(ge=0.1, le=10)] | None = None
    minutes: Positive | None = None
    fault_model: Literal["crash", "byzantine"] = "crash"
    colluding: int = 1
    questions: tuple[_Words, ...] = ()
    task: str | None = None
    data: str | None = None
    task_file: Code | None = None

    _text: str = PrivateAttr("")

    @property
    def text(self) -> str:
        """The text that the digest covers."""
        return self._text

    @property
    def digest(self) -> str:
        """The 32 hex digits that identify this very text."""
        return study_digest(self._text)

    @property
    def id(self) -> str:
        """What tells it from other studies of its name; amendments keep it. It may be empty."""
        found = re.search(rf"(?m)^{ID_LINE}(\w+)", self._text)
        return found[1] if found else ""

    @property
    def swarm(self) -> str:
        """The name of the study's swarm, which every packet, signature and report carries."""
        return f"{self.name}-{self.digest}"

    @property
    def code(self) -> str:
        """The text of the task file; empty if the study has none."""
        return self.task_file.text if self.task_file else ""

    @property
    def needs_folder(self) -> bool:
        """Whether a site must bring images, and so more than one file."""
        return any(column.get("kind") == "image" for column in self.columns)

    @property
    def is_pinned(self) -> bool:
        """Whether the study says how each column is encoded, so that no statistics decide it."""
        described = (self.label or {}, *self.columns)
        has_figures = any("range" in one or "levels" in one for one in described)
        return self.task is None and (has_figures or bool(self._why_pinned))

    @cached_property
    def spec(self) -> Spec | None:
        """The label and the columns; None for a task file. Its figures count only if pinned."""
        if self.label is None:
            return None
        if self.is_pinned:
            self._check_scales()
        label = self._completed(self.label, "label", _LABEL_KEYS)
        if "negative" in label:
            label.setdefault("classes", ["negative", "positive"])
        columns = [self._completed(one, "column", _COLUMN_KEYS) for one in self.columns]
        spec = spec_of_values({"version": VERSION, "label": label, "columns": columns})
        return spec.model_copy(update={"version": lowest_version(spec.label, spec.columns)})

    def listed(self) -> tuple[Listed, ...]:
        """Return its `questions`, or raise `ConfigError` for one that its sites cannot answer."""
        spec = self.spec
        return parse_listed(self.questions, spec, self.epsilon) if spec is not None else ()

    @property
    def _why_pinned(self) -> str:
        if self.method == "sums":
            return 'method = "sums"'
        if self.epsilon is not None:
            return "epsilon"
        return 'fault_model = "byzantine"' if self.fault_model == "byzantine" else ""

    def _completed(self, given: dict[str, Any], what: str, keys: tuple[str, ...]) -> dict[str, Any]:
        """Return a label or a column in the form of a spec."""
        where = f"{what} '{given.get('name', '')}'"
        if unknown := sorted(given.keys() - set(keys)):
            raise ConfigError(f"{where}: unknown key '{unknown[0]}'; known: {', '.join(keys)}")
        values = {key: _as_texts(key, value) for key, value in given.items()}
        return values | {"range": [0, 1]} if _lacks_range(given) else values

    def _check_scales(self) -> None:
        """Name at once all the columns for which a pinned study lacks a range or levels."""
        unscaled = [one for one in (self.label or {}, *self.columns) if _lacks_range(one)]
        unscaled += [one for one in self.columns if _lacks_levels(one)]
        needs = [
            f"{example} to {list_text(names, _NAMES_SHOWN)}"
            for kind, example in _SCALES.items()
            if (names := [f"'{one.get('name', '')}'" for one in unscaled if one["kind"] == kind])
        ]
        if needs:
            why = f"with {self._why_pinned}" if self._why_pinned else "if one column has them"
            raise ConfigError(
                f"{why}, all columns need a range or levels, from general knowledge: add "
                f"{'; '.join(needs)}"
            )

    @model_validator(mode="after")
    def _fits_together(self) -> Study:
        if not 2 <= len(self.sites) <= SITES_MAX:
            raise ValueError(f'list 2 to {SITES_MAX} sites, as in sites = ["north", "south"]')
        if len({site.casefold() for site in self.sites}) < len(self.sites):
            raise ValueError("two sites have the same name")
        if self.task is None and (self.label is None or not self.columns):
            raise ValueError("it needs a label and columns, or a task; `p2pfl study` writes them")
        unused: dict[str, tuple[str, ...]] = {"a study without a task": ("data", "task_file")}
        if self.task is not None:
            of_tables = ("method", "label", "columns", "subgroups", "missing", "group", "holdout")
            unused = {"a study with a task": of_tables}
        if self.method == "sums":
            unused['method = "sums"'] = ("subgroups", "minutes", "fault_model")
        else:
            unused['a study without method = "sums"'] = ("colluding", "questions")
        given = self.model_dump(exclude_defaults=True)
        for kind, keys in unused.items():
            if key := next((key for key in keys if key in given), None):
                raise ValueError(f"'{key}' does nothing in {kind}; delete it")
        if self.subgroups and self.epsilon is not None:
            raise ValueError("no score leaves a site with epsilon; delete 'subgroups'")
        return self


def parse_study(text: str, where: str = "the study") -> Study:
    """Parse and check a study's text.

    Raises:
        ConfigError: it cannot be used; the sentence begins with `where`.
    """
    text = study_text(text)
    with errors_of(where):
        if (size := len(text.encode(errors="replace"))) > STUDY_BYTES_MAX:
            raise ConfigError(f"it has {size:,} bytes, at most {STUDY_BYTES_MAX:,} fit; shorten it")
        _check_visible(_SPELT_JOINER.sub("", text))
        values = parse_toml(text)
        if values.get("format", 1) != 1:
            raise ConfigError("it is in a format that this p2pfl does not read; upgrade p2pfl")
        prose = {key: _SPELT_JOINER.sub("", str(values.get(key))) for key in ("purpose", "contact")}
        for value in _texts_in(values | prose):  # TOML can spell any character as an escape
            _check_visible(value, f"the text '{value[:30]}'")
    study = from_mapping(values, Study, where=where)
    study._text = text
    with errors_of(where):
        _check_parts(study)
    return study


def load_study(path: Path) -> Study:
    """Read the file that an author has written, and copy its task file into it.

    Raises:
        ConfigError: one of the two cannot be used.
    """
    text = read_study_file(path, "study")
    if kind_of(text) is STUDY:
        raise ConfigError(f"{path} is an invitation already; give the study's .toml file")
    study = parse_study(with_task_file(text, path), str(path))
    if study.task is not None:
        check_stands_alone(study.code, path.parent / study.task)
    return study


def with_task_file(text: str, path: Path) -> str:
    """Return the text of the study at `path`, followed by the task file that it names, if any.

    Raises:
        ConfigError: it is not TOML, or the task file cannot be read.
    """
    with errors_of(path):
        values = parse_toml(study_text(text))
    if not isinstance(task := values.get("task"), str) or "task_file" in values:
        return text
    code = read_study_file(path.parent / task, f"{path}: task")
    _check_visible(code, task)
    copy = tomli_w.dumps({"task_file": {"text": code}}, multiline_strings=True)
    return f"{study_text(text)}\n{copy}"


def _check_parts(study: Study) -> None:
    if study.method == "sums":
        Roster({site: site for site in study.sites}, study.colluding)
    if (spec := study.spec) is None:
        _check_task(study)
        return
    study.listed()
    if len(spec.classes) == 1:
        raise ConfigError("the label has one class; add those that the other sites have")
    if name_key(study.group or "") in (name_key(spec.label.name), *spec.features):
        raise ConfigError(
            f"the values of the group '{study.group}' stay at the sites; it cannot be used too"
        )
    for name in study.subgroups:
        column = spec.features.get(name_key(name))
        if column is None or column.backbone is not None:
            raise ConfigError(f"subgroup '{name}' must be a number, category or date in 'columns'")


def _check_task(study: Study) -> None:
    if not re.fullmatch(r"\w[\w-]*\.py", Path(study.task or "").name):
        raise ConfigError('task must name a Python file, as in task = "my_task.py"')
    if study.data is not None and not re.fullmatch(r"\w[\w .-]*(?<!\.py)", study.data):
        raise ConfigError('data must be a plain name beside the task, as in data = "my_data.npz"')
    if not study.code.strip():
        raise ConfigError("it holds no code for its task; `p2pfl invite` copies that in")
    if re.search(r"(?m)^[ \t]*#.*coding[:=]", "\n".join(study.code.split("\n")[:2])):
        raise ConfigError(
            f"{study.task} names an encoding, so it might not run as it reads; delete that line"
        )


def _check_visible(text: str, what: str = "it") -> None:
    """Refuse what would make a text look other than it is, such as a change of direction."""
    for character in sorted(set(text) - set("\n\t"), key=text.index):
        is_control = unicodedata.category(character) in ("Cc", "Cf", "Cs", "Zl", "Zp")
        if is_control or _BLANK_LETTERS.match(character):
            line = text.count("\n", 0, text.index(character)) + 1
            raise ConfigError(
                f"{what} has the invisible character U+{ord(character):04X} in line {line}; "
                "delete it"
            )


def _texts_in(value: object) -> Iterator[str]:
    if isinstance(value, str):
        yield value
    elif isinstance(value, Mapping | list):
        for inner in value.values() if isinstance(value, Mapping) else value:
            yield from _texts_in(inner)


def _lacks_range(column: Mapping[str, Any]) -> bool:
    return column.get("kind") in ("number", "date") and "range" not in column


def _lacks_levels(column: Mapping[str, Any]) -> bool:
    return column.get("kind") == "category" and not column.get("levels")


def _as_texts(key: str, value: Any) -> Any:
    """Let people write `levels = [0, 1]` for the texts "0" and "1"."""
    if key in ("classes", "negative", "levels") and isinstance(value, list):
        return [str(one) if type(one) in (int, float) else one for one in value]
    return value
