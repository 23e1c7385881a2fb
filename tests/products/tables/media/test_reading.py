"""Folders, file names and texts as the columns of a table."""

from concurrent.futures import wait
from threading import Event

import numpy as np
import pytest

from p2pfl.config import TableConfig
from p2pfl.errors import TaskError
from p2pfl.ports import MODEL
from p2pfl.products.tables.model.learner import MEDIA
from p2pfl.products.tables.model.predictor import Predictor
from p2pfl.products.tables.model.site import Site
from p2pfl.products.tables.model.split import Split
from p2pfl.products.tables.reading.reading import is_table, read_for_prediction
from p2pfl.products.tables.spec.fitting import fit_spec
from tests.products.tables.made_up import learner, write
from tests.products.tables.media.made_up import HASHED, MARK, dicom, png, put, scans, site, tickets


def held_out(one):
    examples = one.examples(fit_spec([one.summary]))
    return examples.table.features["image"].take(examples.held_out).cells()


def test_a_folder_is_a_table_of_images_and_classes_with_a_linear_model(tmp_path):
    scans(tmp_path, ("red", "green"))
    (tmp_path / "green").rename(tmp_path / "NA")
    one = site(tmp_path)
    assert (one.table.label.name, set(one.table.label.levels)) == ("class", {"red", "NA"})
    spec = fit_spec([one.summary])
    assert (spec.kinds, spec.hidden, spec.rows) == ({"image": "image"}, (), 40)
    assert not one.summary.left_out
    assert site(tmp_path, label="colour").summary.label.name == "colour"


def test_a_built_in_task_keeps_its_name_beside_a_folder_of_that_name(tmp_path, monkeypatch):
    monkeypatch.chdir(scans(tmp_path / "digits", seeds=[0]).parent)
    assert (is_table("digits"), is_table("digits/")) == (False, True)


@pytest.mark.parametrize(
    ("place", "why"),
    [("{seed}.png", "it has no subfolders"), ("p{seed}/a.png", "a folder of its own")],
)
def test_a_folder_without_classes_is_refused(tmp_path, place, why):
    with pytest.raises(TaskError, match=f"{why}; give each class a folder"):
        site(scans(tmp_path, ["red"], range(30), place))


def test_broken_files_and_copies_are_left_out_named_here_and_counted(tmp_path):
    scans(tmp_path)
    put(tmp_path / "red/cut.png", png("red", 99)[:60])
    put(tmp_path / "red/again.png", png("red", 1))
    put(tmp_path / "red/doubt.png", png("green", 1))
    one = site(tmp_path)
    assert one.table.rows == 39
    assert all(name in str(one.table.warnings) for name in ("cut.png", "again.png", "doubt.png"))
    assert one.summary.columns[0].tallies == {"broken": 1, "duplicates": 3}
    assert not one.summary.withheld().columns[0].tallies


def test_the_hold_out_goes_by_content_and_not_by_name(tmp_path):
    first = held_out(site(scans(tmp_path / "a")))
    second = held_out(site(scans(tmp_path / "b", place="{colour}/other{seed}.png")))
    assert len(first) > 2
    assert {file.read_bytes() for file in first} == {file.read_bytes() for file in second}


def test_the_images_of_a_patient_stay_on_one_side(tmp_path):
    one = site(scans(tmp_path, seeds=range(45), place="{colour}/p{patient}/{seed}.png"))
    files = held_out(one)
    assert one.split.group == "subject"
    assert len(files) == 6 * len({file.parent.name for file in files}) > 0


@pytest.mark.parametrize("is_private", [False, True])
def test_val_and_test_are_held_out_and_nothing_else(tmp_path, is_private):
    for part, seeds in (("train", range(20)), ("val", range(19, 24)), ("test", range(24, 26))):
        scans(tmp_path / part, seeds=seeds)
    spec = fit_spec([site(tmp_path).summary])
    files = held_out(site(tmp_path, spec, is_private))
    assert sorted(file.parts[-3] for file in files) == ["test"] * 4 + ["val"] * 8
    assert not held_out(site(tmp_path, holdout=0))


def test_a_patient_in_train_and_in_val_gets_a_warning(tmp_path):
    place = "{colour}/p{patient}/{seed}.png"
    scans(tmp_path / "train", seeds=range(20), place=place)
    scans(tmp_path / "val", seeds=range(20, 24), place=place)
    assert "1 of 8 values of 'subject' lie both in" in str(site(tmp_path).table.warnings)


