"""The join page's guards and its steps up to the approval, without a browser."""

import io
import os
import socket
import tempfile
from contextlib import asynccontextmanager
from pathlib import Path

import aiohttp
import pytest
from yarl import URL

from p2pfl.lan.credentials.invitation import STUDY_FILE_BYTES_MAX
from p2pfl.machine.worker import background
from p2pfl.products.join_page import participation
from p2pfl.products.join_page.one_instance import Instance
from p2pfl.products.join_page.server import JoinPage
from p2pfl.products.study.approval import read_approval
from tests.products.join_page.studies import TABLES, invitation
from tests.products.roster.clinics import until
from tests.products.tables.made_up import patients, write

STATE = Path("home", "p2pfl", "wards-study", "south")


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "home"))
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "temporary"))
    (tmp_path / "temporary").mkdir()
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def started(monkeypatch):
    """The arguments of the nodes that the page starts; each fails at once."""
    found = []

    class Failing:
        exit_status, is_stopped = 2, False

        def __init__(self, arguments, log):
            found.append(arguments)
            log.write_text("p2pfl: port 4000 is in use\n")

        async def stop(self):
            pass

    monkeypatch.setattr(participation, "NodeProcess", Failing)
    return found


class Visitor:
    def __init__(self, page, client):
        self.page, self.client = page, client
        self.origin = str(URL(page.url).origin())

    async def send(self, path, data=None, name="", **fields):
        """The new state, or the sentence of a refusal."""
        body = {"json": fields} if data is None else {"data": data, "params": {"name": name}}
        headers = {"Origin": self.origin}
        async with self.client.post(self.page.url + path, headers=headers, **body) as answer:
            assert answer.status in (200, 400)
            return await (answer.json() if answer.ok else answer.text())

    async def choose(self, text=None, table=None, name="patients.csv"):
        await self.send("invitation", (text or invitation()).encode(), "wards.study")
        await self.send("site", site="south")
        table = table or write(Path("patients.csv"), patients(60)).read_bytes()
        return await self.send("table", table, name)


@asynccontextmanager
async def visiting(**own):
    page = JoinPage({"mdns": False, **own})
    async with background(page=page.serve()), aiohttp.ClientSession() as client:
        yield Visitor(page, client)


async def test_only_the_page_itself_can_read_or_send():
    async with visiting() as visitor:
        page, origin = visitor.page, visitor.origin

        async def status(method, url, **headers):
            async with visitor.client.request(method, url, headers=headers, data=b"{}") as answer:
                return answer.status

        assert origin.startswith("http://127.0.0.1:")
        assert await status("POST", f"{page.url}site", Origin=origin) == 200
        assert await status("POST", f"{page.url}site") == 403
        for other in ("http://127.0.0.1:1", "https://example.org", "null"):
            assert await status("POST", f"{page.url}site", Origin=other) == 403
        assert await status("POST", f"{origin}/guess/site", Origin=origin) == 403
        assert await status("GET", f"{origin}/guess/state") == 403
        assert await status("GET", f"{page.url}state", Host="example.org") == 403
        assert await status("GET", f"{page.url}quit") == 405
        once = page.once()
        assert [await status("GET", once), await status("GET", once)] == [200, 403]


async def test_nothing_is_sent_or_kept_before_the_approval():
    with socket.create_server(("127.0.0.1", 0)) as host:
        host.setblocking(False)
        async with visiting() as visitor:
            state = await visitor.choose(invitation(hosts=[f"127.0.0.1:{host.getsockname()[1]}"]))
            assert "Leaves" in dict(state["terms"])
            assert not any(names for _, _, names in os.walk("temporary") if os.name == "posix")
        with pytest.raises(BlockingIOError):
            host.accept()
    assert [name for _, _, names in os.walk(".") for name in names] == ["patients.csv"]


async def test_an_approval_counts_only_for_the_screen_that_was_shown(started):
    async with visiting() as visitor:
        first = await visitor.choose()
        second = await visitor.choose(invitation(purpose="Something else."))
        assert "read it again" in await visitor.send("approve", shown=first["shown"])
        assert (read_approval(STATE), started) == (None, [])
        joined = (await visitor.send("approve", shown=second["shown"]))["joined"]
    assert read_approval(STATE).digest in joined["terms"][0][1][0]
    assert "--approve" not in started[0]
    assert (joined["phase"], joined["text"]) == ("failed", "port 4000 is in use")


