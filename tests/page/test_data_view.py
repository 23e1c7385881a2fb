"""The Data view in a browser, with the report on made-up sites."""

import re

import pytest

from p2pfl.dashboard.server import DATA_VIEW, HEADERS, assets
from p2pfl.products.tables.analytics.findings import Metrics, Scores
from tests.page.visit import CONTRASTS, texts, visit, wait
from tests.products.tables.analytics.published import changed, documents, report_on
from tests.products.tables.made_up import patients
from tests.products.tables.media.made_up import HASHED, tickets

URL = "http://127.0.0.1/"
MARKUP = "<img src=x onerror=alert(1)>"


class Mocked:
    """A browser in whose windows this test answers every request."""

    def __init__(self, browser, report):
        self._browser = browser
        self._report = report

    def new_context(self, **options):
        window = self._browser.new_context(**options)
        window.route("**/*", self._answer)
        return window

    def _answer(self, route):
        path = route.request.url.removeprefix(URL)
        if path == "v1/data":
            route.fulfill(body=self._report.model_dump_json(), content_type="application/json")
        elif path == "v1/live":
            route.fulfill(body="", content_type="text/event-stream")
        else:
            file = assets()[path.removeprefix("assets/") or DATA_VIEW]
            route.fulfill(body=file.data, content_type=file.content_type, headers=dict(HEADERS))


@pytest.mark.parametrize(("width", "theme"), [(1440, "light"), (360, "dark")])
def test_the_data_view_shows_scores_warnings_and_columns_as_text(browser, width, theme):
    worse = Scores(
        task="classification",
        rows=400,
        swarm=Metrics(auc=0.7),
        alone=Metrics(auc=0.8),
        gain=-0.1,
        margin=0.02,
    )
    odd = changed(changed(patients(100, 1), "pulse", lambda pulse: 0), "ward", lambda w: w + MARKUP)
    report = report_on(documents("north", patients(200), worse), documents(MARKUP, odd))
    options = {"viewport": {"width": width, "height": 800}, "color_scheme": theme}
    with visit(Mocked(browser, report), URL, **options) as page:
        assert "0.800 / 0.700" in page.text_content("#scores")
        assert "worse here" in page.text_content("#scores")
        assert f"{MARKUP}: 'pulse' is 0" in page.text_content("#warnings")
        assert texts(page, "#columns h3 bdi") == ["age", "ward", "pulse"]
        assert page.locator("img").count() == 0
        assert not re.search("NaN|undefined|null", page.inner_text("main"))
        assert page.evaluate("document.documentElement.scrollWidth") <= width
        assert page.evaluate(CONTRASTS)[1] == []
        page.fill("#filter", "PUL")
        assert texts(page, "#columns .warned th") == [MARKUP]
        page.fill("#filter", "age")
        assert page.is_visible("#columns table") == (width > 640)
        if width < 640:
            page.click("#columns summary")
        edges = "rows => rows.map(row => [...row.cells].map(cell => cell.offsetLeft).join())"
        assert len(set(page.eval_on_selector_all("#columns tr", edges))) == 1, "headers line up"
        page.wait_for_selector(
            "#columns .more-columns", state="visible" if width < 640 else "hidden"
        )
        assert page.locator("#columns thead th:visible").count() == 8
        is_whole = "cells => cells.every(cell => cell.scrollWidth <= cell.clientWidth)"
        assert page.eval_on_selector_all("#columns tbody th", is_whole)


def test_a_column_of_texts_shows_its_counts_and_its_backbone(browser):
    report = report_on(documents("north", tickets(60), ignore=(), **HASHED))
    with visit(Mocked(browser, report), URL) as page:
        assert texts(page, "#columns .overall td") == ["60", "0%"]
        assert "Embedded by hashed" in page.text_content("#columns")
        assert not re.search("NaN|undefined|null", page.inner_text("main"))


def test_no_site_is_called_live_while_the_node_does_not_answer(browser):
    report = report_on(documents("north", patients(60)))
    sites = tuple(site.model_copy(update={"is_live": True}) for site in report.sites)
    with visit(Mocked(browser, report.model_copy(update={"sites": sites})), URL) as page:
        wait(page, "state", "no answer")
        assert texts(page, "#overview section td")[-1] == "not known"
