"""The documents that made-up sites would publish, and the report on them."""

from p2pfl.core.replication.documents import Document
from p2pfl.products.tables.analytics.findings import Findings
from p2pfl.products.tables.analytics.label_profile import label_profile
from p2pfl.products.tables.analytics.report import make_report
from p2pfl.products.tables.analytics.sites import SiteReader
from p2pfl.products.tables.spec.fitting import fit_spec
from p2pfl.products.tables.spec.published import FINDINGS, SUMMARY
from tests.products.tables.made_up import site


def document(author, kind, data):
    return Document(author, kind.name, 1, len(data), data, b"", 0.0)


def documents(name, rows, scores=None, **options):
    one = site(rows, **options)
    spec = fit_spec([one.summary])
    profile = label_profile(one.examples(spec), spec.classes)
    findings = Findings(site=name, profile=profile, scores=scores)
    return [document(name, SUMMARY, one.summary.pack()), document(name, FINDINGS, findings.pack())]


def report_on(*sites):
    return make_report("test", SiteReader().read([one for site in sites for one in site]))


def changed(rows, column, change):
    return [row | {column: change(row[column])} if row[column] != "" else row for row in rows]
