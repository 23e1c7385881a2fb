"""The charts of a script's pooled scores."""

import math

import pytest

from p2pfl.epochs.reporting.score_history import CURVES_MAX, ScoreHistory
from tests.page.node import EVIL, Node, view
from tests.page.visit import CONTRASTS, texts, visit, wait


@pytest.mark.parametrize(("width", "theme"), [(1440, "light"), (390, "dark")])
def test_the_page_draws_each_score_as_it_comes_and_marks_who_is_lacking(browser, width, theme):
    history = ScoreHistory(1)
    options = {"viewport": {"width": width, "height": 800}, "color_scheme": theme}
    with Node(view(3)) as node, visit(browser, node.url, **options) as page:
        assert not page.is_visible("#scores")
        for share, value, lacking in [(0.25, -3.125, ()), (0.5, 2.375, [EVIL])]:
            history.record(share, {"loss": value, EVIL: 0.0, "w" * 200: math.nan}, lacking)
            node.publish(progress={"state": "training"} | history.describe())
            wait(page, "scores", str(value))
        loss = page.locator("#scores .card").first
        assert loss.locator("path.dots").get_attribute("d").count("M") == 2
        assert loss.locator("path.lacking").get_attribute("d").count("M") == 1
        loss.locator("input").hover(position={"x": 230, "y": 20})
        assert loss.locator("output").text_content() == f"at 50 % of the run, without {EVIL}"
        assert texts(page, "#scores .empty") == ["", "", "No finite value yet."]
        assert page.locator("img").count() == 0
        assert page.evaluate(CONTRASTS)[1] == []
        assert page.evaluate("document.documentElement.scrollWidth") <= width
        history.record(0.75, {str(at): 1.0 for at in range(50)}, ())
        node.publish(progress={"state": "training"} | history.describe())
        page.wait_for_selector("#more-scores")
        assert page.locator("#scores .card").count() == CURVES_MAX
