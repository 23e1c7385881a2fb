"""`p2pfl join` in a real browser, with real nodes: from the first screen to the saved report."""

import csv
import os
import re
import socket
import subprocess
import sys
from contextlib import ExitStack

import pytest

import p2pfl
from p2pfl.products.join_page.server import _assets
from p2pfl.products.roster.questions_folder import Command, QuestionsFolder
from p2pfl.products.study import read_invitation
from p2pfl.storage.state_files import FINISH_REQUEST
from tests.page.visit import CONTRASTS, REFUSED, texts, wait
from tests.products.join_page.studies import MARKUP, SUMS, TABLES, invitation
from tests.products.tables.made_up import patients, write

LOCAL = "--bind", "127.0.0.1", "--no-mdns"
PATIENCE_MS = 150_000


class Sites:
    """A study whose site south is in the browser; north is its host."""

    def __init__(self, folder, stack, values):
        self.folder, self._stack = folder, stack
        with socket.create_server(("127.0.0.1", 0)) as free:
            self._port = free.getsockname()[1]
        self.invitation = folder / "wards.study"
        self.invitation.write_text(invitation(values, [f"127.0.0.1:{self._port}"]))
        for at, name in enumerate(values["sites"]):
            write(folder / f"{name}.csv", patients(300, at))

    def join(self, *arguments, **pipes):
        environment = os.environ | {"XDG_STATE_HOME": str(self.folder), "BROWSER": "true"}
        command = [sys.executable, "-m", "p2pfl", "join", *LOCAL, *arguments]
        process = subprocess.Popen(
            command, cwd=self.folder, env=environment, stdin=subprocess.DEVNULL, **pipes
        )
        self._stack.enter_context(process)
        self._stack.callback(process.terminate)
        return process

    def in_terminal(self, name, *options):
        digest = read_invitation(self.invitation)[0].digest
        port = str(self._port if name == "north" else 0)
        own = "--name", name, "--state-dir", name, "--port", port, "--out", f"{name}.html"
        return self.join(self.invitation, f"{name}.csv", "--approve", digest, *own, *options)

    def in_browser(self, browser, *options):
        process = self.join(*options, stdout=subprocess.PIPE, text=True)
        window = self._stack.enter_context(browser.new_context(reduced_motion="reduce"))
        errors = []
        window.on("weberror", lambda error: errors.append(str(error.error)))
        window.on("console", lambda one: REFUSED in one.text or errors.append(one.text))
        page = window.new_page()
        page.set_default_timeout(PATIENCE_MS)
        page.on("dialog", lambda dialog: dialog.accept())
        page.goto(re.search(r"http\S+", process.stdout.readline())[0])
        return process, page, errors


@pytest.fixture
def stack():
    with ExitStack() as found:
        yield found


def look_at(page):
    """Check what every screen must be, in both themes and at a phone's width."""
    for width, theme in ((390, "dark"), (1100, "light")):
        page.set_viewport_size({"width": width, "height": 800})
        page.emulate_media(color_scheme=theme)
        assert page.evaluate("document.documentElement.scrollWidth") <= width
        assert page.evaluate(CONTRASTS)[1] == []
    assert not re.search("NaN|undefined|null", page.inner_text("main"))
    assert page.locator("img").count() == 0


def tab_to(page, selector):
    page.wait_for_selector(selector)
    for _ in range(12):
        if page.evaluate("(selector) => document.activeElement.matches(selector)", selector):
            return
        page.keyboard.press("Tab")
    pytest.fail(f"the keyboard does not reach {selector}")


def choose_by_keyboard(page, selector, file):
    tab_to(page, selector)
    with page.expect_file_chooser() as choosing:
        page.keyboard.press("Space")
    choosing.value.set_files(file)


def saved(page, folder, act):
    with page.expect_download() as saving:
        act()
    path = folder / saving.value.suggested_filename
    saving.value.save_as(path)
    return path


def test_five_actions_at_the_keyboard_lead_to_the_saved_report(browser, tmp_path, stack):
    sites = Sites(tmp_path, stack, TABLES)
    north = sites.in_terminal("north", "--step-s", "0.01")
    program, page, errors = sites.in_browser(browser, "--step-s", "0.01")
    page.on("filechooser", lambda _: None)  # listens before a key can open one
    choose_by_keyboard(page, "#invitation", sites.invitation)
    wait(page, "purpose", f"Who falls ill? {MARKUP}")
    tab_to(page, "[value=north]")
    page.keyboard.press("ArrowDown")
    choose_by_keyboard(page, "#table", tmp_path / "south.csv")
    wait(page, "terms", "south.csv fits, with 300 rows")
    look_at(page)
    tab_to(page, "#approve")
    page.keyboard.press("Enter")
    wait(page, "run-title", "Training together")
    assert texts(page, "#run-sites li") == ["northhere", "souththis computer"]
    look_at(page)
    with page.context.expect_page() as opening:
        page.click("#dashboard")
    dashboard = opening.value
    dashboard.set_default_timeout(PATIENCE_MS)
    wait(dashboard, "headline", "result so far")
    assert dashboard.url.split("/")[2] != page.url.split("/")[2]

    (tmp_path / "north" / FINISH_REQUEST).touch()
    page.bring_to_front()
    page.wait_for_selector("#run", state="hidden")
    assert "predicts state, trained by north and south" in page.text_content("#result")
    look_at(page)
    tab_to(page, '[data-save="report.html"]')
    report = saved(page, tmp_path, lambda: page.keyboard.press("Enter"))
    assert report.name == "wards-report.html"
    assert north.wait(60) == 0
    model_id = re.search(r"It is model (\w+)", dashboard.text_content("#ending"))[1]
    assert model_id in report.read_text()
    assert model_id in (tmp_path / "north.html").read_text()
    assert dashboard.text_content("#state") == "the run has ended"
    assert (
        model_id
        in saved(dashboard, tmp_path, lambda: dashboard.click("#ending-report")).read_text()
    )

    model = saved(page, tmp_path, lambda: page.click("text=Save the model"))
    cases = write(tmp_path / "new.csv", [{"age": age, "ward": "east"} for age in (22, 78)])
    predicted = saved(page, tmp_path, lambda: page.set_input_files("#cases", cases))
    rows = list(csv.DictReader(predicted.read_text().splitlines()))
    assert [row["prediction"] for row in rows] == p2pfl.load(model).predict(cases).tolist()
    page.set_input_files("#cases", write(tmp_path / "other.csv", [{"age": 1, "colour": "red"}]))
    wait(page, "predicting", "other.csv: it has no column 'ward'")
    page.click("#delete")
    wait(page, "kept-text", "has been deleted")
    assert list(tmp_path.glob("p2pfl/**/south.csv")) == []
    page.click("#quit")
    assert program.wait(60) == 0
    assert errors == []


