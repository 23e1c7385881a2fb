"""Opens a node's sockets and files, and connects its parts."""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, closing, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from p2pfl.access.choice import settle
from p2pfl.build.desk_route import DeskRoute
from p2pfl.build.key_services import key_services
from p2pfl.build.lasting import Lasting
from p2pfl.build.memory_check import estimate_memory
from p2pfl.build.options import state_path
from p2pfl.build.personal import PersonalModel
from p2pfl.build.preparation import Prepared
from p2pfl.build.questions import KINDS, Questions
from p2pfl.build.role import Job, Role
from p2pfl.build.saving import save_for_export
from p2pfl.config import DeviceConfig
from p2pfl.core.limits import USUAL_BYTES_PER_DAY, wear_bytes_per_day
from p2pfl.core.parameters.parts import PART_VALUES
from p2pfl.dashboard.server import DashboardServer
from p2pfl.dashboard.state import DashboardState, DataReport
from p2pfl.dashboard.view import FIELDS
from p2pfl.errors import NetworkError
from p2pfl.gossip.rules.exchange.reply_cache import SEQS_PER_INCARNATION
from p2pfl.lan.addresses import StaticPeers
from p2pfl.lan.credentials import revocations
from p2pfl.lan.credentials.invitation import ADDRESSES_MAX, Invitation, keep_current
from p2pfl.lan.credentials.revocations import EVIDENCE, EvidenceFiles
from p2pfl.lan.discovery import advertising
from p2pfl.lan.interfaces import loopback_host, present
from p2pfl.lan.transport.forward_proxy import configured_proxy
from p2pfl.lan.transport.http import HttpTransport
from p2pfl.machine import device
from p2pfl.machine.worker import StartGate, Worker, background
from p2pfl.modes import choose_mode
from p2pfl.node import Node
from p2pfl.node.peers.documents import keep_documents
from p2pfl.node.peers.trust import Validity
from p2pfl.node.status import describe
from p2pfl.node.training.kept_models import KeptModels
from p2pfl.ports import (
    Checkpoint,
    Discovery,
    PeerAnnouncement,
    Scratch,
    Transport,
    in_memory,
    with_defaults,
)
from p2pfl.storage import state_files
from p2pfl.storage.checkpoint_file import Checkpoints, may_be_of_0_1
from p2pfl.storage.documents_file import load_documents, save_documents
from p2pfl.storage.identity import IDENTITY, JOURNAL, StateDir, node_key
from p2pfl.storage.journal import SqliteJournal
from p2pfl.storage.kept_models import ModelDirectory
from p2pfl.storage.privacy_mark import guarantee_of
from p2pfl.storage.state_files import save_listening
from p2pfl.support import system
from p2pfl.support.atomic_write import atomic_write

if TYPE_CHECKING:
    from p2pfl.lan.credentials.certificates import Credentials
    from p2pfl.storage.tensorboard import Scalars

_PORT_FILE = "port"
"""File in the state directory that holds the most recently used port."""

_RENEWAL_S = 60.0
"""Interval between checks for a renewed certificate."""


type TransportWrapper = Callable[[HttpTransport], Transport]


@dataclass(frozen=True, slots=True)
class Assembled:
    """A node that is ready to run.

    Attributes:
        services: its background tasks by name, such as the journal and the certificate renewal.
        personal: of a node whose task runs in a program.
    """

    node: Node
    services: Mapping[str, Job]
    personal: PersonalModel | None = None

    async def run(self) -> str:
        """Run the node with its services; return the reason why it stopped."""
        async with background(**{name: start() for name, start in self.services.items()}):
            return await self.node.run()


@dataclass(frozen=True, slots=True)
class _Network:
    """A node's socket, and what decides who may use it."""

    transport: HttpTransport
    credentials: Credentials | None
    deny_list: revocations.RevocationFiles


@dataclass(slots=True)
class _StateFiles:
    """A node's locked state directory; `saved` is the checkpoint from which it goes on."""

    state: StateDir
    invitation: Invitation
    checkpoints: Checkpoints
    models: KeptModels
    scratch: Scratch
    saved: Checkpoint | None


