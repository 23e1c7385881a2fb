"""The page of a node in a real browser: what it shows, to whom, and what it withstands."""

from __future__ import annotations

import re
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

import p2pfl.dashboard
from p2pfl.core.wire.messages import Status
from p2pfl.dashboard.view import FIELDS
from p2pfl.products.tables.analytics.findings import Metrics, Scores
from tests.page.node import EVIL, NOW, Node, happened, member, merge, view
from tests.page.visit import CONTRASTS, REFUSED, texts, visit, wait
from tests.products.tables.analytics.published import documents, report_on
from tests.products.tables.made_up import patients

ASSETS = Path(p2pfl.dashboard.__file__).parent / "assets"
WRONG = re.compile("NaN|undefined|null|Infinity")


def names(page: Any) -> list[str]:
    return texts(page, "#nodes-body button")


# --- content -------------------------------------------------------------------------------------


def test_the_page_opens_on_the_run_and_has_the_protocol_one_click_away(browser: Any) -> None:
    seen = view(3, label=EVIL, classes="benign, malignant")
    with Node(seen) as node, visit(browser, node.url, fragment="") as page:
        text = page.inner_text("body")
        for shown in (
            "This swarm is open",
            f"Predicts {EVIL}",
            "benign",
            "Training",
            "0.937",
            "n3",
        ):
            assert shown in text
        assert not re.search(r"start \d|staleness|consensus|own steps", text, re.I)
        result = {"id": "3fa91c0b22de", "sites": ["n1", EVIL], "score": "AUC 0.91", "ago_s": 4.0}
        text = "training at 2 sites; `p2pfl finish` ends it, not `<b>site-1</b>`"
        run = {"state": "training", "text": text, "members": 3, "result": result}
        node.publish(progress=run)
        wait(page, "headline", "confirmed by 2 nodes")
        node.publish(progress=run, is_keyed=True)
        wait(page, "headline", "signed by 2 nodes")
        wait(page, "progress", "training at 2 nodes; p2pfl finish ends it, not `<b>site-1</b>`")
        assert page.locator("#progress *").all_text_contents() == ["p2pfl finish"]
        assert "signed by 2 nodesAUC 0.91 · model 3fa91c0b22de" in page.text_content("#headline")
        assert not page.is_visible("#open")
        assert page.locator("img").count() == 0
        page.click("#protocol > summary")
        page.wait_for_selector("#graph .node")
        assert page.url.endswith("#protocol")


def test_the_first_table_has_the_own_models_score_and_the_id_that_commands_take(browser) -> None:
    seen = view(nodes=[member(0), member(1, name="n1", own_accuracy=0.125)])
    seen["fields"] = [field._asdict() for field in FIELDS]
    with Node(seen) as node, visit(browser, node.url, fragment="") as page:
        wait(page, "members-note", "own model")
        assert texts(page, "#members-body [data-key=own_accuracy]") == ["–", "0.125"]
        assert texts(page, "#members-body [data-key=id]") == ["00000000", "9e3779b1"]


@pytest.mark.parametrize("width", [960, 1100, 1440])
def test_the_first_table_shows_all_its_columns_on_a_laptop(browser, width):
    row = {"own_accuracy": 0.5, "alarm": "score fell", "version": "0.17.0", "overloaded": True}
    seen = view(nodes=[member(0), member(1, name="camera-in-the-hall", **row)])
    seen["fields"] = [field._asdict() for field in FIELDS]
    size = {"width": width, "height": 800}
    with Node(seen) as node, visit(browser, node.url, fragment="", viewport=size) as page:
        wait(page, "members-body", "score fell")
        box = page.locator(".wide:has(.members)")
        assert box.evaluate("box => box.scrollWidth - box.clientWidth") == 0


def test_the_page_of_a_table_compares_each_site_with_itself_alone(browser: Any) -> None:
    both = {"swarm": Metrics(auc=0.9), "alone": Metrics(auc=0.8), "gain": 0.1, "margin": 0.02}
    scores = Scores(task="classification", rows=400, **both)
    report = report_on(documents("n1", patients(200), scores)).model_dump(mode="json")
    seen = view(2, swarm=report["swarm"])
    report["sites"][0]["node"] = seen["node"]
    with Node(seen) as node, visit(browser, node.url, fragment="") as page:
        page.route("**/v1/data", lambda route: route.fulfill(json=report))
        node.publish(has_tables=True)
        wait(page, "headline", "together is clearly better at 1 of 1")
        assert page.text_content("#purpose") == "Predicts state"
        assert texts(page, "#members-body tr") == [
            "n1training2000.8000.9001 s ago00000000",
            "n2training–––1 s ago9e3779b1",
        ]
        assert "AUC together0.900mean of 1 live model" in page.text_content("#headline")
        result = {"id": "3fa91c0b22de", "sites": ["n1"], "score": "AUC 0.91", "ago_s": 4.0}
        node.publish(progress={"state": "ended", "text": "ended", "members": 1, "result": result})
        wait(page, "ending", "AUC 0.91")
        wait(page, "headline", "at 1 of 1 node")
        assert "AUC" not in page.text_content("#headline"), "the result has one score"
        assert "live model" in page.text_content("#members-note")


