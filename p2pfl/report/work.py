"""The section on what each member of a run by epochs has done, and what has limited it."""

from __future__ import annotations

from xml.etree.ElementTree import Element  # nosec B405 # written, never parsed

from p2pfl.core.results.seal import BYTES_SENT, COUNTED, LIMITED_BY, STEPS
from p2pfl.report.content import Report
from p2pfl.report.markup import Content, note, section, table
from p2pfl.report.notation import names
from p2pfl.report.sites import Site
from p2pfl.support.units import size_text

_LIMITS = {"line": "the line", "distance": "its distance", "processor": "its processor"}


def work(report: Report) -> Element | None:
    """Return the section; None for any other run."""
    rows = [row for site in report.sites if (row := _row(site))]
    if not rows:
        return None
    remark = (
        "A site's plan is the steps that it would have taken alone. Fast sites take over the steps "
        "of slow ones. Where the line was the limit, the site's updates had to be smaller. "
        "Staleness is how many of its earlier steps most others still lacked when it sent an "
        "update, and the weight is the factor on its steps; both are means over the run."
    )
    if absent := [site.name for site in report.missing if not site.is_former]:
        remark += f" No figures come from {names(absent)}."
    headings = ["Site", "Steps", "Plan", "Last step", "Sent", "Limited by", "Staleness", "Weight"]
    return section("Whose training is in it?", table(headings, rows, "stacks"), note(remark))


def _row(site: Site) -> list[Content]:
    """Empty unless the site has stated all of it."""
    try:
        steps, plan, last = site.facts[STEPS].split()
        sent, limit = size_text(int(site.facts[BYTES_SENT])), _LIMITS[site.facts[LIMITED_BY]]
        when = f"at {float(last):.0%} of the run"
        counted = ["", ""]  # release 0.10 does not state it
        if COUNTED in site.facts:
            staleness, weight = map(float, site.facts[COUNTED].split())
            counted = [f"{staleness:,.0f} steps", f"{weight:.2g}"]
        return [site.name, f"{int(steps):,}", f"{int(plan):,}", when, sent, limit, *counted]
    except KeyError, ValueError:
        return []
