"""`p2pfl report` on exported models: what it says, what it checks, and what it refuses."""

import json
import zlib
from dataclasses import replace
from html.parser import HTMLParser
from types import SimpleNamespace

import numpy as np
import pytest

from p2pfl import join
from p2pfl.core.parameters import Entry, Layout
from p2pfl.core.parameters.parameters import OPAQUE
from p2pfl.core.results.provenance import Sealed, decode_seal
from p2pfl.core.results.seal import BYTES_SENT, LIMITED_BY, STEPS, Measure, Unsigned, Why
from p2pfl.lan.credentials.invitation import study_digest
from p2pfl.lan.credentials.keys import NodeKey
from p2pfl.learning.data.data import Schema
from p2pfl.products.study.approval import STUDY_FILE
from p2pfl.products.tables.task.samples import LABEL, sample_files
from p2pfl.report.figures import Figures, Gain, Subgroup, Subgroups
from p2pfl.saved_models import read_model
from p2pfl.storage.checkpoint_file import write
from p2pfl.storage.export import export
from p2pfl.storage.identity import STUDY_FOLDER
from tests.cli.commands import json_output, output, p2pfl, refusal, written
from tests.products.tables.made_up import patients, site
from tests.report.sealed import exported, seal_of, statement, stored, trained_together

PRIVATE = {"facts": {"epsilon": "3", "delta": "1e-05", "test": "own"}}
WITHHELD = {"facts": {"statistics": "withheld"}}
MARKUP = '<script src="//x">"&</style><img src=x>\u202e'


class Page(HTMLParser):
    """The text, the elements and the attributes of a report."""

    def __init__(self, path):
        super().__init__()
        self.tags, self.attributes, self.text = set(), set(), ""
        self.feed(path.read_text(encoding="utf-8"))

    def handle_starttag(self, tag, attrs):
        self.tags.add(tag)
        self.attributes |= dict(attrs).keys()

    def handle_data(self, data):
        self.text += data


def swarm_of(sites, rounds=10):
    learners, weights = trained_together(sites, rounds)
    stated = {name: statement(one, weights) for name, one in learners.items()}
    layout = next(iter(learners.values())).layout
    return SimpleNamespace(layout=layout, weights=weights, stated=stated)


@pytest.fixture(scope="module")
def clinics():
    return swarm_of({"north": site(patients(400, 1)), "south": site(patients(400, 2))})


def model_of(folder, swarm, /, stated=None, name="model.safetensors", **options):
    seal = seal_of(swarm.layout, swarm.weights, stated or swarm.stated, **options)
    return exported(folder, swarm.layout, swarm.weights, seal, name)


def page_of(file):
    output("report", file, "--out", file.with_suffix(".html"))
    return Page(file.with_suffix(".html"))


def with_figures(stated, **changes):
    figures = Figures.unpack(stated["figures"]).model_copy(update=changes)
    return stated | {"figures": figures.pack()}


def rewritten(file, arrays=None, **about):
    """Change a file as a forger would, who also mends its checksum."""
    saved = read_model(file)
    kept = {key: text for key, text in saved.about.items() if key != "blake2b"}
    with file.open("wb") as out:
        write(out, {**saved.arrays, **(arrays or {})}, kept | about)


def failed(file):
    """The problems of a file that must fail in the terminal, on the page and in the JSON."""
    result = p2pfl("report", file, "--out", file.with_suffix(".html"), "--json")
    assert result.exit_code == 1
    assert "Check failed" in result.stderr
    text = Page(file.with_suffix(".html")).text
    assert "Check failed: do not rely on this model" in text
    assert "Right answers" not in text
    assert "signatures valid" not in text
    found = json.loads(result.stdout)
    assert (found["verification"]["status"], found["overall"]["scores"]) == ("failed", {})
    return "; ".join(found["verification"]["problems"])


@pytest.mark.parametrize("amendment", ["", "minutes = 5\n"])
def test_a_report_quotes_only_the_study_that_the_sites_have_signed(tmp_path, clinics, amendment):
    study = 'purpose = "Find <b>lesions</b>."\ncontact = "ward 4"\n'
    digest = study_digest(study)
    stated = {name: one | {"facts": {"study": digest}} for name, one in clinics.stated.items()}
    seal = seal_of(clinics.layout, clinics.weights, stated, swarm=f"lesions-{digest}")
    state_dir = stored(tmp_path / "north", clinics.layout, clinics.weights, seal)
    (state_dir / STUDY_FOLDER).mkdir()
    (state_dir / STUDY_FOLDER / STUDY_FILE).write_text(study + amendment)
    assert ("“Find <b>lesions</b>.”Its contact“ward 4”" in page_of(state_dir).text) != bool(
        amendment
    )


