"""The sentences of a report: its alerts, its summary and its limits.

Rows are "records" here, and held-out rows "test records". A term of the field is explained where
it is first used.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from p2pfl.core.results.seal import MISSED, SHORT
from p2pfl.report import calibration, method, study
from p2pfl.report.content import Embedded, Report, Subject
from p2pfl.report.notation import amount, error, names, percent, quoted, score, span
from p2pfl.report.pooling import Comparison, site_comparisons
from p2pfl.report.sites import Site, by_test_set
from p2pfl.support.records import CELL_ROWS
from p2pfl.support.units import count_text

_FEW_TEST_ROWS = 200
_FAR_APART = 0.1
_WHY_MISSING = {
    "unable": "it runs an earlier release of p2pfl or a training loop, which cannot sign",
    "absent": "it was away",
    "dropped": "it was away, and the others stopped waiting for it",
}
WHERE = "Where did it learn?"
HOW_GOOD = "How good is it?"
NOT_TESTED_ELSEWHERE = (
    "The model was not tested at any other site, nor on later records. Test it on such records "
    "before it informs decisions."
)
VERDICTS = {
    "better": "better together",
    "worse": "better alone",
    "no better": "about the same",
    "unclear": "too close to tell",
}


@dataclass(frozen=True)
class Alert:
    """What a reader must know before any figure."""

    title: str
    text: str


MADE_UP = Alert("Made-up data", "These are p2pfl's sample clinics. No patient is real.")


def title(report: Report) -> str:
    """The heading of the page."""
    if report.subject.label:
        return f"A model that predicts {quoted(report.subject.label)}"
    name = report.run.swarm
    if report.run.study:
        name = name.removesuffix(f"-{report.run.study}")
    return f"The model of {quoted(name)}"


def alerts(report: Report) -> Iterator[Alert]:
    """The gravest first."""
    verification = report.verification
    if verification.status == "failed":
        problems = "; ".join(verification.problems)
        yield Alert(
            "Check failed: do not rely on this model",
            f"{problems[:1].upper()}{problems[1:]}. No scores are shown. Get the file again from "
            "one of the sites.",
        )
        return
    if shortfall := report.run.shortfall:
        has_all = len(report.sites) >= report.run.members and not report.missing
        is_short = has_all and any(SHORT in site.facts for site in report.sites)
        then = "It may lack what they know" if is_short else "Other sites may hold another model"
        yield Alert(
            "Partial result", f"This is not the result of the whole run, since {shortfall}. {then}."
        )
    elif missed := next((site.facts[MISSED] for site in report.sites if MISSED in site.facts), ""):
        yield Alert(
            "Not all sites trained throughout",
            f"Sites have missed part of the run: {missed}. If the sites' records differ, "
            "the model may be much worse for it.",
        )
    for heading, text in study.departures(report.run.study, report.sites):
        yield Alert(heading, text)
    if doubtful := method.doubtful_sites(report):
        yield Alert(
            "The scores may be too good",
            f"At {names(doubtful)}, the file changed so much during training that it is not known "
            "whether the test records were trained on.",
        )
    if replaced := method.replaced_sites(report):
        yield Alert(
            "Test records may have been trained on",
            f"At {names(replaced)}, another node has trained this model before, as on an earlier "
            "computer. The present one cannot know on which records, so the scores may be too "
            "good.",
        )
    if warning := report.descent.class_warning:
        yield Alert("It does not know every class", warning)
    yield from calibration_alerts(report)
    if report.subject.is_made_up:
        yield MADE_UP
    if verification.status == "unsigned":
        yield Alert(
            "Nothing is signed",
            "If the sites had no key, anybody on their network could have ended or forged this "
            "run, and anybody could have changed this file. If they had one, their signatures "
            "were removed, and the file is a forgery.",
        )
    if not report.run.ending:
        yield Alert("Interim result", "The run had not ended, so a later model may replace this.")
    if found := warnings(report):
        count = count_text(len(found), "warning")
        yield Alert("The data may have flaws", f"The report lists {count} about them.")
    absent = [site.name for site in report.sites if site.was_absent]
    is_missed = any(not site.is_former for site in report.missing)
    if is_missed or len(report.sites) < report.run.members:
        yield Alert("Not all sites have scored this model", " ".join(_who_is_missing(report)))
    elif absent:
        text = f"Away at the end, after scoring this very model: {names(absent)}."
        yield Alert("Not all sites stayed to the end", text)


def calibration_alerts(report: Report) -> Iterator[Alert]:
    """One if the model's probabilities are poor."""
    if fault := calibration.fault(report):
        yield Alert("Do not take its probabilities at face value", fault)


