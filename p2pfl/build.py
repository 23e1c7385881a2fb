"""A real node, from its configuration to the closing of its files.

`start_node` is the face for scripts; `p2pfl node` uses the same. The simulator's world
(`sim/world.py`) gives the same `Node` its ports in memory and virtual time.

Rule of the file: what can be wrong with the user's words is found before anything is written.
"""

from __future__ import annotations

import asyncio
import ipaddress
import secrets
import socket
import time
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from copy import deepcopy
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, TypeAlias

import numpy as np
from numpy.typing import NDArray

from p2pfl.config import OPTIONS_IN_TABLES, DeviceConfig
from p2pfl.configuring import from_mapping, put
from p2pfl.core import aggregation, wire
from p2pfl.core.reply_cache import SEQS_PER_INCARNATION
from p2pfl.core.topology import parse_rule
from p2pfl.core.topology_files import load_rule
from p2pfl.dashboard.server import DashboardServer
from p2pfl.dashboard.state import DashboardState
from p2pfl.errors import ConfigError, NetworkError
from p2pfl.lan import device, revocations, tensorboard
from p2pfl.lan.addresses import StaticPeers, join, parse
from p2pfl.lan.atomic_write import atomic_write
from p2pfl.lan.certificates import Credentials
from p2pfl.lan.checkpoint_file import Checkpoints
from p2pfl.lan.http import HttpTransport
from p2pfl.lan.identity import IDENTITY, JOURNAL, StateDir, default_path, device_path, node_key
from p2pfl.lan.interfaces import announced_addresses, survey, usable
from p2pfl.lan.invitation import Access, Invitation
from p2pfl.lan.journal import SqliteJournal
from p2pfl.lan.keys import parse_node
from p2pfl.lan.mdns import Announcement, Mdns, keyed_name
from p2pfl.lan.revocations import EVIDENCE, EvidenceFiles
from p2pfl.lan.worker import Worker
from p2pfl.learning.partition import parse_partition, parse_shard
from p2pfl.learning.slow_device import SlowDevice
from p2pfl.learning.task import build_learner, find_task, with_hyperparameters
from p2pfl.node import Node
from p2pfl.node.status import describe
from p2pfl.ports import Discovery, Journal, Learner, Transport

_NOBODY = "0" * 32
"""An id to check an announcement with, before the state directory says who we are."""

_PORT = "port"
"""File in the state directory: where the node listened last."""

_RENEWAL_S = 60.0
"""Between two looks at the certificate: it has hours left when a new one is due."""


Around: TypeAlias = Callable[[HttpTransport], Transport]


@dataclass(frozen=True, slots=True)
class Prepared:
    """What was checked and loaded before anything is written or opened.

    Attributes:
        seed: of this node's choices.
        announcement: as it will be, but for the node's id.
        access: what lets us into the swarm.
        denied: node ids that are denied here.
        chosen: why its state directory is not the one of its name, or why there are others.
    """

    config: DeviceConfig
    learner: Learner
    seed: int
    announcement: Announcement
    access: Access
    denied: tuple[str, ...]
    chosen: str = ""


@dataclass(frozen=True, slots=True)
class Assembled:
    """A node that is ready to run, and what goes with it.

    Attributes:
        journal: writes down what happens.
        scalars: for TensorBoard; None where nobody wants them.
        credentials: of a swarm with a key.
    """

    node: Node
    journal: SqliteJournal
    scalars: tensorboard.Scalars | None
    credentials: Credentials | None


