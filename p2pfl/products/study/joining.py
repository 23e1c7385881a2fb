"""The steps by which a site joins a study: check, approve, and prepare its node.

`p2pfl join` and the page both take them. `check` opens no socket, writes nothing and runs no code
of the study, and `Checked.prepare` refuses until the approval is stored.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from p2pfl.build import Prepared, prepare, state_path
from p2pfl.build.next_run import FinishedRun, finished_run
from p2pfl.build.preparation import check_options
from p2pfl.config import DeviceConfig, TableConfig
from p2pfl.errors import ConfigError, StateError
from p2pfl.lan.credentials.invitation import Access, Invitation
from p2pfl.node import check_config
from p2pfl.products.roster.study_site import StudySite, StudyTerms
from p2pfl.products.study import approval
from p2pfl.products.study.budget import Budgets, find_budgets, pays_for_questions
from p2pfl.products.study.dry_check import check_data
from p2pfl.products.study.own_choices import OwnChoices
from p2pfl.products.study.rosters import earlier_sums, foresee_roster
from p2pfl.products.study.screen import Past, Screen, make_screen
from p2pfl.products.study.settings import (
    check_group,
    configure,
    has_roster_file,
    with_reading_options,
)
from p2pfl.products.study.study import Study, parse_study
from p2pfl.products.tables.roles.training import mark_of
from p2pfl.products.tables.sums.listed import is_affordable
from p2pfl.storage.identity import LOCK, check_usable, is_in_use
from p2pfl.storage.protection import foresee


@dataclass(frozen=True)
class Checked:
    """A site whose data and settings fit a study.

    Attributes:
        data: the absolute path of its data; None for a task that needs none.
        config: of its node.
        screen: what a person must see before approving.
        losses: the keys of the losses of protection that the screen names.
        budgets: None without epsilon.
        is_new: this text was not approved here before.
        is_next_run_due: a run by gossip has ended, and the site may have new data to train on.
        finished: the run that had ended at the time of the check.
    """

    study: Study
    invitation: Invitation
    data: Path | None
    config: DeviceConfig
    screen: Screen
    losses: tuple[str, ...] = ()
    budgets: Budgets | None = None
    is_new: bool = True
    is_next_run_due: bool = False
    finished: FinishedRun | None = None

    @property
    def code(self) -> str:
        """What a script gives to approve this screen.

        The digest stays in a script for months, so alone it accepts no loss that comes up later.
        """
        if self.is_new or not self._has_unaccepted_loss:
            return self.study.digest
        return f"{self.study.digest}-{hashlib.sha256(repr(self.losses).encode()).hexdigest()[:8]}"

    @property
    def _has_unaccepted_loss(self) -> bool:
        stored = approval.read_approval(self.state_dir)
        accepted = stored.accepted if stored else ()
        return not (self.config.change_protection or set(self.losses) <= set(accepted))

    @property
    def state_dir(self) -> Path:
        """The state directory of the site's node."""
        return state_path(self.config)

    @property
    def is_approved(self) -> bool:
        """Whether this very study was approved for this site, these data, and all that it sends."""
        stored = approval.read_approval(self.state_dir)
        ours = self.study.digest, self.config.name, "" if self.data is None else str(self.data)
        if stored is None or (stored.digest, stored.site, stored.data) != ours:
            return False
        return not (any(stored.choices.exceeded_by(self.config)) or self._has_unaccepted_loss)

    def check_idle(self) -> None:
        """Raise `StateError` if a running node holds the state directory or the budget."""
        if os.access(self.state_dir / LOCK, os.W_OK) and is_in_use(self.state_dir):
            raise StateError(
                "this site takes part already, in another window or a terminal; stop it there"
            )
        if self.budgets is not None and self.budgets.own.is_in_use:
            raise StateError(
                f"another node on this computer spends the budget '{self.budgets.own.label}'; "
                "pause it, or wait for its end. A site whose rows only look alike needs a "
                "privacy.directory of its own"
            )

    def approve(self) -> None:
        """Store the approval; the caller has shown the screen, or was given its `code`.

        Raises:
            StateError: the state directory is in use, or cannot be written.
        """
        approval.store_approval(self.state_dir, self.study, self.config, self.data, self.losses)

    def prepare(self) -> Prepared:
        """Load the site's node, which embeds its images or runs the study's task file.

        Raises:
            ConfigError: the study is not approved, or see `build.prepare`.
        """
        if not self.is_approved:
            raise ConfigError(f"study {self.study.digest} is not approved at this site")
        approval.write_node_files(self.state_dir, self.study, self.data)
        invitation, has_code = self.invitation.text, bool(self.study.code)
        site = partial(StudySite, terms=self._terms()) if self.study.method == "sums" else None
        ready = prepare(self.config, join=invitation, allow_code=has_code, make_site=site)
        ready.role.accepted = self.losses
        return ready

    def _terms(self) -> StudyTerms:
        study = self.study
        return StudyTerms(
            study.digest,
            study.name,
            study.sites,
            study.colluding,
            study.questions,
            study.epsilon,
            has_roster_file(self.config),
        )


