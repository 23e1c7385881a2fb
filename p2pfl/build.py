"""Builds and runs a real node: the composition root for the LAN.

`start_node` is the entry point for scripts, and `p2pfl node` uses the same steps: `prepare`
validates the input before anything is written, `assemble` opens sockets and files, and `run_node`
runs the node.

The simulator's counterpart is `sim/world.py`.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
import socket
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, suppress
from copy import deepcopy
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeAlias, cast

import numpy as np
from numpy.typing import NDArray

from p2pfl import system
from p2pfl.compat.checkpoints import upgrade_checkpoint
from p2pfl.config import OPTION_ALIASES, OPTIONS_IN_TABLES, DeviceConfig, TableConfig
from p2pfl.configuring import from_mapping, put
from p2pfl.core import wire
from p2pfl.core.introduction import NO_MODEL
from p2pfl.core.reply_cache import SEQS_PER_INCARNATION
from p2pfl.core.topology_files import is_topology_file, load_rule
from p2pfl.dashboard.server import DashboardServer
from p2pfl.dashboard.state import DashboardState
from p2pfl.errors import ConfigError, NetworkError
from p2pfl.lan import device
from p2pfl.lan.addresses import StaticPeers
from p2pfl.lan.credentials import revocations
from p2pfl.lan.credentials.certificates import Credentials
from p2pfl.lan.credentials.invitation import Access, Invitation
from p2pfl.lan.credentials.keys import group_digits, parse_node
from p2pfl.lan.credentials.revocations import EVIDENCE, EvidenceFiles
from p2pfl.lan.discovery import advertising
from p2pfl.lan.discovery.mdns import Announcement, Mdns, keyed_name
from p2pfl.lan.model_change import Follower, convert_checkpoint, run_until_change
from p2pfl.lan.storage import state_files, tensorboard
from p2pfl.lan.storage.atomic_write import atomic_write
from p2pfl.lan.storage.budget_file import BudgetFile
from p2pfl.lan.storage.checkpoint_file import Checkpoints
from p2pfl.lan.storage.documents_file import keep_documents, load_documents
from p2pfl.lan.storage.identity import (
    IDENTITY,
    JOURNAL,
    StateDir,
    default_path,
    device_path,
    node_key,
)
from p2pfl.lan.storage.journal import SqliteJournal
from p2pfl.lan.storage.kept_models import KeptModels
from p2pfl.lan.storage.protection import protect
from p2pfl.lan.transport.forward_proxy import configured_proxy
from p2pfl.lan.transport.http import HttpTransport
from p2pfl.lan.worker import Worker, background
from p2pfl.learning.partition import Shard, parse_partition, parse_shard
from p2pfl.learning.private import Mechanism
from p2pfl.learning.slow_device import SlowDevice
from p2pfl.learning.task import Task, build_learner, find_task, with_hyperparameters
from p2pfl.node import Node, check_config
from p2pfl.node.status import describe
from p2pfl.ports import Checkpoint, Discovery, Journal, Learner, Transport
from p2pfl.redaction import misplaced_secret
from p2pfl.tables.reading import is_table

if TYPE_CHECKING:
    from p2pfl.tables.scaled_task import ScaledTask
    from p2pfl.tables.task import TableTask

log = logging.getLogger(__name__)

_PLACEHOLDER_ID = "0" * 32
"""Stands in for the node id until the state directory is opened."""

_PORT_FILE = "port"
"""File in the state directory that holds the most recently used port."""

TASK_OPTIONS = (
    *("task", "shard", "partition", "data_seed", "learning_rate", "batch_size"),
    *("threads", "device", "precision"),
)

_RENEWAL_S = 60.0
"""Interval between checks for a renewed certificate."""


TransportWrapper: TypeAlias = Callable[[HttpTransport], Transport]
Job: TypeAlias = Callable[[], Coroutine[Any, Any, None]]


@dataclass(frozen=True, slots=True)
class Prepared:
    """The validated configuration and loaded task of a node; nothing is written or opened yet.

    Attributes:
        seed: for the node's random generator.
        announcement: its mDNS record, with a placeholder id.
        access: the key or certificate of the swarm.
        denied: node ids given with `--deny`.
        chosen: explains the choice of state directory to the user; usually empty.
        recipe: the `TASK_OPTIONS` as JSON; empty without a task.
        budget: of a private node; the one thing that is open, until `assemble` ends.
        follower: replaces the node when the swarm agrees on another model.
        table: the task, if that is a table or is scaled like one.
        choose_start: returns what the node starts from in place of its checkpoint.
    """

    config: DeviceConfig
    learner: Learner
    seed: int
    announcement: Announcement
    access: Access
    denied: tuple[str, ...]
    chosen: str = ""
    recipe: str = ""
    budget: BudgetFile | None = None
    follower: Follower | None = None
    table: TableTask | ScaledTask | None = None
    choose_start: Callable[[Checkpoint | None, KeptModels], Checkpoint | None] | None = None

    def with_learner(self, learner: Learner) -> Prepared:
        """The same node with another model."""
        announcement = replace(self.announcement, layout=learner.layout.digest)
        return replace(self, learner=_slowed(learner, self.config), announcement=announcement)


@dataclass(frozen=True, slots=True)
class Assembled:
    """A node that is ready to run.

    Attributes:
        services: its background tasks by name, such as the journal and the certificate renewal.
    """

    node: Node
    services: Mapping[str, Job]

    async def run(self) -> str:
        """Run the node with its services; return the reason why it stopped."""
        async with background(**{name: start() for name, start in self.services.items()}):
            return await self.node.run()


def prepare(
    config: DeviceConfig,
    key: str | None = None,
    *,
    join: str | None = None,
    allow_code: bool = False,
    make_learner: Callable[[Mechanism | None], Learner] | None = None,
) -> Prepared:
    """Validate the configuration and load the task and its data; blocks, and Ctrl-C interrupts.

    Args:
        config: the node's configuration.
        key: the swarm key, if it was given as text.
        join: an invitation, as text or the path of its file.
        allow_code: whether the task may be a Python file, which is then executed.
        make_learner: is used in place of a task.

    Raises:
        CodeError: the task is a Python file and `allow_code` is False.
        ConfigError: the task, its data, a key, an invitation or an option cannot be used.
    """
    ours = Access.of(
        key=key, key_file=config.key_file, cert=config.cert, swarm_cert=config.swarm_cert
    )
    invitation = None if join is None else Invitation.parse(join)
    if invitation is not None:
        config, ours = invitation.apply_to(config), invitation.access(ours)
    denied = tuple(parse_node(text) for text in config.deny)
    if config.deny_list is not None:
        revocations.read(Path(config.deny_list))
    StaticPeers(config.peers)
    if config.advertise is not None:
        advertising.check_advertised(config.advertise)
    if config.tensorboard is not None:
        tensorboard.check()
    device.psutil_for(config.throttle)
    if config.shard is None and "partition" in config.model_fields_set:
        parse_partition(config.partition)
        raise ConfigError(
            f"partition {config.partition} does nothing without a shard; add --shard I/N, as in 1/3"
        )
    seed = secrets.randbits(63) if config.seed is None else config.seed
    recipe, label = "", config.privacy.data
    table: TableTask | ScaledTask | None = None
    follower: Follower | None = None
    if config.no_data:
        from p2pfl import without_data

        if make_learner is not None:
            raise ConfigError("a training loop has data; start a member without data by itself")
        config = without_data.without_training(config)
        follower = without_data.ModelFollower(config, _likely_state_path(config), invitation)
        make_learner = follower.first_learner
    elif make_learner is None and is_table(config.task):
        from p2pfl.tables.task import TableTask

        table = TableTask(config, seed, _likely_state_path(config))
        label = label or Path(config.task).name
    elif config.table != TableConfig():
        option = min(config.table.model_fields_set).replace("_", "-")
        raise ConfigError(f"--{option} is for a table (csv, tsv, xlsx, parquet), not {config.task}")
    elif make_learner is None:
        task, shard = load_task(config, allow_code=allow_code)
        make_learner = partial(
            build_learner, task, swarm=config.swarm, seed=seed, shard=shard, threads=config.threads
        )
        if task.swarm_scaling:
            from p2pfl.tables.scaled_task import ScaledTask

            table = ScaledTask(task, shard, config, seed, _likely_state_path(config))
        located = config.model_copy(update={"task": str(task.path or task.name)})
        recipe = located.model_dump_json(include={"swarm", "privacy", *TASK_OPTIONS})
        label = label or task.name + (f"-{shard.index + 1}-of-{shard.count}" if shard else "")
    if table is not None:
        make_learner = table.first_learner
        follower = table.follower
    assert make_learner is not None
    check_config(config)  # after the task file, which may register rules and codecs
    with ExitStack() as on_error:
        budget = mechanism = None
        if config.privacy.is_on:
            budget = BudgetFile(config.privacy, label or config.task, config.swarm)
            on_error.callback(budget.close)
            mechanism = Mechanism(budget.budget, recognise=budget.recognise)
        learner = make_learner(mechanism)
        if invitation is not None and follower is None:
            invitation.check_model(learner.layout)
        swarm = config.swarm if ours.tag is None else keyed_name(ours.tag)
        announcement = Announcement(
            _PLACEHOLDER_ID, config.name, swarm, learner.layout.digest, str(wire.VERSION)
        )
        chosen = ""
        if config.state_dir is None and "name" not in config.model_fields_set:
            path, chosen = device_path(config.swarm, config.name, learner.layout)
            config = config.model_copy(update={"state_dir": str(path)})
        on_error.pop_all()
    for warning in mechanism.warnings() if mechanism else ():
        log.warning("privacy: %s", warning)
    learner = _slowed(learner, config)
    return Prepared(
        config, learner, seed, announcement, ours, denied, chosen, recipe, budget, follower, table
    )


def _slowed(learner: Learner, config: DeviceConfig) -> Learner:
    return learner if config.step_s is None else cast(Learner, SlowDevice(learner, config.step_s))


def _likely_state_path(config: DeviceConfig) -> Path:
    """The state directory, as far as it is known before the model is."""
    if config.state_dir is None and "name" not in config.model_fields_set:
        return device_path(config.swarm, config.name)[0]
    return state_path(config)


def load_task(config: DeviceConfig, *, allow_code: bool) -> tuple[Task, Shard | None]:
    """Load the task of a configuration, and say which part of its data is this node's.

    Raises:
        as `prepare`.
    """
    shard = None
    if config.shard is not None:
        shard = parse_shard(config.shard, config.partition, config.data_seed)
    settings = config.model_dump(include={"learning_rate", "batch_size", "device", "precision"})
    settings["is_private"] = config.privacy.is_on
    settings["is_precision_given"] = "precision" in config.model_fields_set
    return with_hyperparameters(find_task(config.task, allow_code=allow_code), **settings), shard


def task_config(state_dir: Path, task: str | None = None) -> DeviceConfig:
    """The `TASK_OPTIONS` with which a node last ran; `task` replaces the path among them.

    Raises:
        ConfigError: they are not known.
    """
    values = state_files.load_task(state_dir)
    if values.get("precision") == "float32":  # the default: a frozen base keeps its own type
        del values["precision"]
    return config_from_options({"task": task}, values, where=str(state_dir / state_files.TASK))


def state_path(config: DeviceConfig) -> Path:
    """The state directory of a node."""
    if config.state_dir:
        return Path(config.state_dir)
    return default_path(config.swarm, config.name)


@asynccontextmanager
async def assemble(
    ready: Prepared, wrap_transport: TransportWrapper | None = None
) -> AsyncIterator[Assembled]:
    """Open a node's socket and files and connect its parts; close them on exit.

    Args:
        ready: the result of `prepare`.
        wrap_transport: wraps the transport, for example to inject faults.

    Raises:
        ConfigError: the certificate, the deny list or TensorBoard's directory cannot be used.
        StateError: the state directory cannot be used.
        NetworkError: a port is taken.
    """
    config, learner, seed = ready.config, ready.learner, ready.seed
    path = state_path(config)
    services: dict[str, Job] = {}
    system.allow_open_files(config.limits.connections)
    async with AsyncExitStack() as stack:
        if ready.budget is not None:
            stack.callback(ready.budget.close)
        credentials: Credentials | None = None
        if ready.access.tag is not None:
            credentials = ready.access.credentials(node_key(path, swarm=config.swarm))
            services["certificate"] = partial(_renew_certificate, credentials)
        deny_list = revocations.RevocationFiles(
            path / revocations.DENIALS,
            _no_admission_key if credentials is None else credentials.is_signed_by_admission_key,
            own=ready.denied,
            shared=None if config.deny_list is None else Path(config.deny_list),
        )
        journal = SqliteJournal(path / JOURNAL)
        dashboard = DashboardState(journal)
        page = DashboardServer(dashboard, is_shown=config.page, bind=config.bind)
        transport = _open_transport(config, path / _PORT_FILE, credentials, page)
        stack.callback(transport.close)
        if credentials is not None:
            transport.proxy = configured_proxy()
        if config.advertise is not None:
            services["advertised"] = partial(advertising.follow_name, config.advertise, transport)
        fixed = learner.layout if ready.follower is None else None
        state = stack.enter_context(StateDir.open(path, swarm=config.swarm, layout=fixed))
        protected = protect(path, config, ready.access, ready.budget)
        if ready.budget is not None:
            ready.budget.record_start(learner.layout.facts, protected.history)
        with suppress(OSError), atomic_write(path / _PORT_FILE, private=True) as file:
            file.write(f"{transport.port}\n".encode())
        seeds = partial(advertising.seed_addresses, transport.listening, config)
        invitation = Invitation.to(config.swarm, learner.layout, ready.access, seeds(config.peers))
        invitation.keep(path)
        services["invitation"] = partial(
            invitation.keep_current, path, lambda: seeds(node.peering.seeds())
        )
        checkpoints = Checkpoints(
            path,
            learner.layout,
            swarm=config.swarm,
            node=state.node,
            incarnation=state.incarnation,
            privacy=protected.mark,
        )
        upgrade_checkpoint(path, learner, checkpoints)
        if ready.follower is not None:
            convert_checkpoint(path, checkpoints, learner, ready.follower)
        saved = checkpoints.load()
        models = KeptModels(path, checkpoints, config.kept_models_bytes)
        if ready.choose_start is not None:
            saved = ready.choose_start(saved, models)
        checkpoints.save_frozen(learner.frozen)
        state_files.save_task(path, ready.recipe)
        stack.callback(journal.close)
        services["journal"] = journal.run
        event_sink: Journal = dashboard
        if config.tensorboard is not None:
            folder = tensorboard.folder_of(Path(config.tensorboard), config.name, state.node)
            event_sink = scalars = tensorboard.Scalars(dashboard, folder)
            stack.callback(scalars.close)
            services["scalars"] = partial(scalars.run, lambda: describe(node))
        mdns: Discovery | None = None
        if config.mdns:
            ours = replace(ready.announcement, node=state.node)
            mdns = Mdns(ours, lambda: transport.listening, interfaces=config.interfaces)
        evidence = EvidenceFiles(path / EVIDENCE, config.swarm)
        worker = Worker()
        stack.callback(worker.close)
        node: Node = Node(
            node_id=state.node,
            incarnation=state.incarnation,
            config=config,
            learner=learner,
            transport=transport if wrap_transport is None else wrap_transport(transport),
            discovery=StaticPeers(config.peers, mdns),
            journal=event_sink,
            store=checkpoints,
            clock=time.monotonic,
            executor=worker,
            rng=np.random.default_rng([seed, state.incarnation]),
            saved=saved,
            models=models,
            signer=credentials,
            revocations=deny_list,
            evidence=evidence,
            monitor=device.Device(config.throttle),
            plan=state_files.load_plan(path, text) if (text := config.throttle.data_plan) else None,
            first_seq=secrets.randbits(31) * SEQS_PER_INCARNATION,
            home=str(path / IDENTITY),
        )
        del saved  # or its arrays would live as long as the node
        transport.is_banned = node.trust.is_banned
        for offender in await asyncio.to_thread(lambda: list(evidence.offenders())):
            node.trust.ban(offender)
        node.documents.store.restore(load_documents(path))
        node.documents.is_active = True
        services["documents"] = partial(keep_documents, path, node.documents.store)
        services["exports"] = partial(state_files.serve_exports, path, node.prepare_export)
        if node.throttle.plan is not None:
            services["plan"] = partial(state_files.keep_plan, path, node.throttle.plan)
        yield Assembled(node, services)


def _open_transport(
    config: DeviceConfig, port_file: Path, credentials: Credentials | None, page: DashboardServer
) -> HttpTransport:
    """Open the transport, on the node's previous port if none is configured and that is free.

    Open dashboards and peers then find the node again after a restart.
    """
    arguments = config.limits, config.advertise, credentials, [page.mount]
    if config.port == 0:
        with suppress(OSError, ValueError, NetworkError):
            port = int(port_file.read_text(encoding="ascii"))
            if 1024 <= port < 65536:
                return HttpTransport(config.bind, port, *arguments)
    return HttpTransport(config.bind, config.port, *arguments)


class RunningNode:
    """Handle to a node that runs in a background task.

    Attributes:
        node: the underlying `Node`; a new one after the swarm has agreed on another model.
    """

    def __init__(self, node: Node, task: asyncio.Task[str]) -> None:
        self.node = node
        self._task = task

    @property
    def id(self) -> str:
        """The node id, 32 hex digits; stable across restarts."""
        return self.node.id

    @property
    def address(self) -> str:
        """The listening address, as `host:port`."""
        return self.node.transport.address

    def status(self) -> dict[str, Any]:
        """The content of `/v1/status`: plain values, each with its unit in its name."""
        return describe(self.node)

    def weights(self) -> dict[str, NDArray[np.float32]]:
        """A copy of the model's shared values: float32 arrays by their names.

        Once the node has stopped, they are the swarm's result, as `p2pfl export` would give it.
        """
        node = self.node
        x = node.keeper.final_weights() if node.keeper and self._task.done() else node.state.x
        return node.layout.arrays(x.copy())

    async def stopped(self) -> str:
        """Wait for a stop condition (`cycles`, `minutes`, `target_accuracy`); return the reason."""
        return await self._task


@asynccontextmanager
async def start_node(
    swarm: str | None = None,
    *,
    task: str | None = None,
    key: str | None = None,
    join: str | None = None,
    **options: Any,
) -> AsyncIterator[RunningNode]:
    """Run a node for the duration of the block; on exit it saves its state and leaves the swarm.

        async with p2pfl.start_node("kitchen", task="my_task.py", cycles=100) as node:
            print(await node.stopped(), node.status()["accuracy"])

    Args:
        swarm: nodes of one swarm find each other and mix; "default" if None.
        task: a built-in name, the path of a table (with `label=`), or that of a Python task
            file, which is executed; not needed with `no_data=True`.
        key: the swarm key as text; use `key_file` for a file.
        join: the output of `p2pfl invite` on another device; supplies swarm, key and peers.
        options: those of `p2pfl node`, with `_` for `-` (`shard="1/3"`, `codec="int8"`), and all
            keys of its configuration file. Tables (`gossip={...}`) replace `--config` and `--set`.
            `nice` is refused, because it would affect the whole program.

    Raises:
        ConfigError: an option, the task or its data cannot be used.
        StateError: the state directory cannot be used, or another node runs in it.
        NetworkError: the port is taken.
    """
    given = {"swarm": swarm, "task": task, **options}
    config = config_from_options(given, where="start_node")
    if config.nice:
        raise ConfigError(f"start_node: nice affects a whole program; call os.nice({config.nice})")
    ready = await asyncio.to_thread(prepare, config, key, join=join, allow_code=True)
    async with run_node(ready) as node:
        yield node


def config_from_options(
    options: Mapping[str, Any], values: Mapping[str, Any] | None = None, *, where: str
) -> DeviceConfig:
    """Build a node's configuration; options override the values of a file.

    Args:
        options: keyed like the options of `p2pfl node`; None and () count as not given.
        values: nested, as in TOML.
        where: names their source in error messages.

    Raises:
        ConfigError: a key or value is wrong.
    """
    found: dict[str, Any] = deepcopy(dict(values or {}))
    options = {OPTION_ALIASES.get(name, name): value for name, value in options.items()}
    for name in ("peers", "interfaces", "deny"):  # repeatable options
        if isinstance(options.get(name), str):
            options[name] = [options[name]]
    # whole tables first, or privacy={...} would replace the epsilon that was given beside it
    for name, value in sorted(options.items(), key=lambda option: option[0] in OPTIONS_IN_TABLES):
        if value is not None and value != ():
            plain = str(value) if isinstance(value, Path) else deepcopy(value)
            if isinstance(plain, Mapping) and isinstance(found.get(name), Mapping):
                plain = {**found[name], **plain}  # the table's other keys keep their values
            put(found, OPTIONS_IN_TABLES.get(name, name), plain)
    _refuse_secrets(found, where)
    if is_topology_file(str(found.get("topology", ""))):
        found["topology"] = load_rule(found["topology"]).text
    config = from_mapping({"name": host_name()} | found, DeviceConfig, where=where)
    if "name" not in found:
        config.model_fields_set.discard("name")  # a default, which may change between starts
    return config


def _refuse_secrets(values: Mapping[str, Any], where: str) -> None:
    """A key in the wrong option would end up in names, paths and announcements.

    Raises:
        ConfigError: a value holds a key or an invitation.
    """
    for name, value in values.items():
        if name not in ("key", "join", "key_file", "deny") and (
            advice := misplaced_secret(repr(value))
        ):
            raise ConfigError(f"{where}: {name} holds {advice}")


def host_name() -> str:
    """The default name of a node."""
    return socket.gethostname()[:64] or "node"


@asynccontextmanager
async def run_node(
    ready: Prepared, wrap_transport: TransportWrapper | None = None
) -> AsyncIterator[RunningNode]:
    """Run a node in the background; if it fails, cancel the block and raise its exception.

    Args:
        ready: the result of `prepare`.
        wrap_transport: see `assemble`.

    Raises:
        as `assemble`.
    """

    async def run(parts: Assembled, ready: Prepared) -> str:
        if (follower := ready.follower) is None:
            return await parts.run()
        began = time.monotonic()
        while True:
            outcome = await run_until_change(parts.run(), parts.node, follower)
            if isinstance(outcome, str):
                return outcome
            await stack.aclose()
            ready = ready.with_learner(outcome)
            parts = await stack.enter_async_context(assemble(ready, wrap_transport))
            parts.node.started_at = began
            handle.node = parts.node

    async with AsyncExitStack() as stack:
        first = await stack.enter_async_context(assemble(ready, wrap_transport))
        try:
            async with background(node=run(first, ready)) as (task,):
                handle = RunningNode(first.node, task)
                del first  # or it would outlive its replacement
                yield handle
        except BaseExceptionGroup as group:
            if len(group.exceptions) > 1:
                raise
            raise group.exceptions[0] from None


def banner(started: RunningNode, ready: Prepared) -> str:
    """Format the node's identity, who can join and read its data, and its URLs."""
    config, access, status = ready.config, ready.access, started.status()
    host, _, port = started.address.rpartition(":")
    here = f"localhost:{port}" if host in ("[::]", "0.0.0.0") else started.address  # noqa: S104
    if access.tag is None:
        trust = (
            "OPEN: anybody on this network can read this swarm's models and join it, under any id; "
            "`p2pfl key new` makes a key"
        )
        readers = "anybody on this network"
        addresses = advertising.own_addresses(started.address, config)
        page = "  ".join(f"http://{at}/" for at in addresses)
        status_hint = f"http://{here}/v1/status"
    else:
        is_strict = access.swarm_key is None
        who = "nodes that were admitted by the key of" if is_strict else "holders of the key"
        trust, readers = f"only {who} {access.tag}, over TLS", "every member of this swarm"
        key = "--cert ... --state-dir ..." if is_strict else "--key-file ..."
        page, status_hint = (
            f"p2pfl {command} https://{here} {key}" for command in ("page", "status")
        )
    exposed = (
        "neighbours can read training data out of the models that they receive; "
        f"{readers} can become a neighbour; `p2pfl peek` shows it, --epsilon 3 protects"
    )
    if config.no_data:
        exposed = (
            "none here; this member receives the models of all others, and could read training "
            "data out of those that are trained without --epsilon"
        )
    size = "no model yet" if status["layout"] == NO_MODEL else f"{status['parameters']:,} weights"
    resumed = f", continuing at age {status['age']}" if status["age"] else ""
    lines = {
        f"node {started.id[:8]}": f"'{config.name}' of swarm '{config.swarm}': {size}{resumed}",
        "id:    ": group_digits(started.id),
        **(ready.table.banner_lines(readers) if ready.table else {}),
        "model: ": ready.learner.summary,
        "trust: ": trust,
        "data:  ": "\n        ".join(ready.budget.describe()) if ready.budget else exposed,
        "state: ": f"{state_path(config)}{f'   ({ready.chosen})' * bool(ready.chosen)}",
        "page:  ": page if config.page else "",
        "status:": f"{status_hint}   (Ctrl-C stops)",
    }
    return "\n".join(f"{name} {text}" for name, text in lines.items() if text)


async def _renew_certificate(credentials: Credentials) -> None:
    while True:
        credentials.renew(time.time())
        await asyncio.sleep(_RENEWAL_S)


def _no_admission_key(message: bytes, proof: bytes) -> bool:
    """Reject every signature: an open swarm has no admission key."""
    return False
