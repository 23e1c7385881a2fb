"""Makes the checks of running nodes on tables that lie on one device, before a spec is pinned."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import combinations
from pathlib import Path

from p2pfl.config import TableConfig
from p2pfl.errors import ConfigError, TaskError
from p2pfl.products.tables.analytics.checks import find_warnings
from p2pfl.products.tables.analytics.findings import Findings
from p2pfl.products.tables.analytics.label_profile import label_profile
from p2pfl.products.tables.analytics.sites import KnownSite
from p2pfl.products.tables.model.site import Site
from p2pfl.products.tables.spec.agreement import conflict
from p2pfl.products.tables.spec.fitting import fit_spec
from p2pfl.products.tables.spec.spec import Spec
from p2pfl.products.tables.task.second_look import SecondLook
from p2pfl.products.tables.task.task import why_unscaled


def fit_and_check(sites: Mapping[str, Site]) -> tuple[Spec, list[str]]:
    """The spec on which these sites would agree, and the warnings that their nodes would give.

    Args:
        sites: by the name of their file.

    Raises:
        ConfigError: one does not go with the first, or none has enough people for a spec.
    """
    if all(unscaled := [why_unscaled(site.table) for site in sites.values()]):
        raise ConfigError(f"{unscaled[0]}. Write the spec by hand, with a range for each")
    first_guesses = [site.summary for site in sites.values()]
    for site in sites.values():
        SecondLook(site).take(first_guesses)
    summaries = {name: site.summary for name, site in sites.items()}
    warnings = [warning for site in sites.values() for warning in site.table.warnings]
    for first, second in combinations(summaries, 2):
        if why := conflict(summaries[first], summaries[second], summaries.values()):
            warnings.append(f"{second} does not go with {first}: {why}")
            if first == next(iter(sites)):
                raise ConfigError(warnings[-1])
    spec = fit_spec(summaries.values())
    known = []
    for name, site in sites.items():
        findings = Findings()
        try:
            if len(sites) > 1:
                findings = Findings(profile=label_profile(site.examples(spec), spec.classes))
        except TaskError as error:
            warnings.append(f"a node would refuse this spec: {error}")
        known.append(KnownSite(name, name, site.summary, findings))
    return spec, [*warnings, *map(str, find_warnings(known))]


def private_refusals(files: Iterable[str], config: TableConfig, spec: Spec) -> list[str]:
    """Why a node with `--epsilon` would not read these files with these options."""
    refusals = []
    for file in files:
        try:
            Site(Path(file), config, pinned=spec, is_private=True)
        except TaskError as error:
            refusals.append(f"a private node would refuse {error}")
    return refusals