def check(invitation: Invitation, data: Path | None, own: Mapping[str, Any]) -> Checked:
    """Check a site's data and settings against the study in an invitation.

    Args:
        data: the site's table or folder, or whatever the study's task reads.
        own: the site's settings, nested as in a TOML file; `name` is needed.

    Raises:
        ConfigError: something does not fit; the sentence names the fix.
        StateError: the state directory is another node's, or cannot be written.
    """
    study = parse_study(invitation.study)
    if data is not None:
        data = Path(os.path.abspath(data.expanduser()))  # noqa: PTH100 (resolve would follow links)
    _check_given(study, data)
    config = configure(study, data, own)
    _check_own(study, config)
    _check_budget(study, config)
    state_dir = state_path(config)
    before = approval.read_approval(state_dir, warns=True)
    approval.check_owner(state_dir, study, config.name, before)
    is_new = before is None or before.digest != study.digest
    earlier = approval.approved_study(state_dir) if is_new and before else None
    approved = before.choices if before else OwnChoices()
    fit = None
    if study.spec is not None:
        config = with_reading_options(study, config, earlier, approved)
        fit = check_data(study.spec, config, is_resumed=not is_new)
        check_group(study, config, fit.table)
    if budgets := find_budgets(study, config, fit):
        config = budgets.named_in(config)
        if is_new:
            _check_left(study, config, budgets)
    roster = foresee_roster(study, config, fit) if fit and study.method == "sums" else None
    losses = foresee(
        state_dir,
        config,
        invitation.access(Access()),
        budgets.own if budgets else None,
        roster,
        is_amendment=is_new and before is not None,
    )
    run = None
    if not (is_new or roster):
        run = finished_run(state_dir, mark_of(fit.table) if fit else None)
    is_spent = budgets is not None and budgets.is_spent
    past = Past(
        earlier,
        excess=() if is_new else approved.exceeded_by(config),
        losses=[f"This site's node {loss.text}." for loss in losses],
        budget=budgets.sentences() if budgets else (),
        sums=earlier_sums(config) if roster else (),
        run=_of_run(run, budgets) if run else (),
    )
    return Checked(
        study,
        invitation,
        data,
        config,
        make_screen(study, invitation.apply_to(config), data, fit, past),
        tuple(loss.key for loss in losses),
        budgets,
        is_new=is_new,
        is_next_run_due=bool(run and run.has_new_data is not False and not is_spent),
        finished=run,
    )


def _of_run(run: FinishedRun, budgets: Budgets | None) -> Iterator[str]:
    yield run.text
    if budgets is not None and budgets.is_spent:
        yield (
            "The budget is spent. A next run needs an amended study with a larger epsilon, or "
            f"{budgets.renewal}."
        )


def _check_given(study: Study, data: Path | None) -> None:
    if data is None and (study.task is None or study.data is not None):
        what = "table or folder" if study.task is None else f"file for {study.data}"
        raise ConfigError(f"give this site's {what} after the invitation")
    if data is None:
        return
    if not os.access(data, os.F_OK):
        raise ConfigError(f"there is no {data}; give the path of this site's data")
    if not os.access(data, os.R_OK):
        raise ConfigError(f"{data} cannot be read by this user; change its permissions")
    if study.task is not None and study.data is None and data.suffix == ".py":
        raise ConfigError(f"the study brings its own task file; give data in place of {data.name}")


def _check_own(study: Study, config: DeviceConfig) -> None:
    """Refuse before the approval what the node would refuse after it."""
    check_options(config)
    check_usable(state_path(config))
    if study.task is None:  # a task file may register rules and codecs
        check_config(config)
    if study.spec is None and config.table != TableConfig():
        option = min(config.table.model_dump(exclude_defaults=True)).replace("_", "-")
        option = option.replace("share-stats", "no-share-stats")
        raise ConfigError(f"--{option} is for a table, but the study has a task file; leave it out")


def _check_budget(study: Study, config: DeviceConfig) -> None:
    """A site that is stricter than its study would end the listed questions for all."""
    epsilon = config.privacy.epsilon
    if epsilon is not None and not is_affordable(study.listed(), epsilon):
        raise ConfigError(
            f"with --epsilon {epsilon:g} this site could not answer the study's questions; leave "
            "it out, or have the study amended"
        )


def _check_left(study: Study, config: DeviceConfig, budgets: Budgets) -> None:
    """Refuse a study for which the site could neither train nor answer."""
    if budgets.is_spent:
        lack = f"nothing of {config.privacy.epsilon:g} is left to train with"
    elif study.questions and not pays_for_questions(budgets.own, study, config.privacy):
        lack = f"the rest of {config.privacy.epsilon:g} does not pay for the study's questions"
    else:
        return
    raise ConfigError(
        f"'{budgets.own.label}' has spent epsilon {budgets.own.epsilon:.3g} already, so {lack}; "
        f"the study needs a larger epsilon, or {budgets.renewal}"
    )
