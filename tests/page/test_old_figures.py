"""Figures say how old they are, and of which model; all of it fits a phone."""

import pytest

from p2pfl.dashboard.view import FIELDS
from tests.page.node import EVIL, NOW, Node, member, view
from tests.page.visit import CONTRASTS, REFUSED, texts, visit, wait

PHONE = {"width": 360, "height": 700}
HOST = "ip-10-0-143-201.eu-central-1.compute.internal"
BOXES = "(all) => all.map((one) => one.getBoundingClientRect().toJSON())"


@pytest.mark.parametrize("state", ["training", "leaving"])
def test_without_its_node_a_phone_shows_the_age_of_the_figures_and_charts_stand_still(
    browser, state
):
    seen = view(2, nodes=[member(0, state=state), member(1)])
    with Node(seen) as node, visit(browser, node.url, ignore=REFUSED, viewport=PHONE) as page:
        node.stop()
        wait(page, "members-head", "last state")
        axis = texts(page, "#figure-accuracy svg text")
        page.clock.fast_forward(600_000)
        wait(page, "since", "10 min old")
        wait(page, "members-body", "10 min ago")
        assert texts(page, "#figure-accuracy svg text") == axis
        assert "p2pfl page prints it" in page.text_content("#why")
        page.evaluate("scrollTo(0, 2000)")
        box = page.locator("#since").bounding_box()
        assert 0 < box["y"] < PHONE["height"] - box["height"]
        assert page.evaluate(CONTRASTS)[1] == []
        node.start()
        page.clock.fast_forward(1000)
        page.wait_for_selector("html[data-state=live]:not([data-old])")
        assert page.text_content("#since") == ""


def test_the_page_gives_the_reason_of_a_proxy(browser):
    with Node(view(2)) as node, visit(browser, node.url, ignore=REFUSED) as page:
        node.refusal = 502, EVIL
        page.clock.fast_forward(5000)
        wait(page, "why", EVIL)


def test_each_accuracy_says_which_model_it_is_of(browser):
    earlier = member(1, scored_model="shared", scores_earlier=True)
    scored = "of the earlier model 'shared' at 1 of 2 nodes"
    seen = view(2, nodes=[member(0, scored_model="mean"), earlier], scored=scored)
    with Node(seen) as node, visit(browser, node.url) as page:
        for part in ("headline", "glance", "figure-accuracy"):
            assert scored in page.text_content(f"#{part}"), part
        assert texts(page, "#members-body [data-key=scored_model]") == ["mean", "shared"]


@pytest.mark.parametrize("width", [360, 1440])
def test_names_are_whole_in_the_graph_and_in_the_tables(browser, width):
    names = ["anna", "clara", HOST, "x" * 64, HOST.upper(), "boris"]
    seen = view(nodes=[member(at, name=name) for at, name in enumerate(names)])
    options = {"viewport": PHONE | {"width": width}, "reduced_motion": "reduce"}
    with Node(seen) as node, visit(browser, node.url, **options) as page:
        assert sorted(texts(page, "#graph text")) == sorted(names)
        (graph,) = page.locator("#graph").evaluate_all(BOXES)
        for box in page.locator("#graph text").evaluate_all(BOXES):
            assert graph["left"] <= box["left"] < box["right"] <= graph["right"]
            assert graph["top"] <= box["top"] < box["bottom"] <= graph["bottom"]
        cut = "(all) => all.filter((one) => one.scrollWidth > one.clientWidth + 1).length"
        assert page.locator("td[data-key=name], td[data-key=name] button").evaluate_all(cut) == 0


def test_a_phones_table_shows_the_accuracy_that_it_scrolls_and_each_focused_button(browser):
    seen = view(nodes=[member(0), member(1, name=HOST, state="locked out")])
    seen["fields"] = [field._asdict() for field in FIELDS]
    with Node(seen) as node, visit(browser, node.url, viewport=PHONE) as page:
        (box,) = page.locator(".wide:has(.nodes)").evaluate_all(BOXES)
        cells = page.locator(".nodes td[data-key=accuracy] bdi").evaluate_all(BOXES)
        assert max(cell["right"] for cell in cells) <= box["right"]
        assert page.is_visible(".wide:has(.nodes) + .more-columns")
        buttons = page.locator("#nodes-head button")
        buttons.last.focus()
        for _ in range(buttons.count() - 2):
            page.keyboard.press("Shift+Tab")
            pinned, focused = page.locator("#nodes-head th:first-child, :focus").evaluate_all(BOXES)
            assert focused["left"] >= pinned["right"]


def test_each_figure_reaches_the_line_although_the_next_second_may_never_come(browser):
    with Node(view(2)) as node, visit(browser, node.url) as page:
        page.evaluate("performance.now = () => 0")
        lines = set()
        for at, accuracy in (NOW + 0.2, 0.6), (NOW + 0.4, 0.5):
            node.publish(at=at, curves={"nodes": {}, "overall": [[at, accuracy, 0, 3]]})
            wait(page, "figure-accuracy", f"mean {accuracy:.3f}")
            lines.add(page.get_attribute("#figure-accuracy path.whole-0", "d"))
        assert len(lines) == 2
