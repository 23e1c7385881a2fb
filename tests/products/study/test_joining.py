"""What a site may set, whether its data fit, and that nothing happens before it approves."""

import select
import socket
from contextlib import suppress
from operator import attrgetter
from pathlib import Path

import numpy as np
import pytest

from p2pfl.build import run_node, start_node
from p2pfl.config.configuring import put
from p2pfl.errors import ConfigError, StateError
from p2pfl.products.media import Embedder, known
from p2pfl.products.media.backbones.catalog import DEFAULTS
from p2pfl.products.media.cache import Cache
from p2pfl.products.media.extra import missing_packages
from p2pfl.products.study import check, parse_study, read_invitation
from tests.cli.commands import json_output, output, p2pfl, refusal, written
from tests.products.roster.clinics import until
from tests.products.study.studies import (
    LABEL,
    LOOPBACK,
    RANGES,
    checked,
    invitation_to,
    said,
    task_keys,
    text_of,
)
from tests.products.tables.made_up import patients, write

PRIVATE = {"epsilon": 3, "columns": RANGES}
SUMS = {"method": "sums", "columns": RANGES, "sites": ["north", "south", "west"]}
TASK = """\
from pathlib import Path
from p2pfl.learning.datasets import load_npz
from p2pfl.learning.numpy_learner import MLP
Path("ran").touch()
def train_data(): return load_npz(Path(__file__).with_name("d.npz"))
test_data = train_data
def model(): return MLP(2, 4, 2)
"""


@pytest.fixture(autouse=True)
def _in_an_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "user"))


@pytest.mark.parametrize(
    ("study", "own", "expected"),
    [
        ({}, {"stop": {"members": "3"}}, "stop.members is 3, but the study has 2"),
        ({}, {"table": {"negative": ["ill"]}}, "table.negative is ill, but the study has none"),
        ({}, {"table": {"label": "ward"}}, "table.label is ward, but the study has state"),
        ({}, {"table": {"kind": ["age=category"]}}, "table.kind is age=category, but"),
        ({}, {"table": {"ignore": ["pulse,Age"]}}, "--ignore names 'age', but the study uses"),
        ({}, {"table": {"subgroup": ["ward"]}}, "table.subgroup is ward"),
        ({"missing": ["-9"]}, {"table": {"not_missing": ["age=-9"]}}, "counts '-9' as missing"),
        ({}, {"table": {"subgroup": [""]}}, "table.subgroup is empty, but"),
        ({}, {"state_dir": 5}, "'state_dir' is 5"),
        ({}, {"swarm": "other"}, "swarm is other"),
        ({}, {"no_data": True}, "no_data is True"),
        ({}, {"roster": "r.toml"}, "roster is r.toml"),
        ({}, {"train": {"momentum": 0.1}}, "train.momentum is 0.1"),
        ({}, {"stop": {"membres": 2}}, "did you mean 'members'"),
        ({}, {"privacy": {"epsilon": 1}}, "a private site cannot mix with the others"),
        ({"minutes": 5}, {"stop": {"minutes": 6}}, "stop.minutes is 6, but the study has 5"),
        (PRIVATE, {"privacy": {"epsilon": "4"}}, "privacy.epsilon is 4, but the study has 3"),
        (PRIVATE, {"privacy": {"delta": 1e-3}}, "privacy.delta is 0.001"),
        (PRIVATE, {"privacy": {"test": "public"}}, "privacy.test is public"),
        (PRIVATE, {"privacy": {"members": 1}}, "privacy.members is 1, but the study has 2"),
        ({}, {"stop": {"minutes": 1}}, "a time limit holds for all sites"),
        ({"minutes": 5}, {"stop": {"minutes": 4}}, "a time limit holds for all sites"),
        (SUMS, {"stop": {"minutes": 6}}, "leave --minutes out"),
        ({}, {"name": "east"}, "no site 'east'; give --name with one of north, south"),
    ],
)
def test_a_setting_that_disagrees_with_the_study_is_refused(tmp_path, study, own, expected):
    with pytest.raises(ConfigError, match=expected):
        checked(tmp_path, invitation_to(**study), **own)