async def test_a_study_with_code_is_never_approved(started):
    code = {"task": "task.py", "task_file": {"text": "open('ran', 'w')\n"}}
    values = {key: TABLES[key] for key in ("name", "purpose", "sites")} | code
    async with visiting() as visitor:
        state = await visitor.choose(invitation(values))
        assert "this page never approves one" in state["study"]["needs_terminal"]
        assert state["terms"] is None
        assert isinstance(await visitor.send("approve", shown=state["shown"]), str)
    assert (read_approval(STATE), started) == (None, [])
    assert not Path("ran").exists()  # noqa: ASYNC240


async def test_bad_files_get_one_sentence_and_withdraw_the_screen():
    async with visiting() as visitor:
        shown = (await visitor.choose())["shown"]
        assert "task.py is no table" in await visitor.send("table", b"import os", "task.py")
        assert "read it again" in await visitor.send("approve", shown=shown)
        state = await visitor.choose(table=b"age,state\n" + b"50,ill\n40,well\n" * 20)
        assert state["misfit"].startswith("patients.csv")
        assert "'ward'" in state["misfit"]
        for data in (b"\xff\x00", b"", invitation().replace("ill?", "ill!").encode()):
            assert "x.study cannot be used" in await visitor.send("invitation", data, "x.study")
        assert "too large" in await visitor.send(
            "invitation", io.BytesIO(bytes(STUDY_FILE_BYTES_MAX + 1)), "x.study"
        )
        assert "no study is open" in await visitor.send("start")


async def test_an_ambiguous_table_fits_once_its_option_is_chosen():
    rows = "".join(f"1.{at:03};east;{('ill', 'well')[at % 2]}\n" for at in range(101, 160))
    async with visiting() as visitor:
        state = await visitor.choose(table=f"age;ward;state\n{rows}".encode())
        assert "--decimal" in state["misfit"]
        assert (await visitor.send("reading", decimal="."))["terms"]


async def test_a_later_page_goes_on_unasked_and_can_delete_the_copy(started, tmp_path):
    async with visiting(table={"share_stats": False}) as visitor:
        state = await visitor.choose(name="../../-my table.csv")
        await visitor.send("approve", shown=state["shown"])
    copy = Path(started[0][1])
    assert copy.parent == tmp_path / STATE / "join-page" / "table"
    async with visiting() as visitor:
        (earlier,) = (await visitor.send("leave"))["earlier"]
        assert (earlier["name"], earlier["site"]) == ("wards", "south")
        assert "no longer here" in await visitor.send("open", folder="/")
        assert (await visitor.send("open", folder=earlier["folder"]))["joined"]["phase"] == "paused"
        await visitor.send("start")
        assert "share_stats = false" in (STATE / "join-page" / "settings.toml").read_text()
        assert not (await visitor.send("delete"))["joined"]["can_start"]
    assert len(started) == 2
    assert not copy.exists()  # noqa: ASYNC240


async def test_a_newer_table_is_read_as_the_first_and_replaces_it_only_when_approved(started):
    async with visiting() as visitor:
        await visitor.choose()
        await visitor.send("approve", shown=(await visitor.send("reading", missing="-9"))["shown"])
        newer = write(Path("june.csv"), patients(90)).read_bytes()
        state = await visitor.send("newer-table", newer, "june.csv")
        assert dict(state["terms"])["Your data"][:2] == [
            "june.csv fits, with 90 rows.",
            "These count as missing values too: -9.",
        ]
        assert read_approval(STATE).data.endswith("patients.csv")
        await visitor.send("approve", shown=state["shown"])
        await visitor.send("next-run")
    assert [(Path(one[1]).name, "--next-run" in one) for one in started] == [
        ("patients.csv", False),
        ("june.csv", False),
        ("june.csv", True),
    ]


@pytest.mark.extended
async def test_pause_closes_a_pipe_on_which_the_node_saves_and_leaves():
    async with visiting(bind="127.0.0.1", step_s=0.05) as visitor:
        await visitor.send("approve", shown=(await visitor.choose())["shown"])
        await until(lambda: "status:" in (STATE / "join-page" / "node.log").read_text("utf-8"))
        joined = (await visitor.send("stop"))["joined"]
    assert joined["phase"] == "paused"
    assert "stopped: " in joined["log"]
    assert (STATE / "checkpoint.safetensors").exists()


async def test_a_second_start_finds_the_first_page():
    async with visiting() as visitor:
        with Instance({}).claimed() as is_first, Instance({}).claimed() as is_second_first:
            assert (is_first, is_second_first) == (True, False)
            Instance({}).publish(visitor.page.url)
            url, once = await Instance({}).running_page()
        async with visitor.client.get(once) as answer:
            assert str(answer.url) == url == visitor.page.url
    with Instance({}).claimed() as is_first:
        assert is_first