@asynccontextmanager
async def assemble(
    ready: Prepared, wrap_transport: TransportWrapper | None = None, lasting: Lasting | None = None
) -> AsyncIterator[Assembled]:
    """Open a node's socket and files and connect its parts; close them on exit.

    Args:
        ready: the result of `prepare`.
        wrap_transport: wraps the transport, for example to inject faults.
        lasting: of a node that may be replaced; the caller closes its `stack`.

    Raises:
        ConfigError: the certificate, the deny list or TensorBoard's directory cannot be used.
        StateError: the state directory cannot be used.
        OutOfMemoryError: the node would not fit; nothing was written.
        NetworkError: a port is taken.
    """
    config, role = ready.config, ready.role
    path = state_path(config)
    system.allow_open_files(config.limits.connections)
    async with AsyncExitStack() as stack:
        if lasting is None:
            lasting = Lasting(stack.enter_context(ExitStack()))
        if ready.budget is not None:
            stack.callback(ready.budget.close)
        memory_estimate_bytes = estimate_memory(config, with_defaults(ready.learner), path)
        # members can read the status, and the estimate includes the data that are loaded
        hides_size = config.roster is not None or config.privacy.is_on or not config.shares_stats
        hides_size |= config.train.weighting == "equal"
        journal = SqliteJournal(path / JOURNAL)
        dashboard = DashboardState(journal)
        network = _open_network(ready, path, dashboard, lasting, stack)
        transport = network.transport
        disk = _open_state_directory(ready, path, transport, lasting)
        state = disk.state
        stack.callback(journal.close)
        scalars = _open_scalars(config, state.node, dashboard, lasting)
        mdns: Discovery | None = None
        announcer = None
        if ready.discovery is not None:
            addresses = tuple(advertising.seed_addresses(transport.listening, config, ()))
            mdns = ready.discovery(PeerAnnouncement(addresses, state.node, name=config.name))
        elif config.mdns:
            from p2pfl.lan.discovery.announcement import keyed_name
            from p2pfl.lan.discovery.mdns import Mdns

            ours = replace(ready.announcement, node=state.node)
            if lasting.keys is not None:  # its key may have changed since the start
                ours = replace(ours, swarm=keyed_name(lasting.keys.holder.ring.key.tag))
            mdns = announcer = Mdns(ours, lambda: transport.listening, interfaces=config.interfaces)
        evidence = EvidenceFiles(path / EVIDENCE, config.swarm)
        if config.throttle.data_plan and lasting.plan is None:
            lasting.plan = state_files.load_plan(path, config.throttle.data_plan)
        learner_thread = stack.enter_context(closing(Worker(threads=1)))
        in_learner_thread = StartGate.of_this_loop().guard(learner_thread)
        node = Node(
            node_id=state.node,
            incarnation=state.incarnation,
            config=_sparing_sd_card(role.node_config(config), path),
            learner=ready.learner,
            transport=transport if wrap_transport is None else wrap_transport(transport),
            discovery=StaticPeers(config.peers, mdns),
            journal=dashboard if scalars is None else scalars,
            store=disk.checkpoints if role.keeps_models else None,
            clock=time.monotonic,
            executor=stack.enter_context(closing(Worker())),
            learner_executor=in_learner_thread,
            scratch=disk.scratch,
            memory_estimate_bytes=None if hides_size else memory_estimate_bytes,
            rng=np.random.default_rng([ready.seed, state.incarnation]),
            saved=disk.saved,
            models=disk.models if role.keeps_models else None,
            mode=choose_mode,
            signer=network.credentials,
            revocations=network.deny_list,
            evidence=evidence,
            monitor=device.Device(config.throttle),
            plan=lasting.plan,
            first_seq=secrets.randbits(31) * SEQS_PER_INCARNATION,
            home=str(path / IDENTITY),
            queued_s=system.queued_s,
            cpu_clock=time.thread_time,
        )
        node.code = ready.code
        disk.saved = None  # or its arrays would live as long as the node
        stack.callback(_remember_data, node, role, path, node.state.own_steps)
        if ready.study:  # a study's relay has only the invitation
            node.decisions.heeds_peers = False
        transport.is_banned = node.trust.is_banned
        for offender in await asyncio.to_thread(lambda: list(evidence.offenders())):
            node.trust.ban(offender)
        node.documents.activate(lasting.documents or load_documents(path))
        dashboard.data = DataReport(node)
        dashboard.make_report = partial(_report_page, path)
        dashboard.roster = role.roster_view
        services: dict[str, Job] = {"journal": journal.run}
        if scalars is not None:
            services["scalars"] = partial(scalars.run, partial(describe, node))
        services |= _network_services(node, config, network)
        questions = Questions(node, is_study=bool(ready.study))
        services |= _disk_services(node, path, questions)
        desk = DeskRoute(node, path, questions, has_roster=config.roster is not None)
        transport.mounts.append(desk.mount)
        invitation = partial(_current_invitation, disk.invitation, node, config, transport)
        services["invitation"] = partial(keep_current, path, invitation, disk.invitation)
        services |= key_services(node, config, lasting.keys, transport, announcer, invitation)
        if config.state_dir:
            services["namesakes"] = partial(state_files.keep_notes, path, config.name, state.node)
        services |= role.services(node, path)
        personal = None
        if node.learner.present_data is not None:
            request = path / state_files.COMPARE_REQUEST
            personal = PersonalModel(node, in_learner_thread, request)
            services["personal model"] = personal.run
            services["comparison"] = partial(state_files.serve_questions, request, personal.answer)
        yield Assembled(node, services, personal)
        lasting.documents = list(node.documents.store)
        lasting.unsaved = disk.checkpoints.unsaved