def visits():
    return [row | {"visit": at // 2, "line": at} for at, row in enumerate(patients(80))]


@pytest.mark.ci_cases("{}")
@pytest.mark.slow
@pytest.mark.parametrize("study", [{}, PRIVATE | {"fault_model": "byzantine"}], ids=str)
def test_no_empty_or_respelled_value_changes_what_a_study_fixes(tmp_path, study):
    fixed = {"group": "visit", "missing": ["-9"], "holdout": 0.3, "minutes": 5}
    label = {"name": "state", "kind": "category", "negative": ["well"]}
    more = study or {"subgroups": ["ward"]}
    invitation, rows = invitation_to(label=label, **fixed, **more), visits()
    agreed = checked(tmp_path, invitation, rows=rows).config
    keys = """
        swarm study task fault_model seal privacy privacy.epsilon privacy.members stop stop.minutes
        stop.members stop.sites table table.label table.negative table.kind table.spec table.outline
        table.holdout table.subgroup table.group train.momentum train.cycle_target_s
    """
    for key in keys.split():
        usual = attrgetter(key)(agreed)
        same = [] if key == "table.group" else [usual.upper() if isinstance(usual, str) else usual]
        for value in ("", " ", [], [""], None, "none", 0, False, *same):
            put(own := {}, key, value)
            with suppress(ConfigError):
                assert checked(tmp_path, invitation, rows=rows, **own).config == agreed, own
    for empty in ("", []):
        site = checked(tmp_path, invitation, rows=rows, table={"missing": empty})
        assert "-9" in site.config.table.missing


def test_an_empty_state_directory_is_the_usual_one(tmp_path):
    site = checked(tmp_path, invitation_to(), state_dir="")
    site.approve()
    assert site.state_dir.is_relative_to(tmp_path)
    assert Path(site.config.table.outline).is_relative_to(site.state_dir)


def test_a_site_names_its_own_group_only_if_its_table_lacks_the_studys(tmp_path):
    def site(of_study, **table):
        return checked(tmp_path, invitation_to(group=of_study), rows=visits(), table=table)

    for table in ({"group": "line"}, {"group": "line", "ignore": ["visit"]}):
        with pytest.raises(ConfigError, match="give --group visit"):
            site("visit", **table)
    assert "stands for the study's stay" in said(site("stay", group="visit"), "Your data")
    ignoring = site("visit", ignore=["visit"])
    assert "No row is in a group" not in said(ignoring, "Warnings")
    ungrouped = site(None, group="")
    assert "No row is in a group" in said(ungrouped, "Warnings")
    ungrouped.approve()
    with pytest.raises(ConfigError, match="has --group ''; give --group visit"):
        site("visit")  # an amendment, which finds the option of the earlier approval
    assert site("visit", group="visit").config.table.group == "visit"


def test_what_the_node_would_refuse_is_refused_before_the_approval(tmp_path):
    with pytest.raises(ConfigError, match="HOST:PORT"):
        checked(tmp_path, invitation_to(), peers=["hub"])
    with pytest.raises(ConfigError, match="--no-share-stats is for a table"):
        checked(tmp_path, invitation_to(**task_keys(TASK)), table={"share_stats": False})
    with pytest.raises(StateError, match="a directory above it, is a file"):
        checked(tmp_path, invitation_to(), state_dir=str(tmp_path / "north.csv" / "state"))


def test_a_site_with_a_roster_file_is_told_that_it_takes_no_part_in_a_roll_call(tmp_path):
    ids = "".join(f'{site} = "{str(at) * 32}"\n' for at, site in enumerate(SUMS["sites"]))
    roster = written(tmp_path / "roster.toml", f"[sites]\n{ids}")
    site = checked(tmp_path, invitation_to(**SUMS), roster=str(roster))
    assert "They must give it too" in said(site, "With")
    assert "digits" not in said(site, "With")
    assert "sees this site's name and address" in said(site, "Leaves")


def test_equal_stricter_and_own_settings_are_taken_and_shown(tmp_path):
    table = {"label": "State", "share_stats": False, "ignore": ["cost"], "missing": ["-9"]}
    own = {"privacy": {"epsilon": "1"}, "stop": {"members": "2"}, "threads": 2, "table": table}
    site = checked(tmp_path, invitation_to(**PRIVATE, missing=["age=0"]), **own)
    config = site.config
    assert (config.privacy.epsilon, config.threads, config.table.label) == (1, 2, "state")
    assert "epsilon 1 and" in said(site, "Leaves")
    assert "histogram" not in said(site, "Leaves")
    assert "age=0, -9" in said(site, "Your data")


@pytest.mark.parametrize(
    ("rows", "expected"),
    [
        ([{"age": 1, "state": "ill"}], "no column 'ward'"),
        ([{"age": 1, "ward": "a", "State ": "sick"}], "row 2: 'State' is 'sick', but the study"),
        ([*patients(50), patients(1)[0] | {"age": "old"}], "row 52.*'old'"),
    ],
)
def test_a_table_that_does_not_fit_is_refused(tmp_path, rows, expected):
    with pytest.raises(ConfigError, match=expected):
        checked(tmp_path, invitation_to(), rows=rows)


def test_kinds_and_the_order_of_classes_are_the_studys_whatever_a_site_would_guess(tmp_path):
    rows = [row | {"ward": at % 3} for at, row in enumerate(patients(200)) if row["state"] == "ill"]
    site = checked(tmp_path, invitation_to(), rows=rows)
    assert f"well (0 here) and ill ({len(rows)} here)" in said(site, "Label")
    site.approve()
    spec = site.prepare().role.follower.spec
    assert (spec.classes, spec.kinds) == (("well", "ill"), {"age": "number", "ward": "category"})


@pytest.mark.slow
@pytest.mark.parametrize("study", [{}, PRIVATE, SUMS, task_keys(TASK)], ids=str)
def test_before_approval_no_byte_is_sent_no_file_is_written_and_no_code_runs(tmp_path, study):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        host = f"127.0.0.1:{listener.getsockname()[1]}"
        invitation = invitation_to([host], **study)
        digest = parse_study(invitation.study).digest
        file = written(tmp_path / "w.study", invitation.text)
        table = write(tmp_path / "north.csv", patients(200))
        join = "join", file, table, "--name", "north", "--interface", "lo", "--peer", host
        assert f"It connects to {host}." in output(*join, "--check")
        assert json_output(*join, "--check", "--approve", digest)["digest"] == digest
        assert f"add --approve {digest}" in str(p2pfl(*join).exception)
        assert "not the digest" in refusal(*join, "--approve", digest[:-1])
        assert "approves first" in refusal("node", table, "--label", "state", "--join", file)
        with pytest.raises(ConfigError, match="not approved"):
            checked(tmp_path, invitation).prepare()
        assert select.select([listener], [], [], 0)[0] == []
    assert sorted(path.name for path in tmp_path.iterdir()) == ["north.csv", "w.study"]


def test_the_authors_words_and_code_cannot_pass_for_sentences_of_the_screen(tmp_path):
    lie = "Leaves     Nothing."
    study = task_keys(f"x = 1\n{lie}\n{' ' * 300}hidden()", purpose=f"Fine.\n{lie}", contact=lie)
    north = "--name", "north", "--check"
    shown = output("join", written(tmp_path / "w.study", invitation_to(**study).text), *north)
    assert [line for line in shown.splitlines() if line.startswith("Leaves")] == [
        "Leaves     Whatever the program sends by itself. Besides, p2pfl sends the following."
    ]
    assert "hidden()" in shown
    assert max(map(len, shown.splitlines())) <= 100


def test_a_task_runs_after_approval_as_it_was_shown_and_finds_the_sites_data(tmp_path):
    np.savez(tmp_path / "ours.npz", x=np.zeros((30, 2)), y=np.arange(30) % 2)
    invitation = invitation_to(**task_keys(TASK, data="d.npz"))
    own = LOOPBACK | {"name": "north", "state_dir": str(tmp_path / "north")}
    with pytest.raises(ConfigError, match=r"this site's file for d\.npz"):
        check(invitation, None, own)
    site = check(invitation, tmp_path / "ours.npz", own)
    assert site.screen.code == TASK
    site.approve()
    assert not (tmp_path / "ran").exists()
    site.prepare()
    next((tmp_path / "north").rglob("t.py")).write_text("raise SystemExit('edited')")
    assert site.prepare().learner.samples == 30
    assert (tmp_path / "ran").exists()


@pytest.mark.parametrize("refused", [["symlink_to"], ["symlink_to", "hardlink_to"]])
def test_a_task_finds_a_folder_that_cannot_be_linked(tmp_path, monkeypatch, refused):
    def refuse(*_, **__):
        raise PermissionError

    for name in refused:
        monkeypatch.setattr(Path, name, refuse)
    (data := tmp_path / "ours").mkdir()
    code = TASK.replace('with_name("d.npz")', 'with_name("scans") / "d.npz"')
    own = {"name": "north", "state_dir": str(data / "state")}
    site = check(invitation_to(**task_keys(code, data="scans")), data, own)
    site.approve()
    for rows in (30, 40):
        np.savez(data / "d.npz", x=np.zeros((rows, 2)), y=np.arange(rows) % 2)
        assert site.prepare().learner.samples == rows


def test_an_amendment_does_not_set_aside_data_that_lie_in_the_state_directory(tmp_path):
    checked(tmp_path, invitation_to()).approve()
    table, other = (write(tmp_path / "north" / name, patients(200)) for name in ("a.csv", "b.csv"))
    own = LOOPBACK | {"name": "north", "state_dir": str(table.parent)}
    check(invitation_to(purpose="Who stays well?"), table, own).approve()
    assert (table.exists(), other.exists()) == (True, False)


async def test_a_directory_in_which_a_node_of_another_swarm_has_run_is_refused(tmp_path):
    async with start_node("other", task="breast-cancer", state_dir=tmp_path / "north", **LOOPBACK):
        pass
    with pytest.raises(StateError, match="belongs to swarm 'other'; give another --state-dir"):
        checked(tmp_path, invitation_to())


def test_studies_with_one_name_stand_side_by_side_and_each_can_be_amended(tmp_path):
    table = write(tmp_path / "north.csv", patients(99))

    def join(file):
        output("invite", file, "--overwrite")
        site = check(read_invitation(tmp_path / "state.study")[1], table, {"name": "north"})
        site.approve()
        return site

    files = [written(tmp_path / "by-hand.toml", text_of(name="state"))]
    for name in ("a.toml", "b.toml"):
        output("study", table, "--label", "state", "--sites", "north,south", "--out", name)
        files.append(tmp_path / name)
    sites = [join(file) for file in files]
    assert sites[0].state_dir.parent.name == "state-study"
    assert all(site.is_approved and not said(site, "Amended") for site in sites)
    for file, site in zip(files, sites, strict=True):
        amended = join(written(file, f"minutes = 5\n{file.read_text()}"))
        assert amended.state_dir == site.state_dir
        assert "differs in minutes" in said(amended, "Amended")


def test_an_approval_holds_for_one_study_one_site_and_one_file(tmp_path):
    invitation = invitation_to()
    first = checked(tmp_path, invitation)
    first.approve()
    assert checked(tmp_path, invitation).is_approved
    assert not checked(tmp_path, invitation_to(purpose="Another.")).is_approved
    own = {"name": "north", "state_dir": str(first.state_dir)}
    assert not check(invitation, write(tmp_path / "other.csv", patients(50)), own).is_approved
    with pytest.raises(StateError, match="belongs to the site 'north'"):
        checked(tmp_path, invitation, "south", state_dir=str(first.state_dir))
    forgotten = "node", first.data, "--label", "state", "--state-dir", first.state_dir
    assert "start it with `p2pfl join`" in refusal(*forgotten)


async def started_once(site):
    """Approve, and return the id with which the node has run."""
    site.approve()
    async with run_node(site.prepare()) as node:
        await until(lambda: site.config.privacy.is_on or node.node.progress.cycles)
        return node.id


async def test_a_restart_keeps_sending_less_and_the_screen_says_so(tmp_path):
    invitation = invitation_to()
    await started_once(checked(tmp_path, invitation, table={"share_stats": False}))
    again = checked(tmp_path, invitation)
    assert not again.config.table.share_stats
    assert "no statistic of a column" in said(again, "Leaves")
    assert "If no site shares any" in said(again, "Warnings")


def test_a_start_that_fails_after_the_approval_does_not_lose_the_sites_options(tmp_path):
    invitation = invitation_to()
    first = checked(tmp_path, invitation, table={"share_stats": False, "missing": ["-9"]})
    first.approve()
    again = checked(tmp_path, invitation)
    assert again.is_approved
    assert again.screen == first.screen


async def test_an_amendment_runs_with_the_earlier_options_that_its_screen_has_shown(tmp_path):
    """The page approves in one process, and its node checks again in another."""
    own = {"share_stats": False, "missing": ["-9"]}
    await started_once(checked(tmp_path, invitation_to(missing=["age=0"]), table=own))
    amended = invitation_to(purpose="Another.")
    shown = checked(tmp_path, amended)
    shown.approve()
    table = checked(tmp_path, amended).config.table
    assert table == shown.config.table
    assert (table.share_stats, table.missing) == (False, ("-9",))


@pytest.mark.parametrize("group", ["visit", None])
async def test_an_amendment_replaces_the_group_of_the_earlier_study(tmp_path, group):
    rows = [row | {"home": at % 40, "visit": at % 70} for at, row in enumerate(patients(200))]
    await started_once(checked(tmp_path, invitation_to(group="home"), rows=rows))
    assert checked(tmp_path, invitation_to(group=group), rows=rows).config.table.group == group


@pytest.mark.slow
@pytest.mark.parametrize(
    ("study", "approved", "later", "expected"),
    [
        (PRIVATE, {"privacy": {"epsilon": 1}}, {}, "with --epsilon 1, but this start has 3"),
        (PRIVATE, {"privacy": {"delta": 1e-9}}, {}, "with --set privacy.delta=1e-09"),
        (SUMS, {"privacy": {"epsilon": 1}}, {}, "with --epsilon 1, but this start has none"),
        (SUMS, {}, {"approve_all": True}, "without --approve-all"),
        ({}, {"table": {"share_stats": False}}, {"table": {"share_stats": True}}, "statistics"),
    ],
)
def test_a_start_that_would_send_more_needs_a_new_approval(
    tmp_path, study, approved, later, expected
):
    invitation = invitation_to(**study)
    checked(tmp_path, invitation, **approved).approve()
    looser = checked(tmp_path, invitation, **later)
    assert not looser.is_approved
    assert expected in said(looser, "Changed")
    looser.approve()
    assert looser.is_approved
    assert checked(tmp_path, invitation, **approved).is_approved


@pytest.mark.slow
async def test_an_amended_study_keeps_the_id_and_nothing_else_of_the_earlier_one(tmp_path):
    state = tmp_path / "north"
    state.mkdir()
    (state / "notes.txt").touch()
    first = checked(tmp_path, invitation_to(subgroups=["ward"], missing=["age=50"]))
    node = await started_once(first)
    label = LABEL | {"classes": ["ill", "well"]}
    second = checked(tmp_path, invitation_to(label=label, **PRIVATE))
    assert "differs in label, columns, subgroups, missing and epsilon" in said(second, "Amended")
    assert "cannot take back" in said(second, "Amended")
    assert (second.config.table.subgroup, second.config.table.missing) == ((), ())
    second.approve()
    assert not list(state.glob("checkpoint*"))
    assert not list(state.glob("documents*"))
    assert (state / "notes.txt").exists()
    assert (state / "earlier-1" / "checkpoint.safetensors").exists()
    assert await started_once(second) == node

    third = checked(tmp_path, invitation_to(purpose="Once more.", **PRIVATE))
    assert "have spent epsilon 1.0" in said(third, "Budget")
    with pytest.raises(ConfigError, match="nothing of 1 is left"):
        checked(tmp_path, invitation_to(**PRIVATE | {"epsilon": 1}))
    for study, loss in ((PRIVATE | {"epsilon": 5}, "allow epsilon 5"), ({}, "train without noise")):
        weaker = checked(tmp_path, invitation_to(**study))
        assert loss in said(weaker, "You accept")
        assert await started_once(weaker) == node


async def test_the_digest_in_a_script_accepts_no_loss_that_comes_up_later(tmp_path):
    invitation = invitation_to(**PRIVATE)
    await started_once(checked(tmp_path, invitation, privacy={"epsilon": 1}))
    site = checked(tmp_path, invitation)
    join = "join", written(tmp_path / "w.study", invitation.text), site.data, "--name", "north"
    done = p2pfl(*join, "--state-dir", site.state_dir, "--approve", site.study.digest)
    assert f"add --approve {site.study.digest}-" in str(done.exception)
    assert not site.is_approved


async def test_new_people_who_only_look_like_spent_rows_are_told_the_way_on(tmp_path):
    rows = patients(400)
    await started_once(checked(tmp_path, invitation_to(**PRIVATE), rows=rows[:200]))
    again = tmp_path, invitation_to(**PRIVATE | {"epsilon": 1}), "south", rows[195:]
    with pytest.raises(ConfigError, match=r"equal values, add --set privacy\.data=NEW_NAME"):
        checked(*again)
    assert "begins a budget" in said(checked(*again, privacy={"data": "june"}), "Budget")


def test_the_budget_of_a_task_is_said_to_go_by_its_program(tmp_path):
    site = checked(tmp_path, invitation_to(**task_keys(TASK, epsilon=3)))
    assert "by the name of the study's program" in said(site, "Budget")
    assert "privacy.data" in site.budgets.renewal


async def test_a_renamed_export_continues_its_budget_and_other_spending_is_listed(tmp_path):
    def site(name, rows, **changes):
        invitation = invitation_to(name=name, **PRIVATE | changes)
        return check(
            invitation, write(tmp_path / f"{name}.csv", rows), LOOPBACK | {"name": "north"}
        )

    rows = patients(300)
    first = site("may", rows[:200])
    first.approve()
    async with run_node(first.prepare()):
        grown = site("june", rows)
        with pytest.raises(StateError, match=r"spends the budget 'may\.csv'"):
            grown.check_idle()
    assert "continues the budget 'may.csv', which has some of these rows" in said(grown, "Budget")
    await started_once(grown)
    assert [path.name for path in tmp_path.rglob("*.ledger")] == ["may.csv.ledger"]
    told = said(site("july", rows, columns=RANGES[:1]), "Budget")
    assert "begins a budget, which is named 'july.csv'" in told
    assert "of the budget 'may.csv' (june, may, since 20" in told


@pytest.mark.parametrize(
    ("earlier", "later", "is_weaker"),
    [
        (PRIVATE, {}, True),
        (PRIVATE, PRIVATE | {"epsilon": 4}, True),
        (SUMS, {}, True),
        ({}, PRIVATE, False),
        (SUMS, SUMS | {"purpose": "Another."}, False),
    ],
)
def test_the_screen_says_if_an_amendment_protects_less(tmp_path, earlier, later, is_weaker):
    checked(tmp_path, invitation_to(**earlier)).approve()
    told = said(checked(tmp_path, invitation_to(**later)), "Amended")
    assert ("protects the rows less" in told) == is_weaker


async def test_an_amendment_starts_anew_also_after_a_lost_approval(tmp_path):
    first = checked(tmp_path, invitation_to())
    await started_once(first)
    (first.state_dir / "approved-study" / "approval.json").unlink()
    first.approve()
    checked(tmp_path, invitation_to(purpose="Another.")).approve()
    assert not list(first.state_dir.glob("checkpoint*"))


async def test_no_amendment_is_stored_under_a_running_node(tmp_path):
    first = checked(tmp_path, invitation_to())
    first.approve()
    async with run_node(first.prepare()):
        with pytest.raises(StateError, match="is in use"):
            checked(tmp_path, invitation_to(purpose="Another.")).approve()
    assert first.is_approved


def test_a_folder_is_checked_by_the_studys_classes_without_embedding_it(tmp_path):
    for patient in ("Meier", "Schulz"):
        for state in ("ill", "well"):
            (folder := tmp_path / "notes" / patient / state).mkdir(parents=True)
            (folder / "1.txt").write_text(f"{patient} is {state} today")
    columns = [{"name": "note", "kind": "text", "model": "hashed"}]
    own = {"name": "north", "state_dir": str(tmp_path / "north")}
    site = check(invitation_to(columns=columns), tmp_path / "notes", own)
    assert "well (2 here) and ill (2 here)" in said(site, "Label")
    assert "Meier" not in str(site.screen)
    assert not site.state_dir.exists()
    with pytest.raises(ConfigError, match="the study needs a table with age, ward"):
        check(invitation_to(), tmp_path / "notes", own)
    grouped = invitation_to(columns=columns, group="subject"), tmp_path / "notes"
    assert check(*grouped, own | {"table": {"layout": "patient/class"}}).config.table.group
    with pytest.raises(ConfigError, match="--layout other/class has no patient"):
        check(*grouped, own | {"table": {"layout": "other/class"}})


def test_visits_that_the_authors_node_would_hold_out_together_are_so_at_every_site(tmp_path):
    rows = [row | {"who": f"ZH-{1000 + at % 380}"} for at, row in enumerate(patients(400))]
    output("study", write(tmp_path / "a.csv", rows), "--label", "state", "--sites", "north,south")
    output("invite", "study.toml")
    site = checked(tmp_path, read_invitation(tmp_path / "state.study")[1], rows=rows)
    assert "Rows with the same who are held out together" in said(site, "Your data")
    site.approve()
    assert site.prepare().role.table.site.split.group == "who"


def test_images_are_decoded_before_the_approval_without_their_backbone(tmp_path, monkeypatch):
    pillow = pytest.importorskip("PIL.Image")
    if missing := missing_packages("image"):
        pytest.skip(f"needs {missing}")
    monkeypatch.delattr("p2pfl.products.media.backbones.hub.fetch_known")
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path / "hub"))
    files = [tmp_path / "scans" / LABEL["classes"][at % 2] / f"{at}.png" for at in range(12)]
    for at, file in enumerate(files):
        file.parent.mkdir(parents=True, exist_ok=True)
        pillow.new("L", (8, 8), at).save(file)
    study = invitation_to(columns=[{"name": "scan", "kind": "image"}]), tmp_path / "scans"
    files[0].write_bytes(files[0].read_bytes()[:45])
    site = check(*study, {"name": "north"})
    assert "with 11 rows" in said(site, "Your data")
    assert "left out 1 broken file: well/0.png" in said(site, "Warnings")
    assert "nearly equal" not in said(site, "Warnings")
    assert not site.state_dir.exists()
    assert "dinov2-small is not on this computer" in said(site, "Warnings")
    model = DEFAULTS["image"]
    (cached := tmp_path / "hub/models--facebook--dinov2-small/snapshots" / model.commit).mkdir(
        parents=True
    )
    for name in model.hashes:
        (cached / name).touch()
    assert "not on this computer" not in said(check(*study, {"name": "north"}), "Warnings")
    with pytest.raises(ConfigError, match="has no intact copy"):
        check(*study, {"name": "north", "table": {"backbones": str(tmp_path)}})
    files[1].write_bytes(b"no image")
    with pytest.raises(ConfigError, match="2 of 12 images cannot be used"):
        check(*study, {"name": "north"})


