"""The merged figures, and the warnings that made-up mistakes cause."""

import os
import re
import zlib

import numpy as np
import pytest

from p2pfl.products.cli.stats_text import report_lines
from p2pfl.products.tables.analytics.findings import Findings, Metrics, Scores
from p2pfl.products.tables.analytics.report import Report
from p2pfl.products.tables.kinds.category import CategorySummary
from p2pfl.products.tables.kinds.date import DateSummary
from p2pfl.products.tables.kinds.number import Group, NumberSummary
from p2pfl.products.tables.spec.published import FINDINGS, SUMMARY
from p2pfl.products.tables.spec.summary import Summary
from tests.products.tables.analytics.published import changed, document, documents, report_on
from tests.products.tables.made_up import patients, site, write

ROWS = [patients(200, seed) for seed in range(3)]
SWAPPED = {"ill": "well", "well": "ill"}


def warnings_with(rows, **options):
    sites = documents("a", ROWS[0], **options), documents("b", ROWS[1], **options)
    return report_on(*sites, documents("odd", rows, **options)).warnings


def test_overall_figures_are_those_of_the_pooled_rows():
    report = report_on(*map(documents, "abc", ROWS, strict=False))
    pooled = [row for rows in ROWS for row in rows]
    pulses = np.array([row["pulse"] for row in pooled if row["pulse"] != ""])
    pulse = next(column for column in report.columns if column.name == "pulse")
    assert (report.rows, pulse.overall.missing) == (600, 600 - len(pulses))
    assert pulse.overall.mean == pytest.approx(pulses.mean())
    assert pulse.overall.deviation == pytest.approx(pulses.std())
    assert pulse.overall.quantiles["p75"] == pytest.approx(np.quantile(pulses, 0.75), abs=1.5)
    below = [(pulses < edge).sum() for edge in pulse.edges[1:-1]]
    assert np.cumsum(pulse.overall.counts) == pytest.approx([*below, len(pulses)], abs=20)
    ill = sum(row["state"] == "ill" for row in pooled)
    assert (report.label.levels, report.label.overall.counts) == (("ill", "well"), (ill, 600 - ill))
    assert report.warnings == ()


@pytest.mark.parametrize(
    ("column", "change", "kind", "said"),
    [
        ("age", lambda age: 12 * age, "units", "times larger"),
        ("pulse", lambda pulse: pulse / 2.2, "units", "2.2 times smaller"),
        ("pulse", lambda pulse: 0, "constant", "--missing pulse=0"),
        ("pulse", lambda pulse: pulse * (pulse % 4 > 0), "missing-code", "--missing pulse=0"),
        ("pulse", lambda pulse: pulse if pulse % 4 else 999, "missing-code", "pulse=999"),
        ("ward", lambda ward: ward[0], "coding", "e, w, but east, west"),
        ("ward", lambda ward: int(ward == "east"), "coding", "numbers, but east, west"),
        ("state", lambda state: int(state == "ill"), "label-coding", "0, 1, but ill, well"),
        ("state", SWAPPED.get, "label-inverted", "correlation with 'age'"),
    ],
)
def test_a_mistake_gets_one_warning_at_its_site(column, change, kind, said):
    (warning,) = warnings_with(changed(ROWS[2], column, change))
    assert (warning.site, warning.column, warning.kind) == ("odd", column, kind)
    assert said in str(warning)


def test_a_quantity_that_runs_the_other_way_is_found():
    rows = [[row | {"cost": 100 + row["age"]} for row in one] for one in ROWS]
    rows[2] = changed(rows[2], "cost", lambda cost: 300 - cost)
    report = report_on(
        *(documents(name, one, label="cost") for name, one in zip("abc", rows, strict=True))
    )
    assert [(one.site, one.kind) for one in report.warnings] == [("c", "label-inverted")]


def with_very_old(rows, count):
    return rows + [row | {"state": "frail"} for row in patients(count, 7, ages=(150, 200))]