def prepare(
    config: DeviceConfig,
    key: str | None = None,
    *,
    join: str | None = None,
    allow_code: bool = False,
) -> Prepared:
    """Load the task and its data; takes as long as these take, and Ctrl-C ends it at once.

    Args:
        config: of the node.
        key: the swarm's key, where it was given as text.
        join: an invitation, as text or the path of its file.
        allow_code: whether the task may be a Python file, which runs here.

    Raises:
        CodeError: it is one, and `allow_code` is False.
        ConfigError: the task, its data, a key, an invitation or an option cannot be used.
    """
    parse_rule(config.topology)
    aggregation.check(config)
    ours = Access.of(
        key=key, key_file=config.key_file, cert=config.cert, swarm_cert=config.swarm_cert
    )
    invitation = None if join is None else Invitation.parse(join)
    if invitation is not None:
        config, ours = invitation.completed(config), invitation.access(ours)
    denied = tuple(parse_node(text) for text in config.deny)
    if config.deny_list is not None:
        revocations.read(Path(config.deny_list))
    StaticPeers(config.peers)
    if config.advertise is not None:
        _checked_advertise(config.advertise)
    if config.tensorboard is not None:
        tensorboard.check()
    device.psutil_for(config.throttle)
    partition, shard = parse_partition(config.partition), None
    if config.shard is None and "partition" in config.model_fields_set:
        raise ConfigError(
            f"partition {config.partition} does nothing without a shard; add --shard I/N, as in 1/3"
        )
    if config.shard is not None:
        shard = parse_shard(config.shard, partition, config.data_seed)
    seed = secrets.randbits(63) if config.seed is None else config.seed
    task = with_hyperparameters(
        find_task(config.task, allow_code=allow_code),
        learning_rate=config.learning_rate,
        batch_size=config.batch_size,
    )
    learner = build_learner(
        task, swarm=config.swarm, seed=seed, shard=shard, threads=config.threads
    )
    if invitation is not None:
        invitation.check_model(learner.layout)
    if config.step_s is not None:
        learner = SlowDevice(learner, config.step_s)
    swarm = config.swarm if ours.tag is None else keyed_name(ours.tag)
    announcement = Announcement(
        _NOBODY, config.name, swarm, learner.layout.digest, str(wire.VERSION)
    )
    chosen = ""
    if config.state_dir is None and "name" not in config.model_fields_set:
        path, chosen = device_path(config.swarm, config.name, learner.layout)
        config = config.model_copy(update={"state_dir": str(path)})
    return Prepared(config, learner, seed, announcement, ours, denied, chosen)


def _checked_advertise(address: str) -> None:
    """A host name would not do: packets tell peers where to answer, and nobody asks a name server.

    Raises:
        ConfigError: it is not IP:PORT.
    """
    try:
        ipaddress.ip_address(parse(address)[0])
    except (ConfigError, ValueError):
        raise ConfigError(
            f"advertise is '{address}', expected IP:PORT as in 203.0.113.7:4000"
        ) from None


def state_path(config: DeviceConfig) -> Path:
    """The state directory of a node."""
    if config.state_dir:
        return Path(config.state_dir)
    return default_path(config.swarm, config.name)