def test_the_page_shows_nodes_exchanges_and_unknown_fields(browser: Any) -> None:
    heat = {"key": "heat", "title": "heat", "meaning": "of its processor", "format": "count"}
    seen = view(6, incompatible={"192.168.1.77:4000": "is of another swarm: 'kitchen'"})
    seen["fields"].insert(2, heat)
    seen["nodes"] = [one | {"heat": 1061} for one in seen["nodes"]]
    with Node(seen) as node, visit(browser, node.url) as page:
        assert page.title() == "n1 · 6 nodes · p2pfl"
        assert "digits-at-home" in page.text_content("header")
        assert page.locator("#graph .node").count() == 6
        assert texts(page, "#nodes-head th")[:4] == ["node", "state", "heat", "heard"]
        assert page.text_content("#nodes-body td:nth-child(3)") == "1,061"
        assert "heat1,061" in page.text_content("#details")
        assert "of another swarm" in page.text_content("#incompatible")
        assert "n2 ok: mixed with weight 0.5 (outgoing)" in page.text_content("#merges")
        assert texts(page, "#staleness tr")[-1] == "2 or more1"


def test_events_appear_at_once_and_an_edge_lights_up_and_fades(browser: Any) -> None:
    with Node(view(3)) as node, visit(browser, node.url) as page:
        peer = node.view["nodes"][1]["node"]
        for is_accepted, kind in ((True, "good"), (False, "bad")):
            node.publish("merge", merge(peer, ago_s=-1, is_accepted=is_accepted))
            page.wait_for_selector(f".lit .{kind}", state="attached")
            page.clock.fast_forward(2000)
            page.wait_for_selector(".lit path", state="detached")
        node.publish("timeline", happened("dead", peer, "no answer to 3 probes"))
        wait(page, "timeline", "n2 dead: no answer to 3 probes")


def test_nodes_that_left_are_grey_and_dead_ones_red(browser: Any) -> None:
    gone = [member(1, state="left"), member(2, state=str(Status.DEAD))]
    with Node(view(nodes=[member(0), *gone])) as node, visit(browser, node.url) as page:
        assert texts(page, "#states li") == ["training 1", "left 1", "dead 1"]
        assert "2 gone" in page.text_content("#glance")
        colour = "([where, kind]) => getComputedStyle(document.querySelector(where))[kind]"
        bad = page.evaluate(colour, ['tr[data-state="dead"] [data-key="state"]', "color"])
        assert page.evaluate(colour, ['.node[data-state="dead"] path', "fill"]) == bad
        for where, kind in (("tr", "color"), (".node", "fill")):
            inner = "[data-key=state]" if where == "tr" else "path"
            assert page.evaluate(colour, [f'{where}[data-state="left"] {inner}', kind]) != bad


def test_details_follow_the_pointer_and_stay_with_the_chosen(browser: Any) -> None:
    with Node(view()) as node, visit(browser, node.url) as page:
        second = f'.node[data-node="{node.view["nodes"][1]["node"]}"]'
        assert page.text_content("#details-name") == "n1"
        page.hover(f"{second} path")
        wait(page, "details-name", "n2")
        page.mouse.move(700, 20)
        wait(page, "details-name", "n1")
        page.click(f"{second} path")
        page.mouse.move(700, 20)
        page.wait_for_selector("tr.is-chosen [aria-pressed=true] >> text=n2")
        assert page.text_content("#details-name") == "n2"


