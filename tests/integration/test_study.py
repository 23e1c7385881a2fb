"""A study as docs/study.md describes it: real processes behind NATs, from a table to the report."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess

import pytest

from tests.integration.internet import Internet, needs_nat
from tests.integration.nodes import PATIENCE_S, PROGRAM, p2pfl
from tests.products.tables.made_up import patients, write


@pytest.mark.extended
@needs_nat
async def test_sites_behind_nats_approve_a_study_and_end_with_one_report(tmp_path, monkeypatch):
    for variable in ("https_proxy", "HTTPS_PROXY"):
        monkeypatch.delenv(variable, raising=False)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "user"))
    monkeypatch.chdir(tmp_path)
    sites = ("east", "west")
    for seed, site in enumerate(sites):
        write(tmp_path / f"{site}.csv", patients(300, seed))
    study, invitation = str(tmp_path / "study.toml"), str(tmp_path / "wards.study")
    table = str(tmp_path / "east.csv")
    await p2pfl("study", table, "--label", "state", "--sites", "east,west", "--out", study)
    keyboard, terminal = os.openpty()
    with Internet(public=1, sites=2) as internet:
        host = f"{internet.address(0)}:443"
        made = await p2pfl("invite", study, "--out", invitation, "--host", host, "--json")
        digest = json.loads(made.out)["digest"]
        hub = "node", "--no-data", "--join", invitation, "--port", "443", "--quiet"
        internet.popen(0, [*PROGRAM, *hub])

        def join(number, *options, stream=subprocess.DEVNULL):
            site = sites[number]
            command = "join", invitation, f"{site}.csv", "--name", site, "--out", f"{site}.html"
            arguments = [*PROGRAM, *command, "--quiet", *options]
            return internet.popen(internet.site(number), arguments, stdin=stream, stdout=stream)

        async def status_of(process):
            return await asyncio.to_thread(process.wait, 3 * PATIENCE_S)

        os.write(keyboard, b"\n")
        assert await status_of(join(0, stream=terminal)) == 1, "Enter alone declines"
        assert not (tmp_path / "user" / "p2pfl" / "state-study").exists()
        os.read(keyboard, 1 << 16)  # or two screens might fill the terminal's buffer
        os.write(keyboard, b"y\n")
        joined = [join(0, stream=terminal), join(1, "--approve", digest)]
        assert [await status_of(process) for process in joined] == [0, 0]
    os.close(terminal)
    os.close(keyboard)

    reports = [
        json.loads((await p2pfl("report", str(state), "--json")).out)
        for state in (tmp_path / "user/p2pfl/state-study").iterdir()
    ]
    assert reports[0]["model_id"] == reports[1]["model_id"]
    assert reports[0]["run"]["study"] == digest
    assert all(digest in (tmp_path / f"{site}.html").read_text("utf-8") for site in sites)