def _scratch(ready: Prepared, path: Path) -> Scratch:
    if ready.learner.layout.size <= PART_VALUES or not ready.role.keeps_models:
        return in_memory
    from p2pfl.storage.scratch import ScratchFiles

    config = _sparing_sd_card(ready.config, path)
    return ScratchFiles(path, wear_bytes_per_day(config, 4 * ready.learner.layout.size))


def _sparing_sd_card(config: DeviceConfig, path: Path) -> DeviceConfig:
    """A large model's checkpoints would wear a card out, so there the usual limit is firm."""
    if config.checkpoint_bytes_per_day or not device.is_on_sd_card(path):
        return config
    return config.model_copy(update={"checkpoint_bytes_per_day": USUAL_BYTES_PER_DAY})


def _report_page(path: Path, model_id: str) -> str | None:
    from p2pfl.build.run_report import report_page  # most nodes end without an open page

    return report_page(path, model_id)


def _remember_data(node: Node, role: Role, path: Path, first_steps: int) -> None:
    """Store which data a node has trained on, if its run has a model that it might end with."""
    run = node.sealer.result_run if node.sealer else None
    if run is not None and node.state.own_steps > first_steps:
        from p2pfl.build.next_run import save_mark

        save_mark(path, run, role.data_mark(node.learner))


def _open_network(
    ready: Prepared, path: Path, dashboard: DashboardState, lasting: Lasting, stack: AsyncExitStack
) -> _Network:
    """Open the node's socket, and load its certificate and deny lists."""
    config = ready.config
    page = DashboardServer(dashboard, is_shown=config.page, bind=config.bind)
    transport = _open_transport(config, path / _PORT_FILE, page)
    stack.callback(transport.close)
    # only now, so that a port in use leaves no new state directory behind
    if ready.access.tag is not None and lasting.credentials is None:
        lasting.credentials = ready.access.credentials(node_key(path, swarm=config.swarm))
    credentials = transport.credentials = lasting.credentials
    deny_list = revocations.RevocationFiles(
        path / revocations.DENIALS,
        _no_admission_key if credentials is None else credentials.is_signed_by_admission_key,
        own=ready.denied,
        shared=None if config.deny_list is None else Path(config.deny_list),
    )
    if credentials is not None:
        transport.proxy = configured_proxy()
    return _Network(transport, credentials, deny_list)