def test_a_site_reads_out_its_digits_and_answers_questions(browser, tmp_path, stack):
    sites = Sites(tmp_path, stack, SUMS)
    others = {name: QuestionsFolder(tmp_path / name) for name in ("north", "west")}
    for name in others:
        sites.in_terminal(name, "--stay", "--approve-all")
    program, page, errors = sites.in_browser(browser)
    page.set_input_files("#invitation", sites.invitation)
    page.check("[value=south]")
    page.set_input_files("#table", tmp_path / "south.csv")
    page.click("#approve")
    page.wait_for_selector("#digits-north")
    with page.context.expect_page() as opening:
        page.click("#dashboard")
    wait(opening.value, "progress", "making sure who is there")
    opening.value.close()
    assert page.title().startswith("Your turn")
    while not all(one.status().roll_call.digits for one in others.values()):
        page.wait_for_timeout(200)
    digits = {name: one.status().roll_call.digits for name, one in others.items()}
    digits["south"] = page.text_content("#digits")
    page.fill("#digits-north", f"{(int(digits['north'].replace(' ', '')) + 1) % 10**6:06}")
    page.keyboard.press("Enter")
    page.wait_for_selector("#heard .problem:not(:empty)")
    look_at(page)
    page.fill("#digits-north", digits["north"])
    page.keyboard.press("Enter")
    page.wait_for_selector("#digits-west:focus")
    page.keyboard.type(f"{digits['west']}\n")
    for name, folder in others.items():
        for other in digits.keys() - {name}:
            assert not folder.send(Command(verb="confirm", site=other, digits=digits[other])).error
    wait(page, "result-title", "1 question is answered")
    assert "odds ratio" in texts(page, ".answer thead th")
    assert texts(page, ".answer tbody th") == ["age, per 10"]

    asked = Command(verb="ask", program="regress", arguments={"columns": ["ward"]})
    assert not others["north"].send(asked).error
    page.wait_for_selector(".question button.button")
    look_at(page)
    page.click(".question button.button")
    wait(page, "result-title", "2 questions are answered")
    report = saved(page, tmp_path, lambda: page.click("text=Save the report")).read_text()
    assert all(words in report for words in ("age", "ward = "))
    with page.context.expect_page() as opening:
        page.click("#dashboard")
    wait(opening.value, "questions-list", "a regression of ward")
    look_at(opening.value)
    opening.value.close()
    page.click("#stop")
    wait(page, "run-title", "Paused")
    look_at(page)
    program.terminate()
    assert program.wait(60) == 0
    assert errors == []


def test_a_question_with_a_warning_is_approved_only_with_that_warning_ticked(browser):
    question = {"number": 3, "title": MARKUP, "asker": "north", "standing": "waits", "table": []}
    question |= {
        "state": "unapproved",
        "description": [],
        "sentences": [],
        "warnings": ["few rows"],
    }
    joined = {key: [] for key in ("terms", "sites", "warnings", "notes")}
    joined |= dict.fromkeys(("name", "site", "table", "title", "text", "purpose", "folder"), "x")
    joined |= {"phase": "running", "is_running": True, "questions": [question]}
    sent = []

    def answer(route):
        path = route.request.url.rpartition("/")[2]
        if path == "answer":
            sent.append(route.request.post_data_json)
        if path in ("state", "answer"):
            route.fulfill(json={"serial": 0, "joined": joined})
        else:
            file = _assets()[path or "index.html"]
            route.fulfill(body=file.data, content_type=file.content_type)

    with browser.new_context() as window:
        window.route("**/*", answer)
        page = window.new_page()
        page.goto("http://127.0.0.1:4000/")
        page.click(".question button.button")
        wait(page, "questions", "Please read the warning")
        page.check(".question [type=checkbox]")
        question["warnings"] = ["a single row"]
        wait(page, "questions", "single row")
        assert (page.is_checked(".question [type=checkbox]"), sent) == (False, [])
        look_at(page)
        page.check(".question [type=checkbox]")
        with page.expect_response("**/answer"):
            page.click(".question button.button")
    assert sent == [{"verb": "approve", "number": 3, "accepts": ["a single row"]}]
