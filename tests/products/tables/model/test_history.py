"""A held-out row was never trained on, and no two sets of scored rows differ by only a few."""

import json
import os

import numpy as np
import pytest

from p2pfl.config import TableConfig
from p2pfl.errors import StateError
from p2pfl.products.tables.model.history import RowHistory
from p2pfl.products.tables.model.memory import FILE, RowMemory, load_memory
from p2pfl.products.tables.model.site import Site
from p2pfl.products.tables.spec.fitting import fit_spec
from p2pfl.report.figures import Figures
from tests.products.tables.made_up import learner, write

COLUMNS = ("weight", "height", "sugar", "pulse", "pressure", "sodium")


def people(count, first=0):
    """Rows with a number `who`, which the site ignores."""
    rng = np.random.default_rng(first)
    return [
        {"who": first + at, "state": str(rng.choice(["ill", "well"]))}
        | dict(zip(COLUMNS, rng.normal(70, 9, 6).round(1).tolist(), strict=True))
        for at in range(count)
    ]


ROWS = people(500)


def shuffled(rows):
    return [rows[at] for at in np.random.default_rng(0).permutation(len(rows))]


def converted(rows, *columns):
    return [row | {name: round(row[name] * 2.2, 1) for name in columns} for row in rows]


class Starts:
    """Starts a site again and again in one state directory."""

    def __init__(self, folder):
        self.folder = folder
        self.site = None
        self.trained = set()

    def start(self, rows, **options):
        """Who is scored at this start."""
        config = TableConfig(**{"label": "state", "ignore": "who"} | options)
        earlier = self.site and self.site.split
        path = write(self.folder / "site.csv", rows)
        self.site = Site(path, config, earlier=earlier, memory=load_memory(self.folder))
        self.site.remember_in(self.folder)
        return self.scored(rows)

    def change(self, rows):
        """Who is scored once the running site has read these rows."""
        path = write(self.folder / "site.csv", rows)
        os.utime(path, ns=(0, path.stat().st_size))
        assert self.site.refresh() or self.site.refresh()
        return self.scored(rows)

    def scored(self, rows):
        examples = self.site.examples(fit_spec([self.site.summary]))
        self.trained |= {rows[at]["who"] for at in examples.train}
        return {rows[at]["who"] for at in examples.held_out}


@pytest.fixture
def node(tmp_path):
    return Starts(tmp_path)


EDITS = {
    "a unit": converted(ROWS, "weight"),
    "a unit, in another order": shuffled(converted(ROWS, "sugar")),
    "all units": converted(ROWS, *COLUMNS),
    "a column less": shuffled([{k: v for k, v in row.items() if k != "pulse"} for row in ROWS]),
    "a column more": shuffled([row | {"age": at % 60} for at, row in enumerate(ROWS)]),
}


@pytest.mark.slow
@pytest.mark.parametrize("edit", EDITS)
@pytest.mark.parametrize("how", [Starts.start, Starts.change])
def test_edited_rows_keep_their_sides(node, edit, how):
    before = node.start(ROWS)
    assert how(node, EDITS[edit]) == before
    assert node.start(ROWS) == before
    assert (node.site.history.unsure_share, node.site.table.warnings) == (0, ())


def test_a_larger_share_takes_only_new_rows_and_says_so(node):
    before = node.start(ROWS)
    assert node.start(ROWS, holdout=0.5) == before
    assert "give every site a new --state-dir" in node.site.table.warnings[0]
    after = node.start(ROWS + people(200, 1000), holdout=0.5)
    assert 80 < len(after - before) < 120
    assert not after & node.trained


def test_rows_that_a_smaller_share_has_released_never_come_back(node):
    first = node.start(ROWS, holdout=0.4)
    second = node.start(ROWS, holdout=0.1)
    assert second < first
    assert node.start(ROWS, holdout=0.4) == second


def test_a_group_of_which_one_row_was_trained_on_is_not_held_out(node):
    rows = [row | {"farm": f"f{at // 2}"} for at, row in enumerate(ROWS)]
    node.start(rows, group="", ignore=("who", "farm"))
    scored = node.start(rows, group="farm")
    assert scored
    assert not {who // 2 for who in scored} & {who // 2 for who in node.trained}


def test_rows_that_cannot_be_recognised_make_the_score_doubtful_for_good(node):
    node.start(ROWS)
    disguised = shuffled(converted(ROWS, *COLUMNS))
    for _ in range(2):
        node.start(disguised)
        assert node.site.history.unsure_share > 0.7
        assert "the held-out score is too high" in node.site.table.warnings[0]
    one = learner(node.site)
    figures = Figures.unpack(one.examiner.examine(one.initial(), in_detail=True).figures)
    assert figures.unsure_share > 0.7
    assert figures.warnings[0].endswith("the held-out score is too high")
    assert not one.examiner.gives_test_rows


def test_a_file_that_grows_and_later_loses_rows_raises_no_doubt(node):
    node.start(ROWS[:200])
    node.start(ROWS)
    assert not node.start(ROWS[150:]) & node.trained
    assert node.site.history.unsure_share == 0


@pytest.mark.extended
@pytest.mark.parametrize("how", [Starts.start, Starts.change])
def test_no_two_sets_of_scored_rows_differ_by_only_a_few(node, how):
    first = node.start(ROWS[:400])
    gone = sorted(first)[:2]
    files = [ROWS[:count] for count in range(404, 500, 12)]
    files += [[row for row in ROWS if row["who"] not in gone[:count]] for count in (0, 1, 2)]
    sets = [first, *(how(node, rows) for rows in files)]
    differences = {len(one ^ other) for one in sets for other in sets}
    assert min(differences - {0}) >= 10


def test_a_restart_with_one_more_row_publishes_the_same_summary(node):
    node.start(ROWS[:400])
    before = node.site.summary
    node.start(ROWS[:401])
    assert node.site.summary == before
    node.start(ROWS[:410])
    assert node.site.summary.rows == 410


def test_a_site_of_release_0_4_is_taken_to_have_drawn_by_its_last_share():
    before = Site(ROWS, TableConfig(label="state", ignore="who", holdout=0.1))
    config = TableConfig(label="state", ignore="who", holdout=0.4)
    after = Site(ROWS, config, earlier=before.split, memory=RowMemory(RowHistory(share=0.1)))
    assert after.history.is_held_out.tolist() == before.history.is_held_out.tolist()
    assert (before.history.is_partial, after.history.is_partial) == (False, True)


def test_trained_rows_are_recognised_in_another_file(node):
    node.start(ROWS)
    other = shuffled(converted(ROWS[:100], "weight") + people(100, 1000))
    table = Site(other, TableConfig(label="state", ignore="who")).table
    found = node.site.history.was_trained(table).tolist()
    assert found == [row["who"] in node.trained for row in other]


def test_a_damaged_memory_is_named_and_a_later_one_refused(node, tmp_path, caplog):
    node.start(ROWS)
    (tmp_path / FILE).write_bytes((tmp_path / FILE).read_bytes()[:999])
    assert load_memory(tmp_path) is None
    assert "is damaged" in caplog.text
    np.savez(tmp_path / FILE, about=json.dumps({"version": 2}))
    with pytest.raises(StateError, match="later release"):
        load_memory(tmp_path)
