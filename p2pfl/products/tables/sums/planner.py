"""Turns a question into this site's plan: what it means in plain words, its rows, its program.

Whether a plan can be made depends on the question and the spec alone. A refusal is public, so what
depends on rows is decided later, from totals, and alike at every site.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from functools import partial

import numpy as np

from p2pfl.core.privacy.budget import Hashes
from p2pfl.errors import SumError
from p2pfl.products.sums.rules.question import (
    Plan,
    Program,
    Question,
    Result,
    Roster,
    Summing,
)
from p2pfl.products.tables.columns.table import Categories, Table, name_key
from p2pfl.products.tables.kinds.protocol import ColumnSpec
from p2pfl.products.tables.model import holdout
from p2pfl.products.tables.model.learner import READING, media_entry, reading_of, spelling_entry
from p2pfl.products.tables.model.site import Site
from p2pfl.products.tables.spec.spec import Spec
from p2pfl.products.tables.sums import cautions, newton, statistics, training
from p2pfl.products.tables.sums.arguments import Regress, Stats, Train, find_columns
from p2pfl.products.tables.sums.fit import Fit
from p2pfl.products.tables.sums.fit_sheet import fit_sheet
from p2pfl.products.tables.sums.private_descent import Noise
from p2pfl.products.tables.sums.regression import regression
from p2pfl.products.tables.sums.sheet import wrapped
from p2pfl.products.tables.sums.statistics_sheet import statistics_sheet
from p2pfl.products.tables.sums.terms import check_terms, column_of, complete_cases
from p2pfl.products.tables.sums.trained import training_lines
from p2pfl.report.notation import COLUMN_NAMES_MAX
from p2pfl.support.records import CELL_ROWS
from p2pfl.support.units import count_text, list_text

_COUNT = "the count of rows"
_HOW_TO_SAVE = "`p2pfl train STATE_DIR --question N --out FILE` writes it to a file."


def plan(question: Question, site: Site, roster: Roster, study: str = "") -> Plan:
    """The plan for the rows that the site has now, under its pinned spec.

    Args:
        study: the digest of the study, if there is one; the result names it.

    Raises:
        SumError: as `check`.
    """
    spec = site.pinned
    assert spec is not None
    match check(question, spec):
        case Stats() as arguments:
            return _stats(arguments, site, spec, roster, study)
        case Regress() as arguments:
            return _regress(arguments, site, spec, roster, study)
        case Train() as arguments:
            return _train(arguments, site, spec, roster, study)


def check(question: Question, spec: Spec) -> Stats | Regress | Train:
    """The arguments of a question that sites with this spec can answer.

    Raises:
        SumError: the program is unknown, or its arguments are wrong or do not fit the spec.
    """
    match question.program:
        case Stats.program:
            stats = Stats.of(question)
            statistics.check_room([spec.label.as_column(), *_described(stats, spec).values()])
            return stats
        case Regress.program:
            regress = Regress.of(question)
            check_terms(spec, list(find_columns(spec, regress.columns).values()))
            find_columns(spec, regress.complete)
            return regress
        case Train.program:
            train = Train.of(question)
            training.network_of(spec, is_private=train.epsilon is not None)
            return train
    raise SumError(f"there is no question '{question.program[:40]}'; a newer p2pfl may know it")


def title(arguments: Stats | Regress | Train, spec: Spec) -> str:
    """Say in one line what checked arguments ask for."""
    label = spec.label
    match arguments:
        case Stats(columns=()):
            return "statistics of all columns"
        case Stats():
            columns = [label.as_column(), *_described(arguments, spec).values()]
            return f"statistics of {_names(columns)}"
        case Regress():
            model = "odds ratios for" if spec.classes else "a linear fit of"
            by_site = ", each site with its own intercept" if arguments.by_site else ""
            columns = list(find_columns(spec, arguments.columns).values())
            return f"{model} {label.name} by {_names(columns)}{by_site}"
        case Train(epsilon=epsilon):
            how = "without noise" if epsilon is None else f"with epsilon {epsilon:g}"
            return f"a model that predicts {label.name} from all columns, {how}"


def _described(arguments: Stats, spec: Spec) -> dict[str, ColumnSpec]:
    names = [name for name in arguments.columns if name_key(name) != name_key(spec.label.name)]
    return find_columns(spec, names) if arguments.columns else spec.features


def _stats(arguments: Stats, site: Site, spec: Spec, roster: Roster, study: str) -> Plan:
    table = site.table
    assert table.label is not None
    chosen = _described(arguments, spec)
    specs = [spec.label.as_column(), *chosen.values()]
    columns = [table.label, *(column_of(table, key, one) for key, one in chosen.items())]
    hashes = holdout.row_hashes(table, with_label=True)
    rows = {
        one.name: hashes[~column.is_missing] if column.is_missing.any() else hashes
        for one, column in zip(specs, columns, strict=True)
    }
    rows |= _counted(table)
    words = (
        title(arguments, spec),
        "Totals show, of each column by itself: how many values there are, the rows of each "
        "level, and of numbers the mean, the deviation and a histogram, which is finer at the "
        "quartiles.",
        "A level or a bin can hold a single row. Of a column in which fewer than 3 sites have "
        f"{CELL_ROWS} values, only their number is summed.",
        *_cautions(table, spec, specs),
        f"This site has {count_text(table.rows, 'row')}.",
    )

    def result(found: statistics.Statistics) -> Result:
        found = found.model_copy(update={"study": study})
        return Result(statistics_sheet(found).text(), found.model_dump(mode="json"))

    sites = list(roster.names.values())
    program = partial(
        statistics.statistics,
        specs,
        columns,
        sites,
        unlabelled=table.unlabelled,
        people=table.people,
    )
    return _exact_plan(words, table, rows, program, result)


def _regress(arguments: Regress, site: Site, spec: Spec, roster: Roster, study: str) -> Plan:
    table = site.table
    columns = find_columns(spec, arguments.columns)
    further = find_columns(spec, arguments.complete)
    cases = complete_cases(table, spec, columns, further, by_site=arguments.by_site)
    rows = {one.name: cases.hashes for one in (cases.label, *cases.columns)} | _counted(table)

    def words() -> Iterator[str]:
        yield title(arguments, spec)
        if others := [one for key, one in further.items() if key not in columns]:
            yield f"Rows also need a value in {_names(others)}."
        steps = f" at each of up to {newton.STEPS_MAX} steps" if spec.classes else ""
        yield (
            "Totals show how many rows lack each column, and over the complete rows: those of "
            f"each level, the means, and the products of all pairs of these columns{steps}."
        )
        if arguments.by_site:
            yield (
                "Each site centres its terms on its own means. Among few sites, such totals can "
                "give away a single site's counts, such as its rows or events of a level."
            )
        yield from _cautions(table, spec, [spec.label.as_column(), *columns.values()])
        yield f"This site adds {len(cases.hashes):,} of its {count_text(table.rows, 'row')}."

    def result(fit: Fit) -> Result:
        fit = fit.model_copy(update={"study": study})
        return Result(fit_sheet(fit).text(), fit.model_dump(mode="json"))

    sites = list(roster.names.values())
    program = partial(regression, cases, spec, sites, by_site=arguments.by_site)
    return _exact_plan(words(), table, rows, program, result)


def _train(arguments: Train, site: Site, spec: Spec, roster: Roster, study: str) -> Plan:
    is_private = arguments.epsilon is not None
    network = training.network_of(spec, is_private=is_private)
    examples = training.examples_of(site, network.spec, is_private=is_private)
    hashes = holdout.row_hashes(examples.table, with_label=True)
    rows = dict.fromkeys([spec.label.name, *spec.kinds], hashes[examples.train])
    rows[f"{spec.label.name} (held out)"] = hashes[examples.held_out]
    rows |= _counted(examples.table)
    reading = reading_of(site.config)

    def words() -> Iterator[str]:
        yield title(arguments, spec)
        steps = count_text(arguments.steps, "step")
        if is_private:
            yield (
                f"Totals show, with noise: the rows, their mean, the gradient at each of {steps}, "
                "and the score on held-out rows. Every site gets the model."
            )
        else:
            yield (
                f"Totals show the gradient at each of up to {steps}, and counts of held-out rows "
                "by their prediction. Every site gets the model."
            )
            yield "Exact gradients can show single rows, above all those with a rare value or text."
        if is_private and not site.split.is_private:
            yield (
                "This node was started without --epsilon, so it reads a doubtful cell such as "
                "1,234 or NA by looking at other rows. The guarantee does not cover that."
            )
        yield (
            f"This site trains on {count_text(len(examples.train), 'row')}, and holds out "
            f"{len(examples.held_out):,}."
        )

    def result(trained: training.Trained) -> Result:
        if study:
            trained = replace(trained, training=trained.training.with_covering_id(study))
        values = trained.training.model_dump(mode="json")
        entries = {READING: reading, **media_entry(site, spec)}
        if not is_private:
            entries |= spelling_entry(site)
        values["model"] = {**trained.contents(), "entries": entries}
        lines = *training_lines(trained.training), _HOW_TO_SAVE
        return Result("\n".join(map(wrapped, lines)), values)

    if arguments.epsilon is None:
        exact = partial(training.train, network, examples, roster, arguments.steps)
        return _exact_plan(words(), examples.table, rows, exact, result)
    noise = Noise(arguments.epsilon, arguments.delta, arguments.steps)
    private = partial(training.train_privately, network, examples, roster, noise)
    return Plan(
        tuple(words()),
        rows,
        lambda: _finished(private(), result),
        releases=noise.releases,
        releases_apart={(1.0, noise.whole): 1},
    )


def _exact_plan[T](
    words: Iterable[str],
    table: Table,
    rows: dict[str, Hashes],
    program: Callable[[], Summing[T]],
    result: Callable[[T], Result],
) -> Plan:
    """The plan of a program whose first sum only counts."""
    return Plan(
        tuple(words),
        rows,
        lambda: _finished(program(), result),
        counted=(_COUNT,),
        people=_people_counter(table),
    )


def _people_counter(table: Table) -> Callable[[Hashes], int]:
    """See `Plan.people`; rows that the table lacks may be of as few people as could have them."""
    if not table.people.ids:
        return len
    hashes = holdout.row_hashes(table, with_label=True)
    most_rows = round(1 / float(table.people.shares(table.rows).min()))

    def count(rows: Hashes) -> int:
        is_among = np.isin(hashes, rows)
        return max(table.people.count(is_among), math.ceil(len(rows) / most_rows))

    return count


def _cautions(table: Table, spec: Spec, used: list[ColumnSpec]) -> Iterator[str]:
    """What this site's people should know of the columns that a question uses."""
    names = {one.name for one in used}
    yield from (
        f"{text}." for name, text in cautions.outside_sentences(table, spec) if name in names
    )
    for one in used:
        column = table.features.get(name_key(one.name))
        if isinstance(column, Categories) and len(column.levels) == 1:
            yield (
                f"All rows here have the same {one.name}. If no other site has that level, it is "
                "not summed."
            )


def _counted(table: Table) -> dict[str, Hashes]:
    """All rows by their label alone, so that edits of other cells do not hide an added row."""
    return {_COUNT: holdout.row_hashes(replace(table, features={}), with_label=True)}


def _names(columns: list[ColumnSpec]) -> str:
    return list_text([column.name for column in columns], COLUMN_NAMES_MAX)


def _finished[T](program: Summing[T], result: Callable[[T], Result]) -> Program:
    """The program with its `Result`. Nobody checks inputs, so totals may make no sense at all."""
    total = None
    while True:
        try:
            with np.errstate(all="ignore"):
                try:
                    vector = next(program) if total is None else program.send(total)
                except StopIteration as end:
                    return result(end.value)
        except (ArithmeticError, LookupError, ValueError) as error:
            raise SumError(
                "the totals contradict each other, so a site has not followed the program; "
                "check that all run the same release of p2pfl"
            ) from error
        total = yield vector