@asynccontextmanager
async def assemble(ready: Prepared, around: Around | None = None) -> AsyncIterator[Assembled]:
    """A node that is ready to run; all that belongs to it is closed on leaving.

    Args:
        ready: what was prepared.
        around: puts something around its transport; None leaves it as it is.

    Raises:
        ConfigError: the certificate, the deny list or TensorBoard's directory cannot be used.
        StateError: the state directory cannot be used.
        NetworkError: a port is taken.
    """
    config, learner, seed = ready.config, ready.learner, ready.seed
    path = state_path(config)
    credentials: Credentials | None = None
    if ready.access.tag is not None:
        credentials = ready.access.credentials(node_key(path, swarm=config.swarm))
    deny_list = revocations.RevocationFiles(
        path / revocations.DENIALS,
        _no_admissions if credentials is None else credentials.is_signed_by_admission_key,
        own=ready.denied,
        shared=None if config.deny_list is None else Path(config.deny_list),
    )
    journal = SqliteJournal(path / JOURNAL)
    shown = DashboardState(journal)
    async with AsyncExitStack() as closing:
        page = DashboardServer(shown, is_shown=config.page, bind=config.bind)
        transport = _listening(config, path / _PORT, credentials, page)
        closing.callback(transport.close)
        state = closing.enter_context(
            StateDir.open(path, swarm=config.swarm, layout=learner.layout)
        )
        with suppress(OSError), atomic_write(path / _PORT, private=True) as file:
            file.write(f"{transport.port}\n".encode())
        reached = _reached(*parse(transport.address), config)
        Invitation.to(config.swarm, learner.layout, ready.access, reached).keep(path)
        checkpoints = Checkpoints(
            path, learner.layout, swarm=config.swarm, node=state.node, incarnation=state.incarnation
        )
        saved = checkpoints.load()
        closing.callback(journal.close)
        told: Journal = shown
        curves: tensorboard.Scalars | None = None
        if config.tensorboard is not None:
            folder = tensorboard.folder_of(Path(config.tensorboard), config.name, state.node)
            told = curves = tensorboard.Scalars(shown, folder)
            closing.callback(curves.close)
        mdns: Discovery | None = None
        if config.mdns:
            ours = replace(ready.announcement, node=state.node)
            mdns = Mdns(ours, lambda: transport.address, interfaces=config.interfaces)
        evidence = EvidenceFiles(path / EVIDENCE, config.swarm)
        worker = Worker()
        closing.callback(worker.close)
        node = Node(
            node_id=state.node,
            incarnation=state.incarnation,
            config=config,
            learner=learner,
            transport=transport if around is None else around(transport),
            discovery=StaticPeers(config.peers, mdns),
            journal=told,
            store=checkpoints,
            clock=time.monotonic,
            executor=worker,
            rng=np.random.default_rng([seed, state.incarnation]),
            saved=saved,
            signer=credentials,
            revocations=deny_list,
            evidence=evidence,
            monitor=device.Device(config.throttle),
            first_seq=secrets.randbits(31) * SEQS_PER_INCARNATION,
            home=str(path / IDENTITY),
        )
        transport.is_banned = node.trust.is_banned
        for convict in await asyncio.to_thread(lambda: list(evidence.offenders())):
            node.trust.ban(convict)
        yield Assembled(node, journal, curves, credentials)


def _listening(
    config: DeviceConfig, last: Path, credentials: Credentials | None, page: DashboardServer
) -> HttpTransport:
    """A transport at the port the node had last, where any will do and that one is free.

    So an open page, and whoever knows the address, finds it again after a restart.
    """
    others = config.limits, config.advertise, credentials, [page.mount]
    if config.port == 0:
        with suppress(OSError, ValueError, NetworkError):
            port = int(last.read_text(encoding="ascii"))
            if 1024 <= port < 65536:
                return HttpTransport(config.bind, port, *others)
    return HttpTransport(config.bind, config.port, *others)


class RunningNode:
    """A real node that runs beside what else the program does.

    Attributes:
        node: with its parts.
    """

    def __init__(self, node: Node, living: asyncio.Task[str]) -> None:
        self.node = node
        self._living = living

    @property
    def id(self) -> str:
        """Who it is, 32 hex digits; the same after a restart."""
        return self.node.id

    @property
    def address(self) -> str:
        """Where it listens, as `host:port`."""
        return self.node.transport.address

    def status(self) -> dict[str, Any]:
        """What `/v1/status` tells: plain values, each with its unit in its name."""
        return describe(self.node)

    def weights(self) -> dict[str, NDArray[np.float32]]:
        """A copy of the present model: float32 arrays by the names of its parameters."""
        return self.node.layout.views(self.node.state.x.copy())

    async def stopped(self) -> str:
        """Wait until it stops by itself (`cycles`, `minutes`, `target_accuracy`), and say why."""
        return await self._living


@asynccontextmanager
async def start_node(
    swarm: str | None = None,
    *,
    task: str,
    key: str | None = None,
    join: str | None = None,
    **options: Any,
) -> AsyncIterator[RunningNode]:
    """Run a real node of this device while the block lasts; then it saves, says goodbye and ends.

        async with p2pfl.start_node("kitchen", task="my_task.py", cycles=100) as node:
            print(await node.stopped(), node.status()["accuracy"])

    Args:
        swarm: nodes of one swarm find each other and mix; "default" if None.
        task: a built-in name, or the path of a Python task file, which runs here.
        key: of a swarm that has one, as text; `key_file` names a file.
        join: what `p2pfl invite` printed on another device; then nothing else is needed.
        options: those of `p2pfl node`, with `_` for `-` (`shard="1/3"`, `codec="int8"`), and all
            keys of its configuration file. `--peer`, `--interface` and `--rate` are called
            `peers=["192.168.1.5:4000"]`, `interfaces=["wlan0"]` and `rate_bytes_per_s=1e6` here.

    Raises:
        ConfigError: an option, the task or its data cannot be used.
        StateError: the state directory cannot be used, or another node runs in it.
        NetworkError: the port is taken.
    """
    given = {"swarm": swarm, "task": task, **options}
    config = config_from_options(given, where="start_node")
    ready = await asyncio.to_thread(prepare, config, key, join=join, allow_code=True)
    async with run_node(ready) as node:
        yield node


