"""Validates a node's input and loads its task, before anything but embeddings or a key is saved."""

from __future__ import annotations

import json
import logging
import math
import os
import secrets
import sys
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from pydantic import ValidationError

from p2pfl import product_loader
from p2pfl.access.choice import Choice, choose, work_of
from p2pfl.access.codes import read_join
from p2pfl.access.files import node_origin
from p2pfl.build.options import TASK_OPTIONS, state_path
from p2pfl.build.role import MakeLearner, Role, products
from p2pfl.config import DeviceConfig, TableConfig
from p2pfl.core.membership.naming import name_tag
from p2pfl.core.wire import wire
from p2pfl.errors import ConfigError, NetworkError, StateError
from p2pfl.lan.addresses import StaticPeers
from p2pfl.lan.credentials import revocations
from p2pfl.lan.credentials.invitation import Access, Invitation
from p2pfl.lan.discovery import advertising
from p2pfl.lan.interfaces import survey
from p2pfl.learning.task import Task, build_learner, find_task, with_hyperparameters
from p2pfl.learning.task.task_loader import task_file, task_in_memory
from p2pfl.learning.user_code import unreceived
from p2pfl.machine import device
from p2pfl.node import check_config
from p2pfl.node.config_checks import overruled, unused_by
from p2pfl.node.peers.peer_settings import unlisted_classes
from p2pfl.node.training.kept_models import KeptModels
from p2pfl.ports import Checkpoint, Discovery, Learner, PeerAnnouncement
from p2pfl.storage import state_files
from p2pfl.storage.checkpoint_file import NEWEST, newest
from p2pfl.storage.identity import STUDY_FOLDER, device_path
from p2pfl.support.presence import exists, is_dir
from p2pfl.support.text import VALID_NAME, is_valid_name

if TYPE_CHECKING:
    from p2pfl.access.redeemed import Redeemed
    from p2pfl.lan.discovery.announcement import Announcement
    from p2pfl.learning.partition import Shard
    from p2pfl.storage.budget_file import BudgetFile

log = logging.getLogger(__name__)

_PLACEHOLDER_ID = "0" * 32
"""Stands in for the node id until the state directory is opened."""
_STORED = ("swarm", "privacy", *TASK_OPTIONS)
"""The options of a task that its state directory remembers."""


@dataclass(frozen=True, slots=True)
class Prepared:
    """The validated configuration and loaded task of a node; nothing is written or opened yet.

    Attributes:
        seed: for the node's random generator.
        access: the key or certificate of the swarm.
        denied: node ids given with `--deny`.
        role: what the device brings to the swarm.
        choice: the swarm's keys and members, if it is keyed.
        redeemed: what a pairing code has brought.
        chosen: explains the choice of state directory to the user; usually empty.
        budget: of a private node; the one thing that is open, until `assemble` ends.
        study: the text that the node's own invitation passes on; empty without a study.
        choose_start: returns what the node starts from in place of its checkpoint.
        discovery: makes what finds the peers in place of mDNS, from the node's own announcement.
        code: the `code_digest` of the task file or script, as it was at the start; else empty.
        replaces_model: another model in the state directory is set aside, and not refused.
    """

    config: DeviceConfig
    learner: Learner
    seed: int
    access: Access
    denied: tuple[str, ...]
    role: Role
    choice: Choice | None = None
    redeemed: Redeemed | None = None
    chosen: str = ""
    budget: BudgetFile | None = None
    study: str = ""
    choose_start: Callable[[Checkpoint | None, KeptModels], Checkpoint | None] | None = None
    code: str = ""
    replaces_model: bool = False
    discovery: Callable[[PeerAnnouncement], Discovery] | None = None

    @property
    def announcement(self) -> Announcement:
        """The node's mDNS record, with a placeholder id."""
        from p2pfl.lan.discovery.announcement import Announcement, keyed_name  # only for mDNS

        tag, layout = self.access.tag, self.learner.layout.digest
        name, swarm = self.config.name, self.config.swarm
        announced, hidden = (swarm, "") if tag is None else (keyed_name(tag), name_tag(swarm))
        return Announcement(_PLACEHOLDER_ID, name, announced, layout, str(wire.VERSION), hidden)

    def with_learner(self, learner: Learner) -> Prepared:
        """The same node with another model."""
        return replace(self, learner=_slowed(learner, self.config))