def warnings(report: Report) -> list[str]:
    """What the sites have found in their data."""
    return [
        f"At {site.name}, {warning}."
        for site in report.sites
        for warning in (site.figures.warnings if site.figures else ())
    ]


def _who_is_missing(report: Report) -> Iterator[str]:
    if len(report.sites) < report.run.members:
        planned = count_text(report.run.members, "site")
        yield f"The run was planned for {planned}, and has the scores of {len(report.sites)}."
    for site in report.missing:
        if site.is_former:
            continue
        role = "took part in training" if site.has_trained else "is one of the sites"
        yield f"{quoted(site.name)} {role}, but {_WHY_MISSING[site.why]}."


# --- the summary --------------------------------------------------------------------------------


def summary(report: Report) -> dict[str, str]:
    """Answers by question, for a report whose check has not failed."""
    answers = {
        "What does it predict?": _purpose(report),
        WHERE: _origin(report),
        HOW_GOOD: " ".join(_quality(report)),
        "Did working together help?": _gain(report),
    }
    return {question: answer for question, answer in answers.items() if answer}


def _purpose(report: Report) -> str:
    subject = report.subject
    classes = names([*map(quoted, subject.classes)], 8)
    if subject.kind == "task":
        among = f" It chooses among {classes}." if classes else ""
        return f"What the sites' own program defines.{among}"
    what = f"Which of {classes} a record's {quoted(subject.label)} is"
    if subject.kind == "two classes":
        first, second = map(quoted, subject.classes)
        what = f"Whether a record's {quoted(subject.label)} is {first} or {second}"
    elif subject.kind == "quantity":
        what = f"The value of {quoted(subject.label)} in a record"
    sources = [_source(one) for one in subject.embedded]
    if others := len(subject.columns) - len(sources):
        sources.append(count_text(others, "other column"))
    text = f"{what}, from {names(sources)}."
    if pretrained := _pretrained(subject):
        text += (
            f" A pretrained model that was not changed ({names(pretrained)}) turns each into "
            "numbers, its embedding; the sites trained the step from there to the answer."
        )
    if subject.negative:
        values = names([*map(quoted, subject.negative)])
        text += f" “negative” stands for {values}, and “positive” for all other values."
    if report.descent.class_warning:
        text += f" It is not trained to find {_absent_classes(report)}."
    return text


def _absent_classes(report: Report) -> str:
    return names([*map(quoted, report.descent.absent_classes)])


def _known_classes(report: Report) -> int:
    return len(report.subject.classes) - len(report.descent.absent_classes)


def _source(embedded: Embedded) -> str:
    is_plain = embedded.column == embedded.kind
    return (
        f"its {embedded.kind}" if is_plain else f"the {embedded.kind} in {quoted(embedded.column)}"
    )


def _pretrained(subject: Subject) -> list[str]:
    return sorted({one.backbone for one in subject.embedded if one.is_pretrained})


def _origin(report: Report) -> str:
    """Who has trained the model, which may be others than those who have signed it."""
    rows = {site.name: site.rows for site in report.sites if site.has_trained}
    rows |= {site.name: 0 for site in report.missing if site.has_trained}
    text = f"At {count_text(len(rows), 'site')} ({names(sorted(rows, key=str.casefold))})"
    silent = [name for name, count in rows.items() if not count]
    if not rows:
        text = "That is not recorded."
    elif len(silent) == len(rows):
        text += ", which do not state their numbers of records here."
    else:
        more = f" and those of {names(silent)}, whose number is not stated" if silent else ""
        total = count_text(sum(rows.values()), "record")
        text += f", from {total}{more}. The records stayed where they were."
    if former := [site.name for site in report.missing if site.is_former and site.has_trained]:
        text += f" No longer among the sites: {names(former)}."
    if retired := [site.name for site in report.missing if site.is_retired]:
        text += f" Retired by an operator: {names(retired)}."
    if idle := [site.name for site in report.sites if not site.has_trained]:
        text += f" It was signed, but not trained, by {names(idle)}."
    if report.descent.start:
        text += f" The run began from {report.descent.start}."
    if earlier := report.descent.earlier_sites:
        listed = names(earlier, len(earlier))
        text += f" It goes on from the model of an earlier run, which also learnt at {listed}."
    return text