@pytest.mark.parametrize(("elsewhere", "is_inverted"), [(0, False), (15, False), (0, True)])
def test_a_class_that_is_common_at_one_site_is_no_inverted_label(elsewhere, is_inverted):
    odd = changed(ROWS[2], "state", SWAPPED.get) if is_inverted else ROWS[2]
    rows = [*(with_very_old(one, elsewhere) for one in ROWS[:2]), with_very_old(odd, 300)]
    sites = (
        documents(name, one, ignore=["cost", "ward"]) for name, one in zip("abc", rows, strict=True)
    )
    found = [one.site for one in report_on(*sites).warnings if one.kind == "label-inverted"]
    assert found == ["c"] * is_inverted


def test_grades_against_yes_and_no_ask_for_negative_which_then_holds_for_all():
    graded = [
        row | {"state": (row["state"] == "ill") * (1 + at % 3)} for at, row in enumerate(ROWS[0])
    ]
    binary = changed(ROWS[1], "state", lambda state: int(state == "ill"))
    (warning,) = report_on(documents("a", graded), documents("b", binary)).warnings
    assert warning.site == "b"
    assert "--negative 0" in warning.fix
    report = report_on(documents("a", graded), documents("b", binary, negative="0"))
    assert (report.label.levels, report.warnings) == (("negative", "positive"), ())


def test_a_site_with_another_label_is_listed_but_not_counted():
    sites = documents("a", ROWS[0]), documents("b", ROWS[1]), documents("c", ROWS[2], label="cost")
    report = report_on(*sites)
    assert (len(report.sites), report.rows) == (3, 400)
    assert [(one.site, one.kind) for one in report.warnings] == [("c", "apart")]


def test_sites_are_ranked_worst_first_and_equal_names_told_apart():
    found = []
    for node, auc in (("aaaa1", 0.9), ("bbbb2", None), ("cccc3", 0.7)):
        scores = Scores(task="classification", rows=50, swarm=Metrics(auc=auc))
        found.append(document(node, FINDINGS, Findings(site="pc", scores=scores).pack()))
    assert [one.site for one in report_on(found).scores] == ["pc (cccc)", "pc (aaaa)", "pc (bbbb)"]


def test_invalid_documents_are_skipped_and_odd_ones_stay_text():
    name = "\x1b[2J\u202e$(x)\nfake"
    rows = [{name: 0, "big": 1e100 * (at % 7 - 3) / 3} | row for at, row in enumerate(ROWS[1])]
    impossible = b'{"scores": {"task": "classification", "rows": 5, "swarm": {"auc": 7}}}'
    report = report_on(
        documents("a", [row | {name: row["age"], "big": 1e-90 * row["age"]} for row in ROWS[0]]),
        documents(name, rows),
        [document("quiet", SUMMARY, site(ROWS[2]).summary.withheld().pack())],
        [document("x", SUMMARY, b"junk"), document("x", FINDINGS, zlib.compress(impossible))],
    )
    assert [one.statistics for one in report.sites] == ["exact", "exact", "withheld"]
    lines = list(report_lines(report))
    assert all(line.isprintable() and not line.startswith("fake") for line in lines)
    assert any(re.search("--missing ['\"]", line) for line in lines)


