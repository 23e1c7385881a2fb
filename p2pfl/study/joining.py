"""The steps by which a site joins a study: check, approve, and prepare its node.

`p2pfl join` and the page both take them. `check` opens no socket, writes nothing and runs no code
of the study, and `Checked.prepare` refuses until the approval is stored.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from p2pfl.build import Prepared, prepare, state_path
from p2pfl.build.preparation import check_options
from p2pfl.build.roster_study import StudyTerms
from p2pfl.config import DeviceConfig, TableConfig
from p2pfl.errors import ConfigError
from p2pfl.lan.credentials.invitation import Invitation
from p2pfl.lan.storage.budget_file import BudgetFile
from p2pfl.lan.storage.identity import check_usable
from p2pfl.lan.storage.roster_file import read_roster
from p2pfl.study import approval
from p2pfl.study.dry_check import check_data
from p2pfl.study.own_choices import OwnChoices
from p2pfl.study.screen import Screen, make_screen
from p2pfl.study.settings import configure, has_roster_file, with_reading_options
from p2pfl.study.study import Study, parse_study
from p2pfl.tables.sums.listed import is_affordable

_SPENT_SHARE = 0.99
"""The last step leaves a little of a budget, which pays for no further one."""


@dataclass(frozen=True)
class Checked:
    """A site whose data and settings fit a study.

    Attributes:
        data: the absolute path of its data; None for a task that needs none.
        config: of its node.
        screen: what a person must see before approving.
    """

    study: Study
    invitation: Invitation
    data: Path | None
    config: DeviceConfig
    screen: Screen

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
        return not any(stored.choices.exceeded_by(self.config))

    def approve(self) -> None:
        """Store the approval; the caller has shown the screen, or was given the digest.

        Raises:
            StateError: the state directory is in use, or cannot be written.
        """
        approval.store_approval(self.state_dir, self.study, self.config, self.data)

    def prepare(self) -> Prepared:
        """Load the site's node, which embeds its images or runs the study's task file.

        Raises:
            ConfigError: the study is not approved, or see `build.prepare`.
        """
        if not self.is_approved:
            raise ConfigError(f"study {self.study.digest} is not approved at this site")
        approval.write_node_files(self.state_dir, self.study, self.data)
        invitation, has_code = self.invitation.text, bool(self.study.code)
        return prepare(self.config, join=invitation, allow_code=has_code, terms=self._terms())

    def _terms(self) -> StudyTerms | None:
        study = self.study
        if study.method != "sums":
            return None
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
    if "roster" in own:
        _check_roster(study, Path(own["roster"]))
    _check_budget(study, config)
    state_dir = state_path(config)
    before = approval.read_approval(state_dir)
    approval.check_owner(state_dir, study, config.name, before)
    is_new = before is None or before.digest != study.digest
    earlier = approval.approved_study(state_dir) if is_new and before else None
    approved = before.choices if before else OwnChoices()
    fit = None
    if study.spec is not None:
        config = with_reading_options(study, config, earlier, approved)
        fit = check_data(study.spec, config, is_resumed=not is_new)
    spent = _spent_before(study, config) if is_new else 0.0
    excess = list(approved.exceeded_by(config)) if not is_new else []
    screen = make_screen(study, invitation.apply_to(config), data, fit, earlier, spent, excess)
    return Checked(study, invitation, data, config, screen)


def _check_given(study: Study, data: Path | None) -> None:
    if data is None and (study.task is None or study.data is not None):
        what = "table or folder" if study.task is None else f"file for {study.data}"
        raise ConfigError(f"give this site's {what} after the invitation")
    if data is None:
        return
    if not os.access(data, os.F_OK):
        raise ConfigError(f"there is no {data}; give the path of this site's data")
    if study.task is not None and study.data is None and data.suffix == ".py":
        raise ConfigError(f"the study brings its own task file; give data in place of {data.name}")


def _check_own(study: Study, config: DeviceConfig) -> None:
    """Refuse before the approval what the node would refuse after it."""
    check_options(config)
    check_usable(state_path(config))
    if study.spec is None and config.table != TableConfig():
        option = min(config.table.model_fields_set).replace("_", "-")
        raise ConfigError(f"--{option} is for a table, but the study has a task file; leave it out")


def _check_budget(study: Study, config: DeviceConfig) -> None:
    """A site that is stricter than its study would end the listed questions for all."""
    epsilon = config.privacy.epsilon
    if epsilon is not None and not is_affordable(study.listed(), epsilon):
        raise ConfigError(
            f"with --epsilon {epsilon:g} this site could not answer the study's questions; leave "
            "it out, or have the study amended"
        )


def _spent_before(study: Study, config: DeviceConfig) -> float:
    """Return the epsilon that a private site's data have spent in earlier runs.

    Raises:
        ConfigError: nothing is left, so the site would sign a model that it has never trained.
    """
    privacy = config.privacy
    if privacy.epsilon is None:
        return 0.0
    label = privacy.data or Path(config.task).name
    spent = BudgetFile.spent(privacy, label)
    if spent >= _SPENT_SHARE * privacy.epsilon and study.method == "model":
        raise ConfigError(
            f"'{label}' has spent epsilon {spent:.3g} already, so nothing of {privacy.epsilon:g} "
            "is left to train with; the study needs a larger epsilon, or other rows"
        )
    return spent


def _check_roster(study: Study, path: Path) -> None:
    roster = read_roster(path.expanduser())
    if set(roster.names.values()) != set(study.sites) or roster.colluding < study.colluding:
        raise ConfigError(
            f"--roster {path} must list the study's sites, {', '.join(study.sites)}, with "
            f"colluding = {study.colluding}; correct it, or leave it out"
        )