def test_a_table_names_images_in_its_folder_and_none_outside(tmp_path):
    files = sorted(scans(tmp_path / "data").glob("*/*.png"))
    rows = [{"file": f"{one.parent.name}/{one.name}", "y": one.parent.name} for one in files]
    assert site(write(tmp_path / "data/a.csv", rows), label="y").summary.columns[0].rows == 40
    (tmp_path / "lists").mkdir()
    beside = write(tmp_path / "lists/a.csv", rows)
    assert site(beside, label="y", image_folder=str(tmp_path / "data")).table.rows == 40
    for cell in (f"../data/{rows[0]['file']}", str(files[0])):
        with pytest.raises(TaskError, match=r"row 2, column 'file'.* outside the table's folder"):
            site(write(beside, [rows[0] | {"file": cell}, *rows[1:]]), label="y")


def test_text_beside_other_columns_stays_left_out_until_it_is_asked_for(backbones):
    rows = [row | {"age": at % 7} for at, row in enumerate(tickets(60))]
    table = site(rows, label="team").table
    assert (list(table.features), backbones.embedded) == (["age"], 0)
    assert "--kind body=text learns from its texts too" in table.notes
    spec = fit_spec([site(rows, label="team", kind="body=text").summary])
    assert (spec.kinds, spec.hidden) == ({"age": "number", "body": "text"}, (64, 64))


@pytest.mark.parametrize("cell", ["", "north"])
def test_text_beside_a_constant_column_gets_a_warning_with_the_fix(cell):
    table = site([row | {"ward": cell} for row in tickets(60)], label="team").table
    assert "nothing is learnt; give --kind body=text --ignore ward" in table.warnings[0]


def test_every_name_that_is_sent_as_a_class_is_shown(tmp_path):
    names = ["meier", "okafor", "tanaka", "silva", "novak", "haddad", "larsen"]
    for number, name in enumerate(names):
        for at in range(10):
            put(tmp_path / f"{name}/{at}.png", png("red", 10 * number + at))
    assert site(tmp_path).table.notes[0].endswith(f"sent as classes: {', '.join(sorted(names))}")


def test_new_files_are_embedded_while_training_goes_on(tmp_path, backbones, monkeypatch, caplog):
    one = site(scans(tmp_path / "a"), embedding_cache=str(tmp_path / "cache"))
    may_embed = Event()
    embed = backbones.images
    monkeypatch.setattr(backbones, "images", lambda images: may_embed.wait(60) and embed(images))
    scans(tmp_path / "a", ["blue"], range(12))
    assert [one.refresh() for _ in range(3)] == [""] * 3
    may_embed.set()
    wait([one._reading])
    assert one.refresh() == "the data were read again: 52 rows, 12 new, 0 gone"
    assert (backbones.embedded, "blue" in one.summary.label.levels) == (52, True)
    assert "the names of these new folders are sent as classes: blue" in caplog.messages


def test_a_new_folder_that_may_be_a_persons_is_not_sent_as_a_class(tmp_path):
    one = site(scans(tmp_path))
    for at in range(3):
        put(tmp_path / f"meier/{at}.png", png("blue", at))
    with pytest.raises(TaskError, match="'meier' has fewer than 10 people"):
        while not one.refresh():
            wait([one._reading] if one._reading else [])
    assert list(one.summary.label.levels) == ["green", "red"]


def test_sentences_that_a_text_model_seems_meant_for_are_not_published_as_levels():
    rows = [
        {"note": f"seen in room {at % 3}", "age": at % 7, "team": "ab"[at % 2]} for at in range(90)
    ]
    with pytest.raises(TaskError, match="--kind note=text, or =category"):
        site(rows, label="team", text_model="hashed")
    assert site(rows, label="team", text_model="hashed", kind="note=category").summary.rows == 90


def test_a_failed_reload_names_files_in_the_log_and_not_in_the_public_fault(tmp_path, caplog):
    one = learner(site(scans(tmp_path)))
    for at in range(9):
        put(tmp_path / f"red/{MARK}-empty{at}.png", b"")

    def reload():
        for _ in range(3):
            one.reload()
            wait(filter(None, [one.site._reading]))

    with pytest.raises(TaskError) as raised:
        reload()
    assert MARK in caplog.text
    assert "read again at their next change" in caplog.text
    assert MARK not in str(raised.value)
    assert one.samples