def config_from_options(
    options: Mapping[str, Any], values: Mapping[str, Any] | None = None, *, where: str
) -> DeviceConfig:
    """The configuration of a node by options, which win over the values of a file.

    Args:
        options: by the names of `p2pfl node`'s options; None and () are as if not given.
        values: nested, as in TOML.
        where: what they came from, for the error's text.

    Raises:
        ConfigError: a key or value is wrong.
    """
    found: dict[str, Any] = deepcopy(dict(values or {}))
    for name, value in options.items():
        if value is not None and value != ():
            put(found, OPTIONS_IN_TABLES.get(name, name), value)
    if str(found.get("topology", "")).endswith((".toml", ".graphml")):
        found["topology"] = load_rule(found["topology"]).text
    config = from_mapping({"name": host_name()} | found, DeviceConfig, where=where)
    if "name" not in found:
        config.model_fields_set.discard("name")  # nobody chose it, and it may change
    return config


def host_name() -> str:
    """What a node is called that nobody named."""
    return socket.gethostname()[:64] or "node"


@asynccontextmanager
async def run_node(ready: Prepared, around: Around | None = None) -> AsyncIterator[RunningNode]:
    """A node that runs while the block lasts; what ends it early is raised in the block's place.

    Args:
        ready: what was prepared.
        around: see `assemble`.

    Raises:
        as `assemble`.
    """
    async with assemble(ready, around) as being:
        try:
            async with asyncio.TaskGroup() as tasks:
                living = tasks.create_task(_journalled(being), name="node")
                try:
                    yield RunningNode(being.node, living)
                finally:
                    living.cancel()
        except BaseExceptionGroup as group:
            if len(group.exceptions) > 1:
                raise
            raise group.exceptions[0] from None


async def _journalled(being: Assembled) -> str:
    """Run a node while its journal is written and its certificate is kept valid.

    Says why the node stopped.
    """
    node = being.node
    async with asyncio.TaskGroup() as tasks:
        beside = [tasks.create_task(being.journal.run(), name="journal")]
        if being.credentials is not None:
            beside.append(tasks.create_task(_renewing(being.credentials), name="certificate"))
        if being.scalars is not None:
            writing = being.scalars.run(lambda: describe(node))
            beside.append(tasks.create_task(writing, name="scalars"))
        try:
            return await node.run()
        finally:
            for task in beside:
                task.cancel()


def page_urls(address: str, config: DeviceConfig) -> list[str]:
    """Where the page of a node that serves at `address` is, best first."""
    return [f"http://{seen}/" for seen in _reached(*parse(address), config)]


def _reached(host: str, port: int, config: DeviceConfig) -> list[str]:
    """The addresses at which people reach what listens here, as `host:port`."""
    if not ipaddress.ip_address(host.partition("%")[0]).is_unspecified:
        return [join(host, port)]
    try:
        found = announced_addresses(usable(survey(config.interfaces)), host)
    except NetworkError:
        found = []
    # a browser cannot be told on which link an address is meant
    found = [ip for ip in found if not ipaddress.ip_address(ip.partition("%")[0]).is_link_local]
    found.sort(key=lambda ip: ":" in ip)
    return [join(ip, port) for ip in found] or [f"localhost:{port}"]


async def _renewing(credentials: Credentials) -> None:
    while True:
        credentials.renew(time.time())
        await asyncio.sleep(_RENEWAL_S)


def _no_admissions(message: bytes, proof: bytes) -> bool:
    """Nobody admits anybody to an open swarm."""
    return False