@pytest.mark.slow
def test_whatever_valid_figures_peers_publish_give_a_report():
    rng = np.random.default_rng(0)

    def pick(*values):
        return values[rng.integers(len(values))]

    def column(name):
        if rng.random() < 0.4:
            levels = {
                pick("", "0", "0.0", "a", "A", "nan"): pick(0, 1, 50) for _ in range(pick(0, 1, 5))
            }
            return CategorySummary(name=name, levels=levels, others=pick(0, 40))
        means = sorted(
            pick(0.0, 5e-324, 1e-99, 1.0, 2.5, 1e100, -1e100) for _ in range(pick(0, 1, 9))
        )
        groups = [Group(mean, pick(1, 40, 2**30), pick(True, False)) for mean in means]
        kind = NumberSummary if name == "y" else pick(NumberSummary, NumberSummary, DateSummary)
        return kind(name=name, groups=groups, squares=pick(0.0, 1e250))

    def published(node):
        columns = [column(name) for name in pick("a", "ab", "ac", "")]
        summary = Summary(
            rows=2**40, label=column("y"), columns=columns, negative=pick((), (), ("0",))
        )
        profile = {pick("", "0", "a"): {"a": pick(-1.0, 0.0, 5e-324, 1.0)} for _ in range(2)}
        findings = Findings(profile=profile)
        return [document(node, SUMMARY, summary.pack()), document(node, FINDINGS, findings.pack())]

    for _ in range(150):
        report = report_on(*map(published, "pqrs"))
        assert Report.model_validate_json(report.model_dump_json()) == report
        assert all(line.isprintable() for line in report_lines(report))


def test_a_file_whose_labels_alone_are_corrected_gets_a_new_summary(tmp_path):
    path = write(tmp_path / "a.csv", changed(ROWS[0], "state", SWAPPED.get))
    one = site(path)
    os.utime(write(path, ROWS[0]), (0, 0))
    assert any(one.refresh() for _ in range(3))
    assert one.summary.label == site(ROWS[0]).summary.label


def report_on_classes(*classes):
    def graded(rows, grades):
        return [row | {"state": grades[at % len(grades)]} for at, row in enumerate(rows)]

    sites = zip("abc", ROWS, classes, strict=False)
    return report_on(*(documents(name, graded(rows, own.split())) for name, rows, own in sites))


def test_sites_that_share_most_of_many_classes_are_told_only_the_others():
    (warning,) = report_on_classes("cat dog horse sheep", "cat dog horses sheep").warnings
    assert warning.text == "the label 'state' has the classes horses here, but horse at a"
    assert "all is well" in warning.fix


@pytest.mark.parametrize(
    "classes",
    [
        ("0 1 2 3", "4 5 6", "7 8 9"),
        ("0 1", "2 3", "4 5"),
        ("4 5 6", "7 8 9"),
        ("cat dog bird", "ship car plane"),
        ("cat dog bird", "cat dog"),
        ("type-a type-b type-c", "type-c type-d type-e"),
    ],
)
def test_sites_with_other_classes_get_a_note_and_no_warning(classes):
    report = report_on_classes(*classes)
    assert report.warnings == ()
    assert any("differ in their classes" in note for note in report.notes)


@pytest.mark.parametrize(
    "classes",
    [
        ("0 1 2", "1 2 3"),
        ("0 1", "2 4"),
        ("yes no", "ja nein"),
        ("low mid high", "1 2 3"),
        ("low mid high", "l m h"),
        ("low mid high", "low mid high", "bas moyen fort"),
    ],
)
def test_the_same_classes_in_another_coding_get_a_warning(classes):
    assert [one.kind for one in report_on_classes(*classes).warnings] == ["label-coding"]


def test_the_text_begins_with_a_summary_of_one_screen():
    report = report_on(*(documents(name, rows) for name, rows in zip("abc", ROWS, strict=False)))
    *brief, pointer = report_lines(report, is_brief=True)
    whole = list(report_lines(report))
    assert brief[0].startswith("Swarm ")
    assert len(brief) < 24
    assert "--column NAME" in pointer
    assert whole[: len(brief)] == brief
    assert "age (number)" in whole[len(brief) :]


def test_levels_that_are_frequent_at_one_site_and_rare_at_the_other_are_no_other_coding():
    def wards(own, other):
        names = [f"{own}{at % 2}" for at in range(60)] + [f"{other}{at % 8}" for at in range(40)]
        return [row | {"ward": name} for row, name in zip(patients(100), names, strict=True)]

    report = report_on(documents("a", wards("x", "y")), documents("b", wards("y", "x")))
    assert report.warnings == ()
