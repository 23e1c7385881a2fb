"""What the report, `stats` and the banner say of images and texts."""

from p2pfl.build.options import config_from_options
from p2pfl.products.tables.task.task import TableTask
from p2pfl.report.figures import Gain
from tests.cli.commands import output
from tests.products.tables.analytics.published import documents, report_on
from tests.products.tables.media.made_up import scans, site, tickets
from tests.report.sealed import exported, seal_of, statement, trained_together


class Analytics:
    warnings = left_out = ()

    def gain(self, examples, predicted):
        return Gain(together=0.9, alone=0.9, margin=0.1)


def test_the_report_names_the_backbone_its_limits_and_what_a_comparison_misses(tmp_path):
    colours = {"north": ("red", "green"), "south": ("blue", "grey")}
    sites = {
        name: site(scans(tmp_path / name, own, range(40)), holdout=0.5)
        for name, own in colours.items()
    }
    learners, weights = trained_together(sites, rounds=5)
    for one in learners.values():
        one.examiner.analytics = Analytics()
    layout = learners["north"].layout
    seal = seal_of(
        layout, weights, {name: statement(one, weights) for name, one in learners.items()}
    )
    output("report", exported(tmp_path, layout, weights, seal), "--out", tmp_path / "report.html")
    page = (tmp_path / "report.html").read_text(encoding="utf-8")
    assert "from its image. A pretrained model that was not changed (stand-in)" in page
    assert "The shared model knows 4 classes" in page
    assert "no medical or other approval" in page
    assert "weights can reveal the embedding" in page
    assert "--subgroup" not in page


def test_the_banner_says_what_weights_reveal(tmp_path):
    config = config_from_options({"task": scans(tmp_path)}, where="test")
    task = TableTask(config, 0, None)
    task.first_learner(None)
    for verbose in (False, True):
        lines = task.banner_lines("members", verbose=verbose)
        assert "weights and the mean can reveal embeddings and words to members" in lines["data:  "]
        assert "the mean embedding" in lines["shares:"]


def test_stats_tell_another_backbone_from_other_classes():
    def published(name, teams, **options):
        return documents(name, tickets(60, teams=teams), label="team", ignore=(), **options)

    report = report_on(
        published("a", ["billing"]),
        published("b", ["login"]),
        published("c", ["login"], text_model="hashed"),
    )
    fixes = {warning.kind: warning.fix for warning in report.warnings}
    assert fixes["apart"] == "Give both the same --text-model."
    assert "label-coding" not in fixes
    assert any("The sites differ in their classes" in note for note in report.notes)
    assert (report.columns[0].backbone, report.columns[0].overall.values) == ("stand-in", 120)