def _quality(report: Report) -> Iterator[str]:
    overall = report.overall
    scores = overall.scores
    if not scores:
        yield _why_unscored(report)
        return
    if report.subject.kind == "task":
        yield "Each site scored it on the test data that its program names."
    else:
        rows = count_text(overall.test_rows, "record")
        apart = " and never trained on" if method.is_kept_apart(report) else ""
        yield f"It was tested on {rows} that the sites had set aside{apart}."
    if accuracy := scores.get("accuracy"):
        baseline = "."
        if overall.baseline is not None:
            baseline = f"; always giving the commoner answer would get {percent(overall.baseline)}."
        yield f"It was right for {percent(accuracy.value)} of them{_spread(report)}{baseline}"
    if text := recognition(report):
        yield text
    if report.subject.kind == "two classes" and (auc := scores.get("auc")):
        other = next(one for one in report.subject.classes if one != overall.focus)
        yield (
            f"Given one {quoted(overall.focus)} and one {quoted(other)} record, it tells which is "
            f"which {percent(auc.value)} of the time (AUC {score(auc.value)}; a coin gets 0.50)."
        )
    if report.subject.kind == "quantity" and (mae := scores.get("mae")):
        usual = f"the true values average {amount(overall.label_mean)}"
        yield f"Its predictions were off by {error(mae.value)} on average; {usual}."
        if r2 := scores.get("r2"):
            explained = percent(r2.value) if r2.value > 0 else "none"
            yield f"It explains {explained} of the differences between records (R²)."
    elif rmse := scores.get("rmse"):
        yield f"Its typical error (RMSE) was {error(rmse.value)}."
    if unscored := [
        site.name for site in report.sites if not site.test_rows or site.has_public_test
    ]:
        yield f"This leaves out the records of {names(unscored)}."


def _spread(report: Report) -> str:
    """The sites with the lowest and the highest accuracy, if they are far apart."""
    known = {
        site.name: site.scores["accuracy"]
        for site in report.sites
        if "accuracy" in site.scores and not site.has_public_test
    }
    if not known:
        return ""
    worst = min(known, key=known.__getitem__)
    best = max(known, key=known.__getitem__)
    if known[best] - known[worst] < _FAR_APART:
        return ""
    return f" (from {percent(known[worst])} at {worst} to {percent(known[best])} at {best})"


def recognition(report: Report) -> str:
    """What the confusion matrix says; empty without one."""
    matrix = report.overall.confusion
    if matrix is None:
        return ""
    totals = {true: sum(answers.values()) for true, answers in matrix.counts.items()}
    right = {true: matrix.counts[true].get(true, 0) / n for true, n in totals.items() if n}
    if report.subject.kind == "two classes":
        parts = [f"{percent(one)} of the {quoted(true)} records" for true, one in right.items()]
        is_whole = sum(totals.values()) >= report.overall.test_rows
        who = "It" if is_whole else f"At {names(matrix.sites)}, it"
        return f"{who} recognised {names(parts)}."
    worst = min(right, key=right.__getitem__)
    among = "class"
    if len(right) < len(report.subject.classes):
        among = f"of the {len(right)} classes that the sites could count"
    if percent(right[worst]) == percent(max(right.values())):
        return f"It recognised {percent(right[worst])} of the records of each {among}."
    return (
        f"It recognised at least {percent(right[worst])} of the records of each {among}; the "
        f"hardest was {quoted(worst)}."
    )


def _why_unscored(report: Report) -> str:
    if any(site.scores or site.loss is not None for site in report.sites):
        return "There is no overall score; those of each site stand below."
    if report.score_history and report.score_history.curves:
        return "No site has signed a score of this model; the scores during the run stand below."
    reasons = names(list(dict.fromkeys(map(why_unscored, report.sites))))
    return f"That is not known, since no site has given a score: {reasons}."


def why_unscored(site: Site) -> str:
    """Why a site has no scores."""
    if (site.has_noise or site.is_private) and not site.has_public_test:
        return "differential privacy keeps scores at the site"
    if not site.shares_statistics:
        return "scores are withheld by choice (--no-share-stats)"
    return f"there are no or too few test records (a table needs {CELL_ROWS})"