def test_a_text_of_several_lines_may_have_as_many_commas_as_a_row(tmp_path):
    rows = [row | {"a": 1, "b": 2} for row in tickets(40)]
    rows[5]["body"] = "well, it is late, again\nso, please refund"
    table = site(write(tmp_path / "a.csv", rows), kind="body=text", **HASHED).table
    assert table.features["body"].cells()[5] == rows[5]["body"]


def test_an_empty_text_is_missing():
    rows = [*tickets(40), {"body": " ", "team": "login"}]
    one = site(rows, **HASHED)
    inputs = one.examples(fit_spec([one.summary])).inputs(np.array([0, 40]))
    assert (inputs[0, -1], inputs[1, -1], np.abs(inputs[1]).sum()) == (0, 1, 1)


def studies(folder, patients, place="{y}/p{patient}/IM{at}", named=str):
    """Two DICOM files of each patient, and the rows of a table that names them."""
    rows = []
    for at in range(2 * patients):
        patient, y = at // 2, "ab"[at // 2 % 2]
        name = place.format(y=y, patient=patient, at=at)
        put(folder / name, dicom(named(patient), at))
        rows.append({"image": name, "y": y})
    return rows


@pytest.mark.parametrize("is_private", [False, True])
def test_folders_of_patients_are_refused_as_classes(tmp_path, is_private):
    spec = fit_spec([site(scans(tmp_path / "a")).summary]) if is_private else None
    studies(tmp_path / "pacs", 3, "{patient}/IM{at}")
    with pytest.raises(TaskError, match=r"hold one patient each.*; give each class a folder"):
        site(tmp_path / "pacs", spec, is_private)


def test_classes_whose_files_have_one_anonymised_patient_are_taken(tmp_path):
    studies(tmp_path, 4, "class{patient}/IM{at}", lambda patient: "ANON")
    table = site(tmp_path).table
    assert (len(table.label.levels), table.groups) == (4, ())


def test_anonymised_patients_give_way_to_their_folders(tmp_path):
    studies(tmp_path, 12, named=lambda patient: "ANON" if patient else "anonymous")
    one = site(tmp_path)
    assert (one.split.group, len(one.table.groups[0].sizes)) == ("subject", 12)


def test_a_private_table_of_dicom_files_is_held_out_by_their_patients(tmp_path):
    table = write(tmp_path / "a.csv", studies(tmp_path, 12))
    spec = fit_spec([site(table, label="y", kind="image=image").summary])
    one = site(table, spec, is_private=True, group="subject")
    files = held_out(one)
    assert one.split.group == "subject"
    assert len(files) == 2 * len({file.parent for file in files}) > 0
    with pytest.raises(TaskError, match="no column 'subject' for --group"):
        site(tickets(40), group="subject", **HASHED)


def cases(folder, seeds=range(20)):
    files = sorted(scans(folder, seeds=seeds).glob("*/*.png"))
    return [{"image": str(file), "y": file.parent.name} for file in files]


