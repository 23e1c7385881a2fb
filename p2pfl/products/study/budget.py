"""The privacy budget from which a site pays for a study, found and checked before the approval."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from p2pfl.config import DeviceConfig, PrivacyConfig
from p2pfl.core.privacy.budget import NO_HASHES, Budget, Hashes, SharedNoise
from p2pfl.core.privacy.privacy import round_up
from p2pfl.errors import ConfigError
from p2pfl.learning.data.data import fingerprints
from p2pfl.products.study.dry_check import Fit, dry_embedders
from p2pfl.products.study.study import Study
from p2pfl.products.tables.model.site import Site
from p2pfl.products.tables.sums.arguments import Train
from p2pfl.products.tables.sums.private_descent import Noise
from p2pfl.storage.budget_file import Spending, check_overlaps, spending, spendings
from p2pfl.support.units import list_text

_SPENT_SHARE = 0.99
"""The last step leaves a little of a budget, which pays for no further one."""


@dataclass(frozen=True)
class Budgets:
    """This user's budgets.

    Attributes:
        own: the one that pays for the study.
        is_renamed: it was begun under another name than the data have now.
        is_spent: nothing of the study's epsilon is left in it.
        is_of_task: the study has a task file, after which a budget is named.
        is_named: the site has given `privacy.data`.
        share_left: of the planned steps of gossip, for the rows that have spent most.
    """

    own: Spending
    others: tuple[Spending, ...]
    is_renamed: bool
    is_spent: bool
    is_of_task: bool
    is_named: bool
    share_left: float | None = None

    @property
    def renewal(self) -> str:
        """What gets a new budget. A new file name does so only where the budget goes by that."""
        if self.is_of_task or self.is_named:
            return "only new people's rows, with --set privacy.data=NEW_NAME"
        if self.is_renamed:
            return (
                f"a file without the rows of '{self.own.label}' (if other people only have equal "
                "values, add --set privacy.data=NEW_NAME)"
            )
        return "a file of only new people under a new name"

    def named_in(self, config: DeviceConfig) -> DeviceConfig:
        """Return the configuration with which the node opens this very budget."""
        if not self.is_renamed:
            return config
        privacy = config.privacy.model_copy(update={"data": self.own.label})
        return config.model_copy(update={"privacy": privacy})

    def sentences(self) -> Iterator[str]:
        """Say what was spent, and promise nothing about rows that cannot be recognised."""
        own = self.own
        namesake = "study's program" if self.is_of_task else "data"
        name = "the name in privacy.data" if self.is_named else f"the name of the {namesake}"
        if own.epsilon:
            why = "has some of these rows" if self.is_renamed else f"goes by {name}"
            unless = ", unless the program has record_ids()" if self.is_of_task else ""
            yield (
                f"The study continues the budget '{own.label}', which {why}. Earlier runs have "
                f"spent epsilon {round_up(own.epsilon):g} of it ({_uses(own)}). New rows do not "
                f"renew it{unless}."
            )
            if self.share_left is not None:
                yield f"The rest pays for at most {self.share_left:.0%} of a run's training steps."
        else:
            yield f"The study begins a budget, which is named '{own.label}'."
        if self.is_of_task and self.others:
            yield "Whether your rows are in another budget shows only when the program has run."
        for one in self.others:
            yield (
                f"Earlier runs on this computer have spent epsilon {round_up(one.epsilon):g} "
                f"of the budget '{one.label}' ({_uses(one)})."
            )
        yield (
            f"Studies share a budget only on this computer and account, and only by {name}, or by "
            "equal rows in the same columns. Otherwise the epsilons of a person who is in both "
            "add up."
        )


def find_budgets(study: Study, config: DeviceConfig, fit: Fit | None) -> Budgets | None:
    """Return the budgets of a site with epsilon; a renamed export continues that of its rows.

    Raises:
        ConfigError, StateError: the node would refuse these rows, or a ledger is damaged.
    """
    privacy = config.privacy
    if privacy.epsilon is None:
        return None
    prints = _fingerprints(study, config)
    if privacy.delta * len(prints) >= 1:
        raise ConfigError(
            f"delta {privacy.delta:g} would allow one of {len(prints):,} rows to be published "
            f"whole; start `p2pfl join` with --set privacy.delta={0.1 / len(prints):.0e}"
        )
    label = privacy.data or (fit.table.source if fit else Path(config.task).name)
    own, known = spending(privacy, label), spendings(privacy)
    if privacy.data is None and not own.epsilon:
        own = max([own, *known], key=lambda one: int(np.isin(prints, one.prints).sum()))
    others = [one for one in known if one.id != own.id]
    is_renamed = own.label != label
    is_named = privacy.data is not None
    check_overlaps(prints, own.prints, others, is_named=is_named)
    is_spent = own.epsilon >= _SPENT_SHARE * privacy.epsilon
    used = tuple(one for one in others if one.epsilon)
    left = _share_left(own, privacy) if own.epsilon and study.method == "model" else None
    return Budgets(
        own, used, is_renamed, is_spent, is_of_task=fit is None, is_named=is_named, share_left=left
    )


def pays_for_questions(budget: Spending, study: Study, privacy: PrivacyConfig) -> bool:
    """Whether the rest of a budget covers all that a study lists, which must all have noise."""
    sums = Counter[tuple[float, float]]()
    for listed in study.listed():
        asked = Train.of(listed.question)
        assert asked.epsilon is not None
        sums.update(Noise(asked.epsilon, asked.delta, asked.steps).releases)
    noise = SharedNoise(b"", sums, len(study.sites) - study.colluding, study.colluding)
    return Budget(privacy, budget.ledger).can_share(noise)


def _share_left(budget: Spending, privacy: PrivacyConfig) -> float:
    trial = Budget(privacy, budget.ledger)  # it saves nothing
    trial.admit(0, lambda count, _: count)
    return trial.share_left


def _fingerprints(study: Study, config: DeviceConfig) -> Hashes:
    """Return those that the node will have; none if that needs the study's code."""
    if study.spec is None:
        return NO_HASHES
    is_summed = study.method == "sums"
    spec = study.spec if is_summed else study.spec.for_privacy()
    options = config.table.model_copy(update={"outline": None})  # it is not written yet
    site = Site(
        Path(config.task), options, pinned=spec, is_private=True, embedders=dry_embedders(config)
    )
    examples = site.examples(spec)
    prints = fingerprints((examples.hashes[:, None], examples.targets))
    return prints if is_summed else prints[examples.train]


def _uses(budget: Spending) -> str:
    """Name its swarms, and a study's without the digest."""
    names = dict.fromkeys(re.sub(r"-[0-9a-f]{32}$", "", swarm) for swarm in budget.swarms)
    return f"{list_text(list(names))}, since {budget.first_use[:10]}"