def _gain(report: Report) -> str:
    found, narrow = report.overall.comparison, report.overall.narrow_sites
    if found is None and not narrow:
        is_asked = report.overall.scores and len(report.sites) + len(report.missing) > 1
        return "That was not measured." if is_asked and report.subject.label else ""
    own_classes = names([f"{name} has {count}" for name, count in narrow.items()])
    more_classes = (
        f"The shared model knows {_known_classes(report)} classes, and a site alone can learn "
        f"only those that it has: {own_classes}."
    )
    if found is None:
        return f"Yes. {more_classes}"
    answer = {
        "better": "Yes.",
        "worse": "No: the sites do better alone.",
        "no better": "It made no difference that matters.",
        "unclear": "There are too few test records to tell.",
    }[found.verdict]
    if narrow:
        answer = f"{'In part.' if found.verdict == 'worse' else answer} {more_classes}"
    text = (
        f"{answer} Each site also trained a model on its own records alone. On each site's own "
        f"test records, those models have an {main_score(report)} of {score(found.alone)}, and the "
        f"shared one {score(found.together)} on average (difference {difference(found)})."
    )
    if left_out := [site.name for site in report.sites if site.name not in found.sites]:
        text += f" No comparison comes from {names(left_out)}."
    own = site_comparisons(report.sites).values()
    better = [one.sites[0] for one in own if one.verdict == "better"]
    if better and len(better) < len(own):
        text += f" The gain is clear at {names(better)}."
    if worse := [one.sites[0] for one in own if one.verdict == "worse"]:
        text += f" At {names(worse)}, the site's own model is the better one."
    return text


def main_score(report: Report) -> str:
    """The name of the score by which models are compared."""
    return "R²" if report.subject.kind == "quantity" else "AUC"


def difference(found: Comparison) -> str:
    """Together minus alone, with its margin."""
    return f"{found.together - found.alone:+.3f} ± {found.margin:.3f}"


def headline(report: Report) -> list[tuple[str, str, str]]:
    """The figures of the first screen: (name, value, interval or remark)."""
    scores = report.overall.scores
    shown = [
        ("accuracy", "Right answers", percent),
        ("auc", "Tells the two apart (AUC)" if report.subject.label else "AUC", score),
        ("mae", "Average error", error),
        ("r2", "Explained (R²)", score),
    ]
    found = []
    for key, name, style in shown:
        if key in scores:
            interval = span(scores[key], style)
            remark = f"likely {interval}" if interval else "1 is perfect" * (style is score)
            found.append((name, style(scores[key].value), remark))
    gain = report.overall.comparison
    if narrow := report.overall.narrow_sites:
        verdict = "Mixed" if gain and gain.verdict == "worse" else VERDICTS["better"].capitalize()
        fewest, most = min(narrow.values()), _known_classes(report)
        remark = f"knows {most} classes; a site alone as few as {fewest}"
        found.append(("Together or alone", verdict, remark))
    elif gain:
        both = f"{main_score(report)} {gain.together - gain.alone:+z.2f} by working together"
        found.append(("Together or alone", VERDICTS[gain.verdict].capitalize(), both))
    return found


# --- limits -------------------------------------------------------------------------------------