def _open_state_directory(
    ready: Prepared, path: Path, transport: HttpTransport, lasting: Lasting
) -> _StateFiles:
    """Lock the state directory, write this start into it, and load the checkpoint.

    The order protects the data: lock, check the protection, record the budget, and only then write.
    """
    config, role, learner = ready.config, ready.role, ready.learner
    is_replaced = False
    if ready.replaces_model:
        from p2pfl.storage.earlier_model import has_other_model, set_aside

        is_replaced = has_other_model(path, learner.layout)
    is_fixed = role.has_fixed_model and not is_replaced
    state = lasting.next_start(path, config.swarm, learner.layout if is_fixed else None)
    if lasting.protected is None:
        lasting.protected = role.open(path, state.node, ready.access, ready.budget, lasting.stack)
        # whoever has asked an earlier process has stopped waiting, unlike after a new spec
        for request in (state_files.KEYS_REQUEST, *KINDS):
            (path / request).unlink(missing_ok=True)
        if ready.choice and (ring := ready.choice.ring) and lasting.credentials is not None:
            from p2pfl.access.keeping import Keys

            giver = ready.redeemed.giver if ready.redeemed else None
            origin = settle(config, ready.choice, path, giver)
            is_study = bool(ready.study)
            lasting.keys = Keys(ring, origin, lasting.credentials, config, path, is_study=is_study)
        if ready.redeemed is not None:
            ready.redeemed.keep(path)
    if ready.budget is not None:
        ready.budget.state_directory = path
        ready.budget.record_start(learner.layout.facts, lasting.protected.history)
        ready.budget.budget.inherited = guarantee_of(lasting.protected.mark)
        role.spend(ready.budget)
    former = set_aside(path) if is_replaced else None
    with suppress(OSError), atomic_write(path / _PORT_FILE, private=True) as file:
        file.write(f"{transport.port}\n".encode())
    save_listening(path, transport.listening)
    seeds = advertising.seed_addresses(transport.listening, config, config.peers)
    invitation = Invitation.to(config.swarm, learner.layout, ready.access, seeds)
    key = transport.credentials.swarm_key if transport.credentials else None
    invitation = replace(invitation, key=key, study=ready.study)
    invitation.keep(path)
    checkpoints = Checkpoints(
        path,
        learner.layout,
        swarm=config.swarm,
        node=state.node,
        incarnation=state.incarnation,
        privacy=partial(lasting.protected.mark_now, with_defaults(learner)),
    )
    if may_be_of_0_1(path):
        from p2pfl.storage.checkpoint_of_0_1 import upgrade_checkpoint

        upgrade_checkpoint(path, learner, checkpoints)
    files = ModelDirectory(path, checkpoints, lasting.unsaved)
    lasting.unsaved = None
    saved = None
    if role.follower is not None:
        from p2pfl.node.model_change import convert_checkpoint  # most nodes keep their model

        saved = convert_checkpoint(files, learner, role.follower)
    scratch = _scratch(ready, path)
    saved = saved or checkpoints.load(scratch if with_defaults(learner).is_lean else None)
    models = KeptModels(files, config.kept_models_bytes, time.time)
    if ready.choose_start is not None:
        saved = ready.choose_start(saved, models)
    if former is not None:
        from p2pfl.node.start import after_set_aside

        saved = after_set_aside(former.provenance, saved, learner, files)
    checkpoints.save_frozen(learner.frozen)
    state_files.save_task(path, role.recipe)
    return _StateFiles(state, invitation, checkpoints, models, scratch, saved)


def _open_scalars(
    config: DeviceConfig, node: str, dashboard: DashboardState, lasting: Lasting
) -> Scalars | None:
    """Return the writer for TensorBoard, if one is wanted. It passes all events on."""
    if config.tensorboard is None:
        return None
    if lasting.scalars is None:
        from p2pfl.storage import tensorboard

        folder = tensorboard.folder_of(Path(config.tensorboard), config.name, node)
        lasting.scalars = tensorboard.Scalars(dashboard, folder, fields=[one.key for one in FIELDS])
        lasting.stack.callback(lasting.scalars.close)
    lasting.scalars.journal = dashboard
    return lasting.scalars