def test_the_report_of_a_study_advises_the_key_and_not_the_option(tmp_path, clinics):
    digest = "8d" * 16
    stated = {name: one | {"facts": {"study": digest}} for name, one in clinics.stated.items()}
    text = page_of(model_of(tmp_path, clinics, stated, swarm=f"lesions-{digest}")).text
    assert 'a study needs the line subgroups = ["COLUMN"].' in text
    assert "--subgroup" not in text


@pytest.mark.parametrize("name", ["model.safetensors", "model.npz"])
def test_an_exported_file_alone_gives_a_page_that_needs_nothing_else(tmp_path, clinics, name):
    file = model_of(tmp_path, clinics, name=name)
    page = page_of(file)
    found = json_output("report", file)
    rows = sum(one["rows"] for one in clinics.stated.values())
    assert f"At 2 sites (north and south), from {rows} records" in page.text
    assert f"Model {found['model_id']} · 2027-01-15 08:00 UTC · all signatures valid" in page.text
    assert f"right for {found['overall']['scores']['accuracy']['value']:.0%}" in page.text
    assert "--subgroup COLUMN --next-run" in page.text
    assert "somewhat too good" in page.text
    assert "Made-up" not in page.text
    assert not page.tags & {"script", "link", "img"}
    assert not page.attributes & {"src", "href"}
    assert [one["signature"] for one in found["sites"]] == ["valid", "valid"]
    assert found["verification"]["file_digest"] == found["verification"]["sealed_digest"]


def test_it_writes_report_html_and_replaces_nothing_unasked(tmp_path, clinics, monkeypatch):
    monkeypatch.chdir(tmp_path)
    file = model_of(tmp_path, clinics)
    json_output("report", file)
    assert not list(tmp_path.glob("*.html"))
    assert output("report", file).startswith("wrote report.html: model ")
    assert "--overwrite" in refusal("report", file)
    assert output("report", file, "--overwrite", "--quiet") == ""
    assert "a browser prints that to PDF" in refusal("report", file, "--out", "report.pdf")


def test_a_model_without_a_seal_gets_the_fix(tmp_path, clinics):
    file = exported(tmp_path, clinics.layout, clinics.weights, None)
    for source in (file, tmp_path / f"state of {file.name}"):
        assert "--members N" in refusal("report", source, "--json")
    assert "leave out --model" in refusal("report", source, "--json", "--model", "latest")


def test_a_model_that_a_site_has_trained_further_carries_no_seal(tmp_path, clinics):
    seal = seal_of(clinics.layout, clinics.weights, clinics.stated)
    state_dir = stored(tmp_path / "north", clinics.layout, clinics.weights, seal)
    file = tmp_path / "mine.safetensors"
    export(state_dir, file, change=lambda found: replace(found.saved, weights=2 * clinics.weights))
    assert "is not sealed" in refusal("report", file, "--json")


def test_a_member_without_data_is_sent_to_a_site_that_trains(tmp_path, clinics):
    layout = Layout((Entry(OPAQUE, clinics.weights.shape),))
    seal = seal_of(clinics.layout, clinics.weights, clinics.stated)
    state_dir = stored(tmp_path / "hub", layout, clinics.weights, seal)
    assert "at a site that trains" in refusal("report", state_dir, "--json")


def test_one_changed_bit_of_the_weights_fails(tmp_path, clinics):
    file = model_of(tmp_path, clinics)
    linear = read_model(file).arrays["linear"].copy()
    linear.view(np.uint32)[3] ^= 1
    rewritten(file, {"linear": linear})
    assert failed(file) == "the weights in the file are not those that the sites have scored"


def test_swapped_classes_fail(tmp_path, clinics):
    file = model_of(tmp_path, clinics)
    spec = read_model(file).about["table-spec"].replace('"ill","well"', '"well","ill"')
    rewritten(file, **{"table-spec": spec})
    assert "other columns or classes" in failed(file)


