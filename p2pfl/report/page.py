"""The report as one HTML page, without scripts and without anything to load."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from importlib.resources import files
from typing import Protocol, cast
from xml.etree.ElementTree import Element, tostring  # nosec B405 # written, never parsed

from p2pfl import product_loader
from p2pfl.core.results.seal import SIGNED_AT, SINCE
from p2pfl.lan.credentials.keys import group_digits
from p2pfl.report import method, results, wording
from p2pfl.report.content import Report
from p2pfl.report.markup import Content, bullets, note, paragraph, section, table, tag
from p2pfl.report.notation import day, names, quoted
from p2pfl.report.score_history import score_history
from p2pfl.report.work import work
from p2pfl.storage.provenance_text import time_text
from p2pfl.support.pinned import page_files

_POLICY = "default-src 'none'; style-src 'unsafe-inline'"
_NOT_SHOWN = "What this report does not show"
_SIGNATURES = {"valid": "valid", "invalid": "NOT VALID", "none": "none"}


class _SummedSections(Protocol):
    def alerts(self, report: Report) -> Iterator[wording.Alert]: ...
    def summary(self, report: Report) -> Mapping[str, str]: ...
    def sections(self, report: Report) -> Iterator[Content]: ...
    def limits(self, report: Report) -> Iterator[str]: ...
    def protection(self, report: Report) -> Content: ...
    def checks(self, report: Report) -> Content: ...


class _Products(Protocol):
    """The sections on a table's records, and on a model from secure sums; see `product_loader`."""

    participants: Callable[[Report], Content]
    summed: _SummedSections


products = cast(_Products, product_loader)


def render(report: Report) -> str:
    """The whole document."""
    return document(f"Report on model {report.model_id}", _parts(report))


def document(title: str, parts: Iterable[Content]) -> str:
    """Return a page in the style of the report."""
    style = Element("style")
    style.text = page_files(files(__package__))["report.css"].decode()
    head = tag(
        "head",
        tag("meta", charset="utf-8"),
        tag("meta", http_equiv="Content-Security-Policy", content=_POLICY),
        tag("meta", name="viewport", content="width=device-width, initial-scale=1"),
        tag("title", title),
        style,
    )
    page = tag("html", head, tag("body", tag("main", *parts)), lang="en")
    return f"<!doctype html>\n{tostring(page, encoding='unicode', method='html')}\n"


def alerts(report: Report) -> Iterator[wording.Alert]:
    """What the page says before any figure."""
    if report.training is None:
        yield from wording.alerts(report)
    else:
        yield from products.summed.alerts(report)
        yield from wording.calibration_alerts(report)


def _parts(report: Report) -> Iterator[Content]:
    has_failed = report.verification.status == "failed"
    is_summed = report.training is not None
    about = f"Model {report.model_id} · "
    about += "trained by secure sums" if is_summed else day(report.run.sealed_at)
    if report.run.number > 1:
        about += f" · run {report.run.number}"
    if report.run.shortfall and not has_failed:
        about += " · partial result"
    if report.run.study:
        about += f" · study {report.run.study[:8]}"
    if report.verification.status == "verified":
        about += " · all signatures valid"
    yield tag("header", tag("h1", wording.title(report)), tag("p", about, class_="about"))
    for alert in alerts(report):
        kind = "alert failed" if has_failed else "alert"
        yield tag("p", tag("strong", f"{alert.title}. "), alert.text, class_=kind)
    if is_summed and not has_failed:
        yield from _first_screen(report, products.summed.summary(report))
        yield from products.summed.sections(report)
        yield section(_NOT_SHOWN, bullets(products.summed.limits(report)))
        yield products.summed.protection(report)
    elif not has_failed:
        yield from _first_screen(report, wording.summary(report))
        yield from results.sections(report)
        yield None if report.subject.kind == "task" else products.participants(report)
        yield score_history(report)
        yield work(report)
        yield method.shares(report)
        yield method.kind_of_model(report)
        yield _warnings(report)
        yield section(_NOT_SHOWN, bullets(wording.limits(report)))
        yield _protection(report)
    yield products.summed.checks(report) if is_summed else _checks(report)
    yield tag(
        "footer",
        f"Report on model {report.model_id}, made by {report.made_by}, {day(report.made_at)}.",
    )


def _first_screen(report: Report, summary: Mapping[str, str]) -> Iterator[Content]:
    headline = wording.headline(report)
    cards = [
        tag("div", tag("span", name), tag("b", value), tag("small", remark))
        for name, value, remark in headline
    ]
    yield tag("div", *cards, class_="cards") if cards else None
    of_study = {"The study's purpose": report.run.purpose, "Its contact": report.run.contact}
    answers = [*((ask, f"“{say}”") for ask, say in of_study.items() if say), *summary.items()]
    yield tag("dl", *(one for ask, say in answers for one in (tag("dt", ask), tag("dd", say))))
    if any(estimate.low is not None for estimate in report.overall.scores.values()):
        yield note(
            "Ranges in this report are 95% confidence intervals: with very many test records of "
            "the same kind, the figure would most likely lie within them."
        )