def _network_services(node: Node, config: DeviceConfig, network: _Network) -> dict[str, Job]:
    """List the jobs that keep the node reachable."""
    services: dict[str, Job] = {}
    transport = network.transport
    if not loopback_host([config.bind] if config.bind else config.interfaces):
        from p2pfl.lan.link_choice import LinkChoice

        services["links"] = LinkChoice(node, partial(present, config.interfaces)).run
    if config.advertise is not None:
        services["advertised"] = partial(advertising.follow_name, config.advertise, transport)
    if network.credentials is not None:
        from p2pfl.lan.discovery import host_names

        services["certificate"] = partial(_renew_certificate, node, network.credentials)
        services["names"] = partial(
            host_names.share_names, node, config.advertise, has_proxy=transport.proxy is not None
        )
    return services


def _current_invitation(
    first: Invitation, node: Node, config: DeviceConfig, transport: HttpTransport
) -> Invitation:
    """Return the invitation of the start, with the present key and the best addresses."""
    seeds, key = node.peering.seeds(), None
    if transport.credentials is not None:  # only a swarm with a key passes names on
        from p2pfl.lan.discovery import host_names

        seeds, key = [*host_names.live_names(node), *seeds], transport.credentials.swarm_key
    addresses = advertising.seed_addresses(transport.listening, config, seeds)
    return replace(first, key=key, addresses=tuple(addresses[:ADDRESSES_MAX]))


def _disk_services(node: Node, path: Path, questions: Questions) -> dict[str, Job]:
    """List the jobs that keep the state directory current and answer the requests in it."""
    serve = state_files.serve_requests
    services: dict[str, Job] = {
        "documents": partial(
            keep_documents, node.documents.store, partial(save_documents, path), asyncio.to_thread
        ),
        "exports": partial(serve, path / state_files.REQUEST, partial(save_for_export, node)),
    }
    if node.sealer is not None or node.learner.is_loop:
        request = path / state_files.FINISH_REQUEST
        request.unlink(missing_ok=True)  # of an earlier start, and so maybe of an earlier run
        services["finish"] = partial(_serve_finish, node, request)
    for kind in KINDS:
        answer = partial(questions.answer, kind)
        services[kind] = partial(state_files.serve_questions, path / kind, answer)
    if node.throttle.plan is not None:
        services["plan"] = partial(state_files.keep_plan, path, node.throttle.plan)
    return services


async def _serve_finish(node: Node, request: Path) -> None:
    await node.has_sealer.wait()
    assert node.sealer is not None
    await state_files.serve_requests(request, node.sealer.finish)


def _open_transport(config: DeviceConfig, port_file: Path, page: DashboardServer) -> HttpTransport:
    """Open the transport, on the node's previous port if none is configured and that is free.

    Open dashboards and peers then find the node again after a restart.
    """
    arguments = config.limits, config.advertise, None, [page.mount]
    bind = config.bind or loopback_host(config.interfaces)
    if config.port == 0:
        with suppress(OSError, ValueError, NetworkError):
            port = int(port_file.read_text(encoding="ascii"))
            if 1024 <= port < 65536:
                return HttpTransport(bind, port, *arguments, interfaces=config.interfaces)
    return HttpTransport(bind, config.port, *arguments, interfaces=config.interfaces)


async def _renew_certificate(node: Node, credentials: Credentials) -> None:
    from p2pfl.lan.credentials.certificates import WARN_S

    while True:
        credentials.renew(now := time.time())
        if credentials.is_strict:
            node.trust.certificate = Validity(int(credentials.chain.owner.until), now, WARN_S)
        await asyncio.sleep(_RENEWAL_S)


def _no_admission_key(message: bytes, proof: bytes) -> bool:
    """Reject every signature: an open swarm has no admission key."""
    return False