def improved(seal):
    first = replace(seal.receipts[0], scores=(Measure("accuracy", 1.0),))
    return replace(seal, receipts=(first, *seal.receipts[1:]))


def with_stranger(seal):
    key = NodeKey.new()
    added = replace(seal.receipts[0], node=key.node, name="stranger")
    added = replace(added, proof=key.sign(added.signed_bytes()))
    return replace(seal, receipts=(*seal.receipts, added))


def stripped(seal):
    return replace(seal, receipts=tuple(replace(one, proof=b"") for one in seal.receipts))


def partly_unsigned(seal):
    return replace(seal, receipts=(replace(seal.receipts[0], proof=b""), *seal.receipts[1:]))


@pytest.mark.parametrize(
    ("forge", "problem"),
    [
        (improved, "does not hold"),
        (partly_unsigned, "does not hold"),
        (with_stranger, "receipt of stranger, which it does not name"),
        (lambda seal: replace(seal, receipts=seal.receipts[1:]), "lacks the receipt"),
        (lambda seal: replace(seal, receipts=()), "lacks the receipt"),
        (lambda seal: replace(seal, candidate=replace(seal.candidate, members=1)), "was changed"),
    ],
)
def test_a_changed_seal_fails(tmp_path, clinics, forge, problem):
    seal = forge(seal_of(clinics.layout, clinics.weights, clinics.stated))
    assert problem in failed(exported(tmp_path, clinics.layout, clinics.weights, seal))


def test_removed_signatures_fail_if_the_file_or_a_receipt_says_that_there_were_some(
    tmp_path, clinics
):
    stated = {name: one | {"facts": {"signed": "yes"}} for name, one in clinics.stated.items()}
    seal = stripped(seal_of(clinics.layout, clinics.weights, stated))
    file = exported(tmp_path, clinics.layout, clinics.weights, seal, "by receipt.safetensors")
    assert "signatures were removed" in failed(file)
    file = model_of(tmp_path, clinics)
    about = read_model(file).about
    assert about["signed"] == "yes"
    rewritten(file, seal=Sealed.of(stripped(decode_seal(about["seal"]))).record)
    assert "signatures were removed" in failed(file)


def test_a_seal_that_cannot_be_read_is_refused(tmp_path, clinics):
    file = model_of(tmp_path, clinics)
    rewritten(file, seal=read_model(file).about["seal"][:-40])
    assert "do not rely on this model" in refusal("report", file, "--json")


def test_an_open_swarm_is_said_to_be_unsigned(tmp_path, clinics):
    text = page_of(model_of(tmp_path, clinics, is_signed=False)).text
    assert "anybody on their network could have ended or forged this run" in text
    assert "If they had one, their signatures were removed" in text
    assert "signatures valid" not in text


def test_it_says_who_is_missing_and_that_the_run_goes_on(tmp_path, clinics):
    unsigned = (Unsigned("b" * 32, "east", Why.DROPPED), Unsigned("c" * 32, "old", Why.UNABLE))
    text = page_of(model_of(tmp_path, clinics, unsigned=unsigned, members=4, ending="")).text
    assert "planned for 4 sites, and has the scores of 2" in text
    assert "“east” took part in training, but it was away" in text
    assert "“old” took part in training, but it runs an earlier release" in text
    assert "Interim result" in text


def test_the_earlier_receipt_of_an_absent_site_counts(tmp_path, clinics):
    key = NodeKey.new()
    unsigned = (Unsigned(key.node, "east", Why.DROPPED),)
    seal = seal_of(clinics.layout, clinics.weights, clinics.stated, unsigned=unsigned, members=3)
    earlier = replace(seal.receipts[0], node=key.node, name="east", candidate=bytes(32))
    earlier = replace(earlier, proof=key.sign(earlier.signed_bytes()))
    seal = replace(seal, receipts=(*seal.receipts, earlier))
    text = page_of(exported(tmp_path, clinics.layout, clinics.weights, seal)).text
    assert "Away at the end, after scoring this very model: east" in text
    assert "At 3 sites" in text