def prepare(
    config: DeviceConfig,
    key: str | None = None,
    *,
    join: str | None = None,
    allow_code: bool = False,
    make_learner: MakeLearner | None = None,
    make_site: Callable[[DeviceConfig, Access, Path], Role] | None = None,
    in_memory: object = None,
    is_embedded: bool = False,
) -> Prepared:
    """Validate the configuration and load the task and its data; blocks, and Ctrl-C interrupts.

    Args:
        config: the node's configuration.
        key: the swarm key, if it was given as text.
        join: a pairing code; or an invitation, as text or the path of its file.
        allow_code: whether the task may be a Python file, which is then executed.
        make_learner: is used in place of a task.
        make_site: makes the role in a roster, in place of `RosterSite`; a study has its own.
        in_memory: an object with the names of a task file; `config.task` is then only its name.
        is_embedded: see `Task`.

    Raises:
        CodeError: the task is a Python file and `allow_code` is False.
        ConfigError: the task, its data, a key, an invitation or an option cannot be used.
    """
    ours = Access.of(
        key=key, key_file=config.key_file, cert=config.cert, swarm_cert=config.swarm_cert
    )
    invitation = redeemed = paired = None
    if join is not None:
        invitation, redeemed = _invitation(join, config, ours)
        paired = redeemed.ring if redeemed else None
        if not config.no_data:
            invitation.check_approved(config.study)
        config = invitation.apply_to(config)
        ours = invitation.access(ours)
    denied: tuple[str, ...] = ()
    if config.deny:
        from p2pfl.build.deny_option import denied_ids

        denied = denied_ids(config.deny, _likely_state_path(config))
    check_options(config)
    _check_study(config)
    seed = secrets.randbits(63) if config.seed is None else config.seed
    code = _code(config, in_memory, is_loop=make_learner is not None)
    if config.roster is None:
        load = partial(
            _from_task, in_memory=in_memory, allow_code=allow_code, is_embedded=is_embedded
        )
        role = _role(config, seed, invitation, make_learner, load)
    elif make_learner is not None:
        raise ConfigError("a training loop gossips its model; a roster is for `start_node`")
    else:
        path = _likely_state_path(config)
        access = choose(config, ours, path, paired, work_of(config, "")).access
        role = (make_site or products.RosterSite)(config, access, path)
    config = role.config
    check_config(config)  # after the task file, which may register rules and codecs
    for warning in overruled(config):
        log.warning("%s", warning)
    with ExitStack() as on_error:
        budget = mechanism = None
        if config.privacy.is_on:
            from p2pfl.learning.private.private import Mechanism
            from p2pfl.storage.budget_file import BudgetFile

            label = config.privacy.data or role.label or config.task
            budget = BudgetFile(config.privacy, label, config.swarm)
            on_error.callback(budget.close)
            mechanism = Mechanism(budget.budget, recognise=budget.recognise)
        learner = role.make_learner(mechanism)
        # a run that has begun cannot list them, since they are a part of the model's layout
        if budget and budget.budget.share_left == 1 and (why := unlisted_classes(learner)):
            raise ConfigError(why)
        for warning in unused_by(learner, config):
            log.warning("%s", warning)
        if ours.tag is None:  # a swarm with a given key announces its tag instead
            _check_name("swarm", config.swarm)
        _check_name("name", config.name)
        chosen, is_named = "", config.state_dir is not None
        if config.state_dir is None and "name" not in config.model_fields_set:
            path, chosen = device_path(config.swarm, config.name, learner.layout)
            config = config.model_copy(update={"state_dir": str(path)})
        work = work_of(config, learner.layout.digest if role.has_fixed_model else "")
        if work and make_learner is None:
            work = _work_so_far(role, state_path(config), is_named=is_named) or work
        choice = choose(config, ours, state_path(config), paired, work)
        # a member's command still names its first invitation when the swarm changes its model
        if invitation is not None and role.has_fixed_model and not choice.is_known:
            invitation.check_model(learner.layout)
        on_error.pop_all()
    for warning in choice.warnings:
        log.warning("%s", warning)
    if getattr(learner, "awaits_data", False):
        when = "node.reload()" if learner.reload_every_s == math.inf else "a reload"
        log.warning("there are no training samples yet; the node trains once %s finds some", when)
    elif mechanism is not None and role.keeps_models:
        for warning in mechanism.warnings():
            log.warning("privacy: %s", warning)
    return Prepared(
        config,
        _slowed(learner, config),
        seed,
        choice.access,
        denied,
        role,
        choice=choice,
        redeemed=redeemed,
        chosen=chosen,
        budget=budget,
        study=invitation.study if invitation else "",
        code=code,
    )