def limits(report: Report) -> Iterator[str]:
    """What the report does not show."""
    sites = report.sites
    if report.run.is_chosen_by_score:
        yield (
            "Of the models that arose in training, the one with the best result on these test "
            "records was kept. Its scores are therefore somewhat too good."
        )
    if report.run.is_calibrated:
        yield (
            "The test records were also used to fit one number, which spreads or narrows the "
            "probabilities. The calibration is therefore somewhat too good."
        )
    if report.run.number > 1 and not report.descent.has_begun_anew:
        unnamed = "" if report.descent.is_complete else " Not all earlier sites may be named here."
        yield (
            f"Only the records of run {report.run.number} are described. A run goes on from the "
            f"model of the last, so it may still hold what earlier records taught it.{unnamed}"
        )
    if report.descent.absent_classes and (uncounted := report.descent.uncounted):
        yield (
            f"Whether the model finds {_absent_classes(report)}. If any site has such records, it "
            f"is one that does not count its classes here: {names(uncounted)}."
        )
    yield NOT_TESTED_ELSEWHERE
    yield from method.hold_out_limits(report)
    if ungrouped := [site.name for site in sites if site.figures and not site.figures.is_grouped]:
        where = "Test" if len(ungrouped) == len(sites) else f"At {names(ungrouped)}, test"
        yield (
            f"{where} records were drawn one by one. If a person has several records, some may "
            "have been trained on and others tested, which makes the scores too good."
        )
    if any(site.figures and site.figures.is_grouped for site in sites):
        yield (
            "Some records belong together, as those of one person do. They were set aside "
            "together, but the ranges count each by itself, and are therefore too narrow."
        )
    yield from embedding_limits(report)
    for sharing in by_test_set(sites):
        if len(sharing) > 1:
            yield (
                f"The scores of {names([site.name for site in sharing])} are equal, so these sites "
                f"seem to share their test records. They count once, as those of {sharing[0].name}."
            )
    if 0 < report.overall.test_rows < _FEW_TEST_ROWS:
        yield f"With only {report.overall.test_rows} test records, all figures are rough."
    if report.subject.kind == "task" and report.overall.scores:
        yield (
            "Whether the test data are apart from the training data is up to the program. Sites "
            "may share the same test data, so the overall range is that of the largest site."
        )
    if len({site.facts.get("task") for site in sites}) > 1:
        yield (
            "Whether all sites ran the same program. Their task files differ (see the digests "
            "below), as they do when each names its own data. This report cannot tell whether "
            "they also differ in anything else."
        )
    if report.verification.unsealed_arrays:
        arrays = count_text(report.verification.unsealed_arrays, "array")
        yield (
            f"The model also has {arrays} of values that the sites did not train together, such as "
            "a pretrained base or a part for each site. The checks do not cover those."
        )
    if any(site.facts.get("fault_model") == "byzantine" for site in sites):
        yield (
            "Training was set up to withstand dishonest sites. The figures have no such guard: "
            "they are as the sites state them."
        )
    else:
        yield "Each site has measured its own figures, and nobody else has checked them."
    if unreadable := [site.name for site in sites if site.has_unreadable_figures]:
        yield (
            f"The detailed figures of {names(unreadable)} cannot be read, and are left out. A "
            "newer p2pfl may read them."
        )


def embedding_limits(report: Report) -> Iterator[str]:
    """Those of a model that reads images or texts."""
    if any(one.kind == "image" for one in report.subject.embedded):
        yield (
            "The model sees each image whole and at a low resolution, so it can miss small "
            "details. It may also have learnt a site's camera or markings in place of what the "
            "image shows. A good score is no medical or other approval."
        )
    if pretrained := _pretrained(report.subject):
        yield (
            f"The model needs {names(pretrained)}, which is not in its file and is pinned by a "
            "hash. What that was trained on, and its biases, were not examined here."
        )


# --- protection ---------------------------------------------------------------------------------


def protection(site: Site) -> str:
    """What guarded a site's records, besides staying there."""
    if site.has_noise and not site.is_private:
        return "Its script added noise with Opacus. Only that script knows the epsilon."
    if site.is_private and "noise" in site.facts:
        return "Its privacy budget may not have paid for all its steps, so there is no guarantee."
    if "noise" in site.facts:
        return "Not all of its steps are known to have noise, so there is no guarantee."
    if not site.is_private:
        return "No noise was added, so there is no mathematical guarantee."
    delta = site.facts.get("delta", "not stated")
    return f"Differential privacy, with epsilon at most {site.facts['epsilon']} and delta {delta}."


def disclosure(site: Site, subject: Subject) -> str:
    """What has left a site."""
    is_table = subject.kind != "task"
    left = ["the model's weights, with noise" if site.has_noise else "the model's weights"]
    if is_table and site.is_private:
        left.append("the agreed description of the columns, which the guarantee does not cover")
        if site.shares_statistics:
            left.append("counts for each column, with noise")
    elif is_table and site.shares_statistics:
        left.append("the names of columns and classes")
        left.append(f"counts, averages and scores of groups of {CELL_ROWS} records or more")
        if subject.embedded:
            left.append("the average embedding, and the numbers of broken and repeated files")
    elif is_table:
        left.append("the names of columns and classes")
    if site.has_noise and not site.is_private:
        left.append("the number of records")
    if site.has_public_test:
        left.append("scores on public test data")
    elif not (site.has_noise or site.is_private):
        left.append("the number of records, and the model's overall scores during training")
    text = "; ".join(left)
    return f"{text[0].upper()}{text[1:]}."