def test_sites_that_give_no_figures_are_named_with_their_reason(tmp_path, clinics):
    public = {"facts": PRIVATE["facts"] | {"test": "public"}}
    public |= {"scores": {"accuracy": 0.123}, "test_rows": 5000}
    stated = clinics.stated | {"noisy": PRIVATE, "quiet": WITHHELD, "tested": public}
    file = model_of(tmp_path, clinics, stated)
    text = page_of(file).text
    assert "No scores from noisy: differential privacy" in text
    assert "No scores from quiet: scores are withheld by choice" in text
    assert "The scores of tested are on public data" in text
    assert "This leaves out the records of noisy, quiet and tested" in text
    assert "epsilon at most 3 and delta 1e-05" in text
    own = sum(one["test_rows"] for one in clinics.stated.values())
    assert json_output("report", file)["overall"]["test_rows"] == own


def test_a_run_by_epochs_gives_each_site_its_steps_and_chooses_no_model(tmp_path, clinics):
    facts = {STEPS: "1200 1000 0.5", BYTES_SENT: "2000000", LIMITED_BY: "line"}
    stated = {name: one | {"facts": facts} for name, one in clinics.stated.items()}
    stated["north"]["facts"] = facts | {LIMITED_BY: "distance", "counted": "38.2 0.471"}
    stated["north"]["facts"]["missed"] = "south 40%"
    text = page_of(model_of(tmp_path, clinics, stated)).text
    assert "Sites have missed part of the run: south 40%" in text
    assert all(cell in text for cell in ("its distance", "38 steps", "0.47"))
    for cell in "Whose training is in it?", "1,200", "at 50% of the run", "2 MB", "the line":
        assert cell in text
    assert "somewhat too good" not in text


def test_a_private_swarm_has_a_report_without_scores(tmp_path, clinics):
    text = page_of(model_of(tmp_path, clinics, {"north": PRIVATE, "south": PRIVATE})).text
    assert "no site has given a score: differential privacy keeps scores at the site" in text
    assert "somewhat too good" not in text


def test_a_site_that_loses_by_the_swarm_is_named_beside_the_mean_gain(tmp_path, clinics):
    gains = {"north": (0.95, 0.6), "south": (0.8, 0.9)}
    stated = {
        name: with_figures(clinics.stated[name], gain=Gain(together=a, alone=b, margin=0.03))
        for name, (a, b) in gains.items()
    }
    text = page_of(model_of(tmp_path, clinics, stated)).text
    assert "Did working together help?Yes." in text
    assert "At south, the site's own model is the better one." in text


@pytest.mark.parametrize(
    ("recall", "expected"),
    [
        (0.5, "lower for “f” (50%) than for “m” (90%)"),
        (0.77, "by more than chance explains (p = 0.013)"),  # their intervals overlap
        (0.88, "no more than chance explains"),
    ],
)
def test_it_says_whether_a_subgroup_is_served_worse(tmp_path, clinics, recall, expected):
    groups = [
        Subgroup(level=level, rows=200, score=0.9, true=0.5, recalls=(found, found))
        for level, found in (("f", recall), ("m", 0.9))
    ]
    north = with_figures(
        clinics.stated["north"], subgroups=(Subgroups(column="sex", groups=groups),)
    )
    text = page_of(model_of(tmp_path, clinics, clinics.stated | {"north": north})).text
    assert expected in text
    assert "No figures by this column come from south" in text


def test_texts_of_sites_stay_text(tmp_path):
    rows = [
        {MARKUP: row["age"], "ward": MARKUP + row["ward"], "state": MARKUP + row["state"]}
        for row in patients(400)
    ]
    swarm = swarm_of({MARKUP: site(rows, ignore=(), subgroup=["ward", MARKUP], holdout=0.5)})
    stated = with_figures(swarm.stated[MARKUP], warnings=(MARKUP,))
    stated["scores"][MARKUP[:-1]] = 1.0
    stated["facts"] = dict.fromkeys(("version", "task", "epsilon"), MARKUP[:-1])
    texts = {"swarm": MARKUP, "ending": MARKUP[:-1]}
    page = page_of(model_of(tmp_path, swarm, {MARKUP[:-1]: stated}, **texts))
    assert page.text.count(MARKUP[:-1]) > 10
    assert "\u202e" not in page.text
    assert not page.tags & {"script", "img"}
    assert "src" not in page.attributes


