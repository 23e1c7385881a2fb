"""The rosters that have summed a site's rows before, as far as that shows before a roll call."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from p2pfl.build import state_path
from p2pfl.config import DeviceConfig
from p2pfl.errors import ConfigError, StateError
from p2pfl.products.roster.file import read_roster
from p2pfl.products.roster.ledger import own_ledger, user_ledgers
from p2pfl.products.roster.questions_folder import QuestionsFolder
from p2pfl.products.roster.study_site import saved_roll
from p2pfl.products.study.dry_check import Fit
from p2pfl.products.study.settings import has_roster_file
from p2pfl.products.study.study import Study
from p2pfl.products.sums.rules.accounts import Accounts
from p2pfl.products.sums.rules.question import Roster
from p2pfl.products.tables.model.holdout import row_hashes
from p2pfl.storage.identity import node_of
from p2pfl.storage.protection import RosterStart
from p2pfl.support.units import and_list


def foresee_roster(study: Study, config: DeviceConfig, fit: Fit) -> RosterStart:
    """Return what the site's node will find when it takes its seat; nothing is written.

    Raises:
        ConfigError: the site's own --roster is not the study's.
        StateError: a ledger is damaged.
    """
    folder, me = QuestionsFolder(state_path(config)), node_of(state_path(config))
    known = _known_roster(study, config, folder)
    roster = known or Roster({site: site for site in study.sites}, study.colluding)
    others = [ledger for node, ledger in user_ledgers().items() if node != me]
    rows = row_hashes(fit.table, with_label=True)
    ledger = own_ledger(folder, me)
    accounts = Accounts(roster, ledger, lambda _: None, others=lambda: others, rows=lambda: rows)
    return RosterStart(
        roster,
        None,
        others=accounts.other_rosters(),
        lacks_ledger=ledger is None and _has_answered(folder),
        has_ids=known is not None,
    )


def earlier_sums(config: DeviceConfig) -> Iterator[str]:
    """Say with whom this site has summed in other studies, and what is guarded of that."""
    me = node_of(state_path(config))
    rosters = {
        and_list(sorted(one.sites.values()))
        for node, one in user_ledgers().items()
        if one.rows and me not in one.sites and one.sites.get(node) == config.name
    }
    yield from (f"This site has answered other secure sums, of {one}." for one in sorted(rosters))
    if rosters:
        yield (
            "The difference of two totals shows the sites and rows that are in only one. If both "
            "studies have the same columns, you are asked if your rows differ by a few, or if the "
            "roll call finds other sites, even under the same names. With other columns, the rows "
            "are not recognised."
        )


def _known_roster(study: Study, config: DeviceConfig, folder: QuestionsFolder) -> Roster | None:
    if has_roster_file(config):
        roster = read_roster(Path(str(config.roster)).expanduser())
        if set(roster.names.values()) != set(study.sites) or roster.colluding < study.colluding:
            raise ConfigError(
                f"--roster {config.roster} must list the study's sites, {', '.join(study.sites)}, "
                f"with colluding = {study.colluding}; correct it, or leave it out"
            )
        return roster
    roll = saved_roll(folder)
    if roll is None or roll.swarm != study.swarm or not roll.ids or roll.unconfirmed(config.name):
        return None
    return Roster({node: site for site, node in roll.ids.items()}, study.colluding)


def _has_answered(folder: QuestionsFolder) -> bool:
    for number in folder.archive.numbers():
        with suppress(StateError):  # the node leaves a damaged record out too
            if folder.archive.record(number).keys:
                return True
    return False
