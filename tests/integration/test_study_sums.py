"""The steps of docs/sums.md give its table, and that is the fit of the pooled rows."""

import re

import numpy as np
import pytest

from tests.cli.commands import output
from tests.docs.reading import ROOT, blocks
from tests.integration.internet import needs_nat
from tests.integration.study_sums import play

SITES = "north", "south", "west"


@needs_nat
def test_three_clinics_behind_nats_get_the_odds_ratios_of_the_manual(tmp_path):
    models = pytest.importorskip("statsmodels.formula.api", reason="statsmodels is not installed")
    pandas = pytest.importorskip("pandas", reason="pandas is not installed")
    manual = [block.content for block in blocks((ROOT / "docs/sums.md").read_text("utf-8"))]
    study = tmp_path / "odds.toml"
    study.write_text(next(text for text in manual if text.startswith("# odds.toml")))
    output("samples", tmp_path)
    tables = [tmp_path / f"{site}.csv" for site in SITES]

    screen, results = play(study, tables, tmp_path)

    assert next(text for text in manual if text.startswith("Odds ratios")).strip() in screen
    assert results == [results[0]] * 3
    rows = pandas.concat(map(pandas.read_csv, tables))
    rows["event"] = (rows["diagnosis"] == "malignant").astype(int)
    pooled = models.logit("event ~ age + size_mm + sex + growing", rows).fit(disp=0, tol=1e-12)
    ours = {one["column"]: one for one in results[0]["terms"] if not one["is_reference"]}
    figures = np.c_[pooled.params, pooled.conf_int()]
    for name, expected in zip(pooled.params.index, figures, strict=True):
        term = ours[None if name == "Intercept" else re.sub(r"\[.*", "", name)]
        assert [term["coefficient"], term["low"], term["high"]] == pytest.approx(expected, abs=1e-6)
    for site in SITES:
        assert "age, per 10" in (tmp_path / site / "report.html").read_text("utf-8")