def test_the_table_sorts_by_every_column_with_unknown_values_last(browser: Any) -> None:
    invented = [member(at, name=f"a{at}", state="only heard of", accuracy=0.01) for at in (5, 6)]
    silent = dict.fromkeys(("accuracy", "loss", "age", "told_ago_s", "heard_ago_s"))
    nodes = [member(0), member(1, **silent), member(2, throttled="quiet hours"), *invented]
    with Node(view(nodes=nodes, unlisted=312)) as node, visit(browser, node.url) as page:
        assert "314 only heard of" in page.text_content("#glance")
        assert page.text_content("#unlisted") == "and 312 more that were only heard of"
        for column in page.locator("#nodes-head th").all()[:14]:
            ways = []
            for _ in range(2):
                column.locator("button").press("Enter")
                ways.append(column.get_attribute("aria-sort"))
                assert set(names(page)[:3]) == {"n1", "n2", "n3"}
                if column.get_attribute("data-key") in silent:
                    assert names(page)[2] == "n2"
            assert sorted(ways) == ["ascending", "descending"]
        page.fill("#filter", "quiet hours")
        assert names(page) == ["n3"]
        assert page.text_content("#found") == "1 of 5"


# --- reconnection --------------------------------------------------------------------------------


def test_the_page_survives_a_restart_of_its_node_with_all_it_knew(browser: Any) -> None:
    with Node(view()) as node, visit(browser, node.url, ignore=REFUSED) as page:
        node.stop()
        wait(page, "state", "no answer from the node: trying again")
        assert page.title().startswith("× not live")
        assert names(page), "what was known stays to be read"
        again = {"incarnation": 2, "started": NOW + 5, "at": NOW + 9, "merges": [], "timeline": []}
        node.view |= {**again, "curves": {"nodes": {}, "overall": [[NOW + 9, 0.5, 0.4, 3]]}}
        node.start()
        page.clock.fast_forward(1000)
        wait(page, "facts", "start 2")
        assert "start 1" in page.text_content("#timeline")
        # the curve goes back to before the restart
        wait(page, "figure-accuracy", "mean 0.500")
        page.press("#figure-accuracy input", "Home")
        wait(page, "figure-accuracy", "mean 0.150")


def test_timeouts_refusals_and_overload_are_distinguished(browser: Any) -> None:
    with Node(view()) as node, visit(browser, node.url, ignore=REFUSED) as page:
        node.is_silent = True
        page.clock.fast_forward(5000)
        wait(page, "why", "timed out")
        for status, body, shown in ((403, EVIL, EVIL), (500, "", "it answers 500")):
            node.refusal = status, body
            page.clock.fast_forward(11_000)
            wait(page, "state", "the node refuses this page")
            wait(page, "why", shown)
        # without a free stream the page asks for views
        node.refusal, node.view["swarm"] = (503, "too many"), "attic"
        page.clock.fast_forward(1000)
        wait(page, "why", "too many pages are open")
        wait(page, "swarm", "attic")
        node.refusal, node.is_silent = None, False
        page.clock.fast_forward(1000)
        page.wait_for_function("() => document.getElementById('why').textContent === ''")
        node.publish(format=2)
        wait(page, "why", "reload the page")


def test_throttling_and_warnings_are_shown_while_they_last(browser: Any) -> None:
    with Node(view()) as node, visit(browser, node.url) as page:
        assert not page.is_visible("section.held")
        node.publish(throttled=["training paused"], warnings=["another runs as this node"])
        page.wait_for_selector("#throttled >> text=training paused")
        page.wait_for_selector("#warnings >> text=another runs as this node")
        node.publish(absences=["keeping classes of <b>anna</b>"])
        page.wait_for_selector("#absences >> text=keeping classes of <b>anna</b>")
        node.publish(alarms=["<b>ben</b>: score fell"])
        page.wait_for_selector("#alarms >> text=<b>ben</b>: score fell")
        node.publish(throttled=[], warnings=[])
        page.wait_for_selector("#throttled", state="hidden")


# --- whatever is missing ------------------------------------------------------------------------


def test_missing_data_has_placeholders(browser: Any) -> None:
    kinds = ("staleness", "rates", "links", "merges", "timeline", "curves")
    figures = ("accuracy", "loss", "age", "cycles", "told_ago_s", "heard_ago_s", "name", "address")
    nodes = [member(0, **dict.fromkeys(figures))]
    with Node(view(nodes=nodes, **dict.fromkeys(kinds))) as node, visit(browser, node.url) as page:
        assert "p2pfl node" in page.text_content("#no-nodes")
        assert "nobody to mix with" in page.text_content("#glance")
        for name in ("accuracy", "distance", "traffic"):
            assert page.is_visible(f"#figure-{name} .empty"), name
        assert page.locator(".nothing:visible").count() == 4
        assert not WRONG.search(page.inner_text("body"))


# --- accessibility -------------------------------------------------------------------------------