def _warnings(report: Report) -> Element | None:
    found = wording.warnings(report)
    reviewed = [site.name for site in report.sites if site.figures and site.figures.is_reviewed]
    if not (found or reviewed):
        return None
    text = "This was found:" if found else "Nothing was found."
    if reviewed and len(report.subject.embedded) == len(report.subject.columns):
        text = f"The classes of {names(reviewed)} were checked for differing names. {text}"
    elif reviewed:
        text = (
            f"The tables of {names(reviewed)} were checked automatically for differing units and "
            "codes, for stand-ins for missing values, and for columns that give the answer away. "
            f"{text}"
        )
    return section("Warnings about the data", paragraph(text), bullets(found) if found else None)


def _protection(report: Report) -> Element:
    alike: dict[tuple[str, str], list[str]] = defaultdict(list)
    for site in report.sites:
        left = wording.disclosure(site, report.subject)
        alike[wording.protection(site), left].append(site.name)
    rows = [[", ".join(sites), left, guard] for (guard, left), sites in alike.items()]
    readers = "Connections were encrypted, and only members of the group could take part."
    if report.verification.status == "unsigned":
        readers = "Without a key nothing is encrypted: anybody on the network can read all of this."
    remarks = []
    if not all(site.has_noise for site in report.sites):
        remarks.append(
            "Without added noise, whoever receives weights and statistics may be able to learn "
            "something about single records from them. That also holds for this model's file."
        )
        if report.subject.embedded:
            remarks.append(
                "No image, text or file name was sent, but weights can reveal the embedding of a "
                "record, and words of a text."
            )
    if any(site.has_noise for site in report.sites):
        remarks.append(
            "Differential privacy adds noise in training, which limits what anybody can learn "
            "about a single record. The smaller epsilon is, the stronger is that limit."
        )
    return section(
        "How the data were protected",
        paragraph(
            "The records stayed at their sites. Each site trained the model on its own records, "
            f"and exchanged the model's numbers (its weights) with the others. {readers}"
        ),
        table(["Sites", "What left the site", "Protection"], rows, "prose stacks"),
        paragraph(" ".join(remarks)),
    )


def _checks(report: Report) -> Element:
    verification = report.verification
    run = report.run
    finding = {
        "verified": "The fingerprint of the weights in this file was computed anew, and is the one "
        "that every site below has signed, together with its figures. A signature shows that the "
        "holder of a site's id made the statement; ask each site whether that id is its own.",
        "unsigned": "The fingerprint of the weights in this file was computed anew, and is the one "
        "that the sites have named. That rules out damage, but not forgery: nothing is signed.",
        "failed": "This file does not match what the sites have stated. Nothing below is certain.",
    }[verification.status]
    sites: list[list[Content]] = [
        [
            site.name,
            _digits(site.id),
            _SIGNATURES[site.signature],
            _joined(site.facts.get(SINCE, "")),
            site.facts.get("version", ""),
            tag("code", site.facts["task"]) if "task" in site.facts else None,
        ]
        for site in report.sites
    ]
    fixed = day(run.sealed_at)
    if any(SIGNED_AT in site.facts for site in report.sites):
        fixed += "; the sites state different times, so a clock may be wrong"
    facts: list[list[Content]] = [
        ["Fingerprint that the sites state", _digits(verification.sealed_digest)],
        ["Fingerprint of this file", _digits(verification.file_digest)],
        ["Group of sites (swarm)", f"{quoted(run.swarm)}, run {run.number}"],
        ["End of the run", f"{'partial: ' if run.shortfall else ''}{run.ending or 'not yet'}"],
        ["Model fixed", fixed],
        ["Model's structure", tag("code", run.layout)],
    ]
    if run.study:
        facts.append(["Digest of the study", tag("code", run.study)])
    return section(
        "Is this the model that the sites agreed on?",
        paragraph(finding),
        table(
            ["Site", "Id", "Signature", "First signed", "p2pfl", "Task digest"],
            sites,
            "prose stacks",
        ),
        table(["", ""], facts, "prose facts stacks"),
        note(
            "A page like this can be edited. To check it, run “p2pfl report” on the model's file "
            "yourself. Fingerprints are BLAKE3 hashes, and signatures are Ed25519."
        ),
    )


def _joined(seconds: str) -> str:
    """The time that a site states in Unix seconds; empty if it states none."""
    try:
        return day(time_text(float(seconds)))
    except OverflowError, OSError, ValueError:
        return ""


def _digits(digits: str) -> Element:
    return tag("code", group_digits(digits) or "none")