def _work_so_far(role: Role, path: Path, *, is_named: bool) -> str:
    """Return the work of a state directory if this start goes on with it, wherever its file is now.

    A task with another model than the checkpoint's is refused later. A table's model follows its
    columns, so there the label must be the same, in a directory that the user has named.
    """
    if not exists(path / NEWEST):
        return ""
    if not role.has_fixed_model:
        recipes = json.loads(role.recipe or "{}"), state_files.read_task(path)
        now, before = (one.get("table", {}).get("label") for one in recipes)
        if not is_named or now != before:
            return ""
    return node_origin(path).work


def _code(config: DeviceConfig, in_memory: object, *, is_loop: bool) -> str:
    """Return the digest of the user's program; tables, built-in tasks and notebooks have none."""
    if is_loop or in_memory is not None:
        script = getattr(sys.modules.get("__main__"), "__file__", None)
        file = getattr(in_memory, "__file__", script)
    else:
        file = None if config.no_data else task_file(config.task)
    if not str(file).endswith(".py"):
        return ""
    from p2pfl.learning.task.code_digest import code_digest

    return code_digest(Path(str(file)).absolute())


def _invitation(
    join: str, config: DeviceConfig, given: Access
) -> tuple[Invitation, Redeemed | None]:
    """Read an invitation, or get one and the swarm's ring for a pairing code."""
    invitation = read_join(join)
    if not isinstance(invitation, Invitation):
        from p2pfl.access.pairing import redeem

        if config.open or given.tag is not None:  # checked first, since a code is good only once
            raise ConfigError("a pairing code brings the key; leave out --open, a key and --cert")
        redeemed = redeem(invitation, config)
        return redeemed.invitation, redeemed
    if invitation.key is None and invitation.tag is None and not config.open:
        raise ConfigError(
            f"the invitation is to the open swarm '{invitation.swarm}', whose models anybody on "
            "the network can read; add --open (Python: open=True) to join it all the same"
        )
    return invitation, None


def check_options(config: DeviceConfig) -> None:
    """Raise `ConfigError` for options that `assemble` could not use, or that do nothing."""
    if config.deny_list is not None:
        revocations.read(Path(config.deny_list))
    StaticPeers(config.peers)
    if config.interfaces and not (config.mdns or config.bind):  # or mDNS says so
        try:
            survey(config.interfaces)
        except NetworkError as error:
            log.warning("the node waits for an interface: %s", error)
    if config.advertise is not None:
        advertising.check_advertised(config.advertise)
    if config.tensorboard is not None:
        from p2pfl.storage import tensorboard

        tensorboard.check()
    device.psutil_for(config.throttle)
    if config.shard is None and "partition" in config.model_fields_set:
        from p2pfl.learning.partition import parse_partition

        parse_partition(config.partition)
        raise ConfigError(
            f"partition {config.partition} does nothing without a shard; add --shard I/N, as in 1/3"
        )


def _check_name(key: str, name: str) -> None:
    if not is_valid_name(key, name):
        raise ConfigError(f"{key} is {name!r}, expected {VALID_NAME}")


def _check_study(config: DeviceConfig) -> None:
    """Refuse a site's state directory to a start that would not keep to its study."""
    if (
        not config.study
        and config.state_dir
        and os.path.isdir(Path(config.state_dir, STUDY_FOLDER))
    ):
        raise ConfigError(
            f"state directory {config.state_dir} belongs to a study; start it with `p2pfl join`, "
            "or give another --state-dir"
        )


def _role(
    config: DeviceConfig,
    seed: int,
    invitation: Invitation | None,
    make_learner: MakeLearner | None,
    from_task: Callable[[DeviceConfig, int], Role],
) -> Role:
    """Load what the node trains: nothing, a table, a training loop's model, or a task."""
    if config.no_data:
        if make_learner is not None:
            raise ConfigError("a training loop has data; start a member without data by itself")
        return _without_data(config, invitation)
    if make_learner is None and product_loader.may_be_table(config.task):
        return products.TableRole(config, seed, _likely_state_path(config))
    if given := config.table.model_dump(exclude_defaults=True, exclude={"share_stats"}):
        option = min(given).replace("_", "-")
        raise ConfigError(f"--{option} is for a table (csv, tsv, xlsx, parquet), not {config.task}")
    if make_learner is None:
        return from_task(config, seed)
    if not config.shares_stats:
        raise ConfigError(
            "--no-share-stats is for a table or a task, since a loop publishes its scores; "
            'train.weighting = "equal" withholds its rows and classes'
        )
    return Role(config, make_learner)