def test_rows_that_share_an_image_stay_on_one_side(tmp_path):
    rows = [row | {"reader": reader} for row in cases(tmp_path) for reader in "xyz"]
    files = held_out(site(rows, label="y", kind="image=image"))
    assert len(files) == 3 * len(set(files)) > 0
    rows = [row | {"patient": at // 6} for at, row in enumerate(rows)]
    assert site(rows, label="y", kind="image=image").split.group == "patient"


def test_a_report_beside_file_names_stays_left_out_until_it_is_asked_for(tmp_path):
    rows = [
        row | {"report": one["body"]} for row, one in zip(cases(tmp_path), tickets(40), strict=True)
    ]
    table = site(rows, label="y").table
    assert list(table.features) == ["image"]
    assert "--kind report=text learns from its texts too" in table.notes


@pytest.mark.parametrize(
    ("column", "name"),
    [
        *(("a", "eyes/{}_{}.png"), ("a", "{} {}.PDF"), ("a", "{}_{}.mrxs")),
        *(("a", "C:\\scans\\{}{}"), ("a", "D:/scans/{}{}"), ("a", "/mnt/pacs/{}/IM{}")),
        *(("image_id", "{}_{}"), ("original_filename", "{}_{}"), ("dicom_dir", "{}/{}")),
    ],
)
def test_file_names_that_recur_are_never_published(column, name):
    rows = [
        {column: name.format(MARK, at // 12), "reader": f"r{at % 12}", "y": "ab"[at // 12 % 2]}
        for at in range(360)
    ]
    one = site(rows, label="y")
    assert MARK not in one.summary.model_dump_json()
    assert (one.table.left_out, one.split.group) == ({column: "file names"}, column)


def test_file_names_without_an_ending_get_the_option():
    with pytest.raises(TaskError, match="=image from the files"):
        site([{"file": f"a/IM{at}", "y": "ab"[at % 2]} for at in range(40)], label="y")


def test_a_text_model_without_a_column_of_text_gets_a_warning():
    table = site(tickets(4) * 20, kind="body=category", **HASHED).table
    assert "name one with --kind COLUMN=text" in str(table.warnings)
    assert "--text-model" not in str(site(tickets(40), **HASHED).table.warnings)


def test_one_text_in_many_rows_is_not_published_as_their_mean():
    assert not site(tickets(1) * 20, kind="body=text", **HASHED).summary.columns[0].mean


def test_a_private_site_with_train_alone_is_told_to_add_val(tmp_path):
    spec = fit_spec([site(scans(tmp_path / "train")).summary])
    assert "no score; add a folder val/" in str(site(tmp_path, spec, True).table.warnings)


def test_ids_find_their_images_without_an_ending_and_in_parts(tmp_path):
    for at in range(20):
        put(tmp_path / f"part{at % 2}/IM_{at}.v1.{'PNG' if at % 3 else 'jpg'}", png("red", at))
    table = write(tmp_path / "a.csv", [{"id": f"im_{at}.v1", "y": at % 2} for at in range(20)])
    assert site(table, label="y", kind="id=image").table.rows == 20
    put(tmp_path / "masks/IM_3.v1.png", png("blue", 0))
    with pytest.raises(TaskError, match=r"row 5.* may be masks/IM_3.v1.png or part1/IM_3.v1.jpg"):
        site(table, label="y", kind="id=image")


def test_dicom_reports_are_not_broken_and_their_folder_is_no_class(tmp_path):
    from tests.products.media.test_decoding import REPORT

    scans(tmp_path, seeds=range(5))
    for name in ("red/SR1", "red/SR2", "green/SR3", f"{MARK}/SR4"):
        put(tmp_path / name, REPORT)
    one = site(tmp_path)
    assert (one.table.rows, one.summary.columns[0].tallies["broken"]) == (10, 0)
    assert MARK not in one.summary.model_dump_json()
    assert "left out 4 DICOM files without an image" in str(one.table.warnings)


def test_folders_in_doubt_are_refused_until_an_option_or_a_spec_decides(tmp_path):
    spec = fit_spec([site(scans(tmp_path / "a")).summary])
    folder = scans(tmp_path / "b", seeds=range(36), place="{mark} {patient}/{colour}/{seed}.png")
    with pytest.raises(TaskError, match="--layout patient/class if the classes are 'green', 'red'"):
        site(folder)
    for one in (site(folder, layout="patient/class"), site(folder, spec)):
        assert MARK not in one.summary.model_dump_json()
        assert (one.table.layout, len(one.split.groups(one.table).sizes)) == ("patient/class", 12)


def test_a_run_of_release_0_4_keeps_its_classes_and_its_hold_out_but_is_warned(tmp_path):
    folder = scans(tmp_path, seeds=range(36), place="{colour}/left/patient-{patient}/{seed}.png")
    (folder / "red").rename(folder / "n0144")
    one = Site(folder, TableConfig(), earlier=Split(edition=2), classes=("green", "n0144"))
    assert one.table.layout == "class/patient"
    assert "this run keeps its classes, but" in str(one.table.warnings)
    with pytest.raises(TaskError, match="may be no classes"):
        Site(folder, TableConfig(), earlier=Split(edition=2), classes=("green", "red"))


def test_a_class_on_only_one_side_gets_a_warning(tmp_path):
    scans(tmp_path / "train")
    scans(tmp_path / "test", seeds=range(20, 30))
    (tmp_path / "test/red").rename(tmp_path / "test/rot")
    assert "'rot' has held-out images but none to train on" in str(site(tmp_path).table.warnings)


@pytest.mark.parametrize("pair", [("cat|dog", "dog|cat"), ("no_tumor", "notumor")])
def test_classes_that_look_alike_get_a_warning(pair):
    rows = [{"x": at % 7, "y": pair[at % 2]} for at in range(40)]
    assert "are two classes; if they mean the same" in str(site(rows, label="y").table.warnings)


def test_a_folder_of_text_files_is_a_table_of_texts(tmp_path):
    rows = [row | {"body": f"{row['body']}\nGrüße, Zoë"} for row in tickets(40)]
    for at, row in enumerate(rows):
        encoding = ("utf-8", "utf-8-sig", "utf-16", "cp1252")[at % 4]
        put(
            tmp_path / row["team"] / f"{at}.TXT", row["body"].replace("\n", "\r\n").encode(encoding)
        )
    put(tmp_path / "login/empty.txt", b" ")
    put(tmp_path / "logo.png", png("red", 0))
    one = site(tmp_path, text_model="hashed")
    assert is_table(tmp_path)
    assert sorted(one.table.features["text"].cells()) == sorted(row["body"] for row in rows)
    assert "login/empty.txt is empty" in str(one.table.warnings)
    _, cells = read_for_prediction(tmp_path / "login", {"body": "text"}, one.options)
    assert (cells.header, len(cells.columns[0]), cells.columns[0][0]) == (("file",), 21, "1.TXT")


def test_html_is_read_as_a_browser_shows_it_except_by_a_model_of_release_0_4(tmp_path):
    page = "<html><style>p {{margin: 0}}</style><!-- <b>x</b> --><p class=a>{}</p>&nbsp;</html>"
    plain = tickets(40)
    rows = [row | {"body": page.format(row["body"])} for row in plain]
    old = Site(rows, TableConfig(**HASHED), earlier=Split(edition=2))
    new = site(rows, **HASHED)
    expected = site(plain, **HASHED).table.features["body"].bits()
    assert (new.table.features["body"].bits() == expected).all()
    assert (old.table.features["body"].bits() != expected).all()
    assert "reads its tags as words" in str(old.table.warnings)
    assert [MODEL + MEDIA in learner(one).state() for one in (old, new)] == [False, True]


def test_texts_of_which_only_a_letterhead_is_read_get_a_warning():
    rows = [
        row | {"body": "This mail is confidential. " * 800 + row["body"]} for row in tickets(20)
    ]
    assert "95% of the different texts in 'body' are the" in str(
        site(rows, **HASHED).table.warnings
    )


@pytest.mark.parametrize("name", ["subject", "Email"])
def test_a_column_of_sentences_is_text_whatever_it_is_called(name):
    rows = [{name: row["body"], "team": row["team"]} for row in tickets(40)]
    assert [column.kind for column in site(rows, **HASHED).summary.columns] == ["text"]
    persons = [{name: f"Ann van Lee{at}", "x": at % 7, "team": "ab"[at % 2]} for at in range(40)]
    assert site(persons, label="team").table.left_out == {name: "an identifier"}


def test_a_folder_of_texts_is_refused_beyond_its_limit(tmp_path, monkeypatch):
    monkeypatch.setattr("p2pfl.products.tables.columns.limits.BYTES_MAX", 400)
    for name in ("a/1.txt", "b/2.txt"):
        put(tmp_path / name, b"word " * 12)
    with pytest.raises(TaskError, match="its texts have more than 100 characters"):
        site(tmp_path, text_model="hashed")


@pytest.mark.parametrize("column", ["body", "subject"])
@pytest.mark.parametrize(
    "text",
    [
        "我的第{}个包裹到现在还没有送到",
        "注文{}の荷物がまだ届いていません",
        "พัสดุหมายเลข{}ของฉันยังมาไม่ถึงเลยครับ",
    ],
)
def test_sentences_need_no_spaces_except_in_a_run_of_release_0_5(column, text):
    rows = [
        {column: text.format(at), "x": f"王小{chr(0x660E + at)}", "team": at % 2}
        for at in range(40)
    ]
    table = site(rows, **HASHED).table
    assert (table.features[column].kind, table.left_out) == ("text", {"x": "an identifier"})
    with pytest.raises(TaskError, match=f"{column} is an identifier"):
        Site(rows, TableConfig(**HASHED), earlier=Split(edition=3))


def test_a_folder_that_is_only_scored_is_not_said_to_be_sent(tmp_path):
    one = site(scans(tmp_path))
    model = learner(one)
    scored = Predictor(model.spec, model.initial(), one.options).read_labelled(
        tmp_path, one.options
    )
    assert ["are sent" in str(table.notes) for table in (one.table, scored)] == [True, False]