@pytest.mark.parametrize("count", [1, 20, 300])
def test_the_page_has_enough_contrast_and_fits_every_width(browser: Any, count: int) -> None:
    long = member(count, name="a" * 64, throttled="b" * 160, state="throttled")
    nodes = [*(member(at) for at in range(count)), long, member(count + 1, state="suspect")]
    seen = view(
        count, nodes=nodes, incompatible={"192.168.1.200:4000": "c" * 160}, throttled=["d" * 160]
    )
    with Node(seen) as node, visit(browser, node.url, reduced_motion="reduce") as page:
        assert page.locator("#graph .node").count() == count + 2
        assert page.evaluate("document.getAnimations().length") == 0
        for theme in ("dark", "light"):
            page.select_option("#theme", theme)
            found, low = page.evaluate(CONTRASTS)
            assert found > 100
            assert low == []
        for width in (360, 800, 1280):
            page.set_viewport_size({"width": width, "height": 900})
            clipped = page.evaluate(
                "[...document.querySelectorAll('main *')].filter(e => !e.closest('svg, .wide') &&"
                " e.getBoundingClientRect().right > innerWidth + 0.5).map(e => e.outerHTML)"
            )
            assert clipped == []
            assert page.evaluate("document.documentElement.scrollWidth") <= width


def test_dark_follows_the_system_and_the_choice_is_remembered(browser: Any) -> None:
    paper = "getComputedStyle(document.body).backgroundColor"
    with Node(view()) as node, visit(browser, node.url, color_scheme="dark") as page:
        dark = page.evaluate(paper)
        page.emulate_media(color_scheme="light")
        assert page.evaluate(paper) != dark
        page.select_option("#theme", "dark")
        page.reload()
        assert page.input_value("#theme") == "dark"
        assert page.evaluate(paper) == dark


def test_the_page_works_with_keyboards_and_screen_readers(browser: Any) -> None:
    with Node(view()) as node, visit(browser, node.url) as page:
        for name, expected in (
            ("accuracy", r"mean 0\.\d{3}"),
            ("distance", r"distance \d"),
        ):
            page.focus(f"#figure-{name} input")
            read = []
            for _ in range(2):
                page.keyboard.press("ArrowLeft")
                read.append(page.get_attribute(f"#figure-{name} input", "aria-valuetext"))
            assert re.match(rf"\d\d:\d\d:\d\d: {expected}", read[0]), read
            assert read[0] != read[1]
        page.locator("#nodes-body button").nth(2).press("Enter")
        page.wait_for_selector(".node.is-chosen")
        assert page.text_content("#details-name") == "n3"
        for landmark in ("banner", "main", "contentinfo", "complementary"):
            assert page.get_by_role(landmark).count() == 1, landmark
        nameless = page.evaluate(
            "[...document.querySelectorAll('[role=img], section, input, select, button')]"
            ".filter(e => !e.ariaLabel && !e.getAttribute('aria-labelledby') && !e.labels?.length"
            " && !e.textContent.trim() && e.checkVisibility()).map(e => e.outerHTML)"
        )
        assert nameless == []


# --- what strangers may do ----------------------------------------------------------------------


def test_untrusted_text_is_never_markup(browser: Any) -> None:
    evil = member(1, name=EVIL, state=EVIL, throttled=EVIL, refusals={EVIL: 2, "__proto__": 1})
    shown = {"incompatible": {EVIL: EVIL}, "timeline": [happened(EVIL, evil["node"], EVIL)]}
    seen = view(nodes=[member(0), evil], throttled=[EVIL], swarm=EVIL, fault_model=EVIL, **shown)
    with Node(seen) as node, visit(browser, node.url) as page:
        page.click(f'.node[data-node="{evil["node"]}"] path')
        wait(page, "details-name", EVIL)
        for part in ("swarm", "facts", "incompatible", "throttled", "timeline", "nodes-body"):
            assert EVIL in page.text_content(f"#{part}"), part
        assert page.locator("img, iframe, object, embed, form").count() == 0
        assert page.locator("script").count() == 1


def test_the_page_has_no_inline_code_and_no_external_resources() -> None:
    html = (ASSETS / "index.html").read_text()
    assert not re.findall(r"<script(?![^>]*\bsrc=)|\bstyle=|\bon[a-z]+=|javascript:", html)
    for path in ASSETS.iterdir():
        text = path.read_text().replace("http://www.w3.org/2000/svg", "")
        words = r"innerHTML|outerHTML|insertAdjacentHTML|document\.write|\beval\b|new Function"
        assert not re.findall(rf"https?://|//cdn|@import|{words}", text), path.name