def _with_earlier_sharing(config: DeviceConfig, *, must_share: bool) -> DeviceConfig:
    """Keep the `--no-share-stats` of a task's last start, also where it only may have had it.

    Args:
        must_share: the task publishes statistics itself, so none of its starts can have had it.
    """
    if "share_stats" in config.table.model_fields_set:
        return config
    path = _likely_state_path(config)
    try:
        if not _has_withheld(state_files.read_task(path), path / state_files.TASK):
            return config
        log.warning("--no-share-stats holds as at the last start; --share-stats ends that")
    except StateError:
        if must_share or _has_run_by_epochs(config, path):
            return config
        log.warning(
            "%s is damaged or cannot be read, so the last start may have had --no-share-stats; "
            "that holds from now on, and --share-stats ends it",
            path / state_files.TASK,
        )
    return config.model_copy(update={"table": TableConfig(share_stats=False)})


def _has_run_by_epochs(config: DeviceConfig, path: Path) -> bool:
    """Without privacy, `--no-share-stats` rules such a run out, and would take the node from it."""
    found = None if config.privacy.is_on else newest(path, training=False)
    return found is not None and bool(found.saved.provenance.progress)


def _has_withheld(stored: dict[str, Any], file: Path) -> bool:
    """Read that from the options of a task or a table.

    Raises:
        StateError: the key that has said so is garbled, or may be.
    """
    others = (one for key, one in stored.items() if key != "table" and isinstance(one, dict))
    if any("share_stats" in one for one in others):
        raise StateError(f"{file} has a garbled key")
    try:
        return not TableConfig.model_validate(stored.get("table", {})).share_stats
    except ValidationError:
        raise StateError(f"{file} has an invalid table") from None


def _without_data(config: DeviceConfig, invitation: Invitation | None) -> Role:
    from p2pfl.build import without_data

    config = without_data.without_training(config)
    path = _likely_state_path(config)
    found = newest(path, training=False) if is_dir(path) else None
    follower = without_data.ModelFollower(config, found, invitation)
    return Role(config, follower.first_learner, follower=follower)


def _from_task(
    config: DeviceConfig, seed: int, in_memory: object, *, allow_code: bool, is_embedded: bool
) -> Role:
    task, shard = load_task(config, allow_code=allow_code, in_memory=in_memory)
    task = replace(task, is_embedded=is_embedded)
    config = _with_earlier_sharing(config, must_share=bool(task.swarm_scaling))
    # `export` must never run the program that an object came from, as if it were a task file
    source = str(task.path or task.name) if in_memory is None else config.task
    located = config.model_copy(update={"task": source})
    stored: dict[str, Any] = dict.fromkeys(_STORED, True)
    if not config.shares_stats:
        stored["table"] = {"share_stats"}
    recipe = located.model_dump_json(include=stored)
    label = task.name + (f"-{shard.index + 1}-of-{shard.count}" if shard else "")
    if task.swarm_scaling:
        if not config.shares_stats:
            raise ConfigError(
                f"{task.name}: swarm_scaling publishes statistics, which --no-share-stats forbids; "
                "scale by public constants instead, or give --share-stats"
            )
        role = products.ScaledRole(config, task, shard, seed, _likely_state_path(config))
        role.recipe, role.label = recipe, label
        return role
    make_learner = partial(
        build_learner, task, swarm=config.swarm, seed=seed, shard=shard, threads=config.threads
    )
    return Role(config, make_learner, recipe, label)


def _slowed(learner: Learner, config: DeviceConfig) -> Learner:
    if config.step_s is None:
        return learner
    from p2pfl.learning.slow_device import SlowDevice

    return cast(Learner, SlowDevice(learner, config.step_s))


def _likely_state_path(config: DeviceConfig) -> Path:
    """The state directory, as far as it is known before the model is."""
    if config.state_dir is None and "name" not in config.model_fields_set:
        return device_path(config.swarm, config.name)[0]
    return state_path(config)


def load_task(
    config: DeviceConfig, *, allow_code: bool, in_memory: object = None
) -> tuple[Task, Shard | None]:
    """Load the task of a configuration, and say which part of its data is this node's.

    Raises:
        as `prepare`.
    """
    shard = None
    if config.shard is not None:
        from p2pfl.learning.partition import parse_shard

        shard = parse_shard(config.shard, config.partition, config.data_seed)
    settings = config.model_dump(include={"learning_rate", "batch_size", "device", "precision"})
    settings["is_private"] = config.privacy.is_on
    settings["is_precision_given"] = "precision" in config.model_fields_set
    if in_memory is None:
        task = find_task(config.task, allow_code=allow_code, seed=config.data_seed)
    else:
        task = task_in_memory(in_memory, seed=config.data_seed)
    for warning in unreceived(task, config.model_dump(exclude_defaults=True)):
        log.warning("%s", warning)
    return with_hyperparameters(task, **settings), shard