def test_a_check_leaves_nothing_in_the_cache_of_embeddings(tmp_path):
    with Cache(tmp_path):
        embedder = Embedder.dry(known("text"), tmp_path)
    assert [embedder.texts(["It itches."]).fresh for _ in range(2)] == [1, 1]


async def test_a_renamed_export_of_texts_is_recognised_before_the_approval(tmp_path):
    rows = [row | {"note": f"it itches since {at} days"} for at, row in enumerate(patients(200))]
    study = invitation_to(epsilon=3, columns=[{"name": "note", "kind": "text", "model": "hashed"}])
    await started_once(checked(tmp_path, study, rows=rows))
    again = checked(tmp_path, study, "south", rows)
    assert "continues the budget 'north.csv'" in said(again, "Budget")


def test_what_would_stop_a_task_is_shown_without_running_it(tmp_path):
    code = f"{TASK}import absent.part\ntry: import optional\nexcept ImportError: pass\n"
    site = checked(tmp_path, invitation_to(**task_keys(code, data="d.npz")))
    assert said(site, "Warnings") == (
        "The program imports absent, which is not installed here. "
        "The program expects a .npz file, but you gave north.csv."
    )
    assert not Path("ran").exists()


@pytest.mark.slow
async def test_what_a_partly_spent_budget_pays_for_is_known_before_the_approval(tmp_path):
    first = checked(tmp_path, invitation_to(**PRIVATE))
    first.approve()
    ready = first.prepare()
    async with run_node(ready):
        for _ in range(100):
            ready.learner.budget.take()
    left = ready.learner.budget.share_left
    assert 0.4 < left < 2 / 3
    second = checked(tmp_path, invitation_to(purpose="Again.", **PRIVATE))
    assert f"at most {left:.0%} of a run's training steps" in said(second, "Budget")
    with pytest.raises(ConfigError, match="the rest of 3 does not pay for the study's questions"):
        checked(tmp_path, invitation_to(**SUMS, epsilon=3, questions=["train"]))
    fitting = invitation_to(**SUMS, epsilon=3, questions=["train --epsilon 1.8"])
    assert checked(tmp_path, fitting).budgets.own.epsilon + 1.8 > 3, "they add up in squares"


@pytest.mark.parametrize("epsilon", [None, 3])
def test_the_screen_names_adams_moments_and_the_level_if_they_are_sent(tmp_path, epsilon):
    site = checked(tmp_path, invitation_to(**task_keys(TASK, epsilon=epsilon)))
    for sent in ("second moments", "learning rate", "learning rate and the size of its updates"):
        assert (sent in said(site, "Leaves")) == (epsilon is None)
