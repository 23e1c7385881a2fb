"""The dashboard when a run ends, and at a site of a roster."""

import pytest

from tests.page.node import EVIL, Node, member, view
from tests.page.visit import CONTRASTS, REFUSED, texts, visit, wait

RESULT = {"id": "3fa91c0b22de", "sites": ["n1", "n2", EVIL], "score": "AUC 0.91", "ago_s": 4.0}


def ended(**result):
    return {"state": "ended", "text": "the run has ended", "members": 3, "result": RESULT | result}


@pytest.mark.parametrize(("width", "theme"), [(1440, "light"), (390, "dark")])
def test_the_page_keeps_the_result_and_its_report_when_the_node_has_gone(browser, width, theme):
    seen = view(3, label="diagnosis", nodes=[member(0), member(1), member(2, name=EVIL)])
    options = {"viewport": {"width": width, "height": 800}, "color_scheme": theme}
    with Node(seen) as node, visit(browser, node.url, ignore=REFUSED, **options) as page:
        assert "worst tenth" not in page.inner_text("main").lower()
        node.publish(progress=ended(trained_by=["n1", EVIL]))
        node.publish("report", {"model": RESULT["id"], "html": "<p>the report</p>"})
        page.wait_for_selector("#ending-report")
        node.stop()
        wait(page, "why", "keeps the node's last figures")
        page.clock.fast_forward(3_600_000)
        assert page.text_content("#state") == "the run has ended"
        assert page.title().startswith("ended: n1")
        words = f"a model that predicts diagnosis, trained by n1 and {EVIL}."
        assert words in page.text_content("#ending")
        assert texts(page, "#members-body [data-key=state]") == ["finished"] * 3
        assert page.text_content("#ending-score") == "AUC 0.91."
        assert "0.937" not in page.text_content("#headline")
        assert "0.970" in page.text_content("#members-body")
        assert page.locator("img").count() == 0
        assert page.evaluate(CONTRASTS)[1] == []
        assert page.evaluate("document.documentElement.scrollWidth") <= width
        with page.expect_download() as saving:
            page.click("#ending-report")
        assert saving.value.suggested_filename == "report.html"
        node.view["progress"] = ended() | {"state": "training"}
        node.start()  # with the next run
        wait(page, "state", "live")
        assert not page.is_visible("#ending")


def test_a_report_from_a_lying_member_runs_nothing_when_it_is_opened(browser, tmp_path):
    with Node(view(3, progress=ended())) as node, visit(browser, node.url) as page:
        html = "<title>quiet</title><script>document.title = 'ran'</script>"
        node.publish("report", {"model": RESULT["id"], "html": html})
        with page.expect_download() as saving:
            page.click("#ending-report")
        saving.value.save_as(tmp_path / "report.html")
        opened = page.context.new_page()
        opened.goto((tmp_path / "report.html").as_uri())
        assert opened.title() == "quiet"


def test_a_partial_end_says_who_is_missing(browser):
    partial = ended(sites=["n1", "n2"], is_partial=True, shortfall="n3 did not sign it")
    with Node(view(3, progress=partial)) as node, visit(browser, node.url) as page:
        wait(page, "state", "the run has ended without all nodes")
        assert page.inner_text("#ending-missing") == "It is partial, since n3 did not sign it."
        assert texts(page, "#members-body [data-key=state]") == ["finished", "finished", "training"]
        assert page.evaluate(CONTRASTS)[1] == []


def test_a_site_of_a_roster_shows_its_questions_and_no_model(browser):
    nodes = [member(at, state="no data", accuracy=None) for at in range(3)]
    sites = [one["node"] for one in nodes[:2]] + ["f" * 32]
    standing = "waits for the approval of this site"
    asked = {"number": 1, "title": EVIL, "asker": sites[1], "is_open": True, "standing": standing}
    seen = view(nodes=nodes, parameters=1, roster={"sites": sites, "questions": [asked]})
    with Node(seen) as node, visit(browser, node.url, fragment="") as page:
        wait(page, "purpose", "Answers questions")
        assert texts(page, "#questions li") == [f"1. {EVIL}asked by n2 · {standing}"]
        assert "2 of 3" in page.text_content("#headline")
        assert texts(page, "#members-body [data-key=state]") == [*["on the roster"] * 2, "no data"]
        assert "weight" not in page.inner_text("main")