@pytest.mark.parametrize(
    "figures",
    [
        {"version": 2},
        {"cells": [[0, 0, 0, 0, 0]]},
        {"cells": [[2**40, 1, 1, 20, 20]], "is_cut_at_half": True, "importance": {"99": 1e100}},
        {"gain": {"together": 1e100, "alone": -1e100, "margin": 0}, "importance": {"0": -1}},
        {"subgroups": [{"column": "", "groups": [{"level": "", "rows": 1, "score": 1e100}]}]},
    ],
)
def test_absurd_figures_of_one_site_still_give_a_page(tmp_path, clinics, figures):
    absurd = {"figures": zlib.compress(json.dumps(figures).encode()), "test_rows": 1}
    absurd["scores"] = {"accuracy": -1e100, "auc": 1e100, "rmse": 1e100}
    text = page_of(model_of(tmp_path, clinics, clinics.stated | {"west": absurd}, at=1e99)).text
    assert "At 3 sites" in text
    assert ("cannot be read" in text) == (figures in ({"version": 2}, {"cells": [[0] * 5]}))


def test_the_sample_clinics_are_said_to_be_made_up(tmp_path):
    table = written(tmp_path / "north.csv", sample_files()["north.csv"])
    swarm = swarm_of({"north": site(table, LABEL, ignore=())}, rounds=1)
    assert "No patient is real" in page_of(model_of(tmp_path, swarm)).text


@pytest.fixture
def task(tmp_path):
    entries = (Entry("z", (2, 2)), Entry("a", (2, 2)), Entry("norm.running_var:sqrt", (3,)))
    layout = Layout(entries, {"classes": "cat, dog"})
    weights = np.array([*range(8), 0.3, 1.234e-22, -0.5], np.float32)
    stated = {
        name: {"rows": 500, "test_rows": 100, "loss": 0.3, "facts": {"task": digest}}
        | {"scores": {"accuracy": 0.9, "dice": 0.777}}
        for name, digest in (("north", "0a1b2c3d"), ("south", "4e5f6a7b"))
    }
    seal = seal_of(layout, weights, stated)
    return exported(tmp_path, layout, weights, seal, state={"model:head": np.ones(2, np.float32)})


def test_a_state_directory_and_a_file_in_it_are_checked_like_an_export(task):
    state_dir = task.with_name(f"state of {task.name}")
    expected = json_output("report", task)["verification"]
    for source in (state_dir, state_dir / "checkpoint.safetensors"):
        assert json_output("report", source)["verification"] == expected


def test_a_task_files_model_has_its_scores_and_each_sites_digest(task):
    text = page_of(task).text
    for expected in ("signatures valid", "“cat” and “dog”", "0.777", "0a1b2c3d", "4e5f6a7b"):
        assert expected in text
    assert "Their task files differ" in text
    assert "also has 1 array of values" in text
    assert "likely 83% to 94%" in text  # of 100 rows, since both may have the same


@pytest.mark.parametrize(
    "change",
    [
        {"arrays": {"a": np.zeros((2, 2), np.float32)}},
        {"arrays": {"norm.running_var": np.array([0.3, 1, 0.5], np.float32) ** 2}},
        {"sealed_arrays": '{"z": {}}'},
        {"sealed_arrays": "["},
    ],
)
def test_a_changed_model_of_a_task_file_fails(task, change):
    rewritten(task, **change)
    assert "weights" in failed(task)


@pytest.mark.slow
def test_a_loop_that_gossips_is_told_how_a_loop_gets_a_seal(tmp_path):
    options = {"state_dir": str(tmp_path), "mdns": False, "bind": "127.0.0.1", "quiet": True}
    with join("kitchen", np.zeros(2), **options) as swarm:
        swarm.mix(np.ones(2))
    assert "train in `swarm.epochs(...)`, or in rounds" in refusal("report", tmp_path)


@pytest.mark.parametrize("name", ["model.safetensors", "model.npz"])
def test_a_class_with_a_comma_stays_one_class(tmp_path, name):
    classes = ("oak, red", "ash")
    layout = Layout((Entry("bias", (2,)),), Schema(classes).facts())
    weights = np.ones(2, np.float32)
    file = exported(tmp_path, layout, weights, seal_of(layout, weights, {"north": {}}), name)
    about = read_model(file).about
    assert (about["classes"], json.loads(about["classes_json"])) == ("oak, red, ash", [*classes])
    assert "chooses among “oak, red” and “ash”." in page_of(file).text