# --- its modules, where a picture would not show a mistake ----------------------------------------


def test_curves_events_and_links_are_bounded(browser: Any) -> None:
    code = """async () => {
      const m = await import("/assets/swarm.js");
      const s = new m.Swarm();
      let curve = [[1, 0.1], [2, 0.2]];
      const corrected = m.appended(curve, [[2, 0.25], [3, 0.3]]);
      for (let at = 3; at < 3000; at += 1) curve = m.appended(curve, [[at]]);
      for (let at = 0; at < 500; at += 1) s.note("timeline", { at, kind: "joined", node: "a" });
      s.note("timeline", { at: 499, kind: "joined", node: "a" });
      s.note("timeline", { at: 450.5, kind: "dead", node: "a" });
      const told = [[100, 30], [101, 0.5], [102, 1.7], [170, 69.5], [300, 300]];
      const news = told.map(([at, ago_s]) => {
        const links = [{ a: "a", b: "b", ago_s }];
        const lit = s.take({ at, node: "a", swarm: "r", nodes: [], links }).length;
        return [lit, s.links.size];
      });
      const nodes = { aaaaaa: "pi", bbbbbb: "pi", c: "x" };
      s.setNames(Object.entries(nodes).map(([node, name]) => ({ node, name })));
      return [corrected, curve.map(([at]) => at), s.timeline.map(({ at }) => at), news,
        ["aaaaaa", "c", "dddddddddd"].map((id) => s.nameOf(id))];
    }"""
    with Node(view()) as node, visit(browser, node.url) as page:
        corrected, curve, times, news, called = page.evaluate(code)
    assert corrected == [[1, 0.1], [2, 0.25], [3, 0.3]]
    assert (len(curve) <= 800, curve[0], curve[-1]) == (True, 1, 2999)
    assert curve == sorted(set(curve))
    assert len(times) == 200
    assert times == sorted(set(times), reverse=True)
    assert 450.5 in times
    assert news == [[0, 1], [1, 1], [0, 1], [0, 0], [0, 0]]
    assert called == ["pi aaaa", "x", "dddddddd"]


def test_ticks_are_few_and_nodes_are_placed_inside_and_apart(browser: Any) -> None:
    code = """async ([ranges, sizes]) => {
      const [chart, graph, format] = await Promise.all(
        ["chart", "graph", "format"].map((name) => import(`/assets/${name}.js`)));
      return [ranges.map(([kind, low, high]) => chart[kind](low, high)),
        sizes.map((size) => graph.places(...size)),
        [0, 999, 38412, 3e12].map(format.write.bytes),
        [0, 0.004, 2.34, 600].map(format.write.seconds)];
    }"""
    ranges = [("ticks", low, high) for low, high in ((0, 1), (0, 1e-6), (-0.6, 4.6), (0, 52_000))]
    ranges += [("logTicks", low, high) for low, high in ((0.3, 5), (1e-12, 1e6), (0.9, 1.1))]
    sizes = [(count, *box) for count in (1, 2, 20, 61, 1000) for box in ((800, 480), (330, 352))]
    with Node(view()) as node, visit(browser, node.url) as page:
        ticks, plans, volumes, spans = page.evaluate(code, [ranges, sizes])
    for (_, low, high), values in zip(ranges, ticks, strict=True):
        assert 2 <= len(values) <= 11, (low, high, values)
        assert all(low <= one <= high * (1 + 1e-9) for one in values)
        assert all(a < b for a, b in pairwise(values))
    for (count, width, height), plan in zip(sizes, plans, strict=True):
        at = [complex(place["x"], place["y"]) for place in plan["places"]]
        radius = plan["radius"]
        assert len(at) == count
        assert all(
            radius < p.real < width - radius and radius < p.imag < height - radius for p in at
        )
        assert all(abs(p - q) > 1.2 * radius for i, p in enumerate(at) for q in at[:i])
    assert volumes == ["0 B", "999 B", "38.4 kB", "3 TB"]
    assert spans == ["0 s", "4 ms", "2.3 s", "10 min"]


def test_the_focus_stays_in_a_row_that_the_sorting_moves(browser: Any) -> None:
    with Node(view(3)) as node, visit(browser, node.url) as page:
        page.click("#nodes-head [data-key=accuracy] button")
        page.get_by_role("button", name="n3", exact=True).focus()
        node.publish(nodes=[member(0), member(1), member(2, accuracy=0.99)])
        wait(page, "nodes-body", "0.990")
        assert names(page)[0] == page.evaluate("document.activeElement.textContent") == "n3"
