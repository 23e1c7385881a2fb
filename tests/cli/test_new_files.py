"""Files with rows are private, and no command replaces a file unasked or opens one to others."""

import os

import pytest

from p2pfl.cli.new_files import write_new
from p2pfl.errors import ConfigError
from p2pfl.products.cli.report_file import ReportFile
from tests.cli.commands import output, refusal
from tests.platforms import needs_posix

STUDY = "a" * 32


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    before = os.umask(0o022)
    yield
    os.umask(before)


@needs_posix
@pytest.mark.parametrize(
    ("before", "private", "after"),
    [(None, True, 0o600), (0o644, True, 0o600), (None, False, 0o644), (0o600, False, 0o600)],
)
def test_a_new_file_is_never_more_open_than_the_one_before(tmp_path, before, private, after):
    if before:
        (tmp_path / "out").touch(before)
    write_new(tmp_path / "out", b"rows", private=private)
    assert (tmp_path / "out").stat().st_mode & 0o777 == after


def test_peek_keeps_an_earlier_picture(tmp_path):
    (tmp_path / "peek.png").write_text("mine")
    assert "--overwrite" in refusal("peek", "digits-numpy")
    assert (tmp_path / "peek.png").read_text() == "mine"


@pytest.mark.slow
def test_a_topologys_picture_replaces_a_file_only_on_request(tmp_path):
    pytest.importorskip("matplotlib")
    (tmp_path / "a.png").write_text("mine")
    assert "--overwrite" in refusal("topology", "show", "ring", "--out", "a.png")
    assert (tmp_path / "a.png").read_text() == "mine"
    output("topology", "show", "ring", "--out", "a.png", "--overwrite")
    assert (tmp_path / "a.png").read_bytes().startswith(b"\x89PNG")


def test_join_replaces_only_a_report_of_its_study(tmp_path):
    (out := tmp_path / "a.html").write_text(f"my notes on {STUDY}")
    with pytest.raises(ConfigError, match="--overwrite"):
        ReportFile(out, STUDY, overwrite=False).check()
    assert ReportFile(out, STUDY, overwrite=True).choose("1", replaces_default=False) == out
    out.write_text(f"Study {STUDY} · by secure sums", "utf-8")
    assert ReportFile(out, STUDY, overwrite=False).choose("1", replaces_default=False) == out


def test_a_file_that_appears_during_a_study_is_kept(tmp_path):
    report = ReportFile(tmp_path / "a.html", STUDY, overwrite=False)
    report.check()
    for name in ("a.html", "a-1f.html"):
        (tmp_path / name).write_text("mine")
    assert report.choose("1f", replaces_default=False) == tmp_path / "a-1f-2.html"
