"""A simulated world in which `p2pfl/access` runs as it is, with real files, but without TLS.

What stands in for TLS does what the listener and the connector do:

- a packet needs the same current key at both ends, and neither end may have locked the other out,
  or have heard that the key was replaced;
- a change of key ends the node's connections;
- a call for a ring names a key, and gets through if the callee has credentials under it.

`tests/access` shows that real connections behave so. Chance and clocks are the world's.
"""

import asyncio
import json
from collections import Counter
from contextlib import ExitStack, contextmanager, nullcontext
from contextvars import ContextVar
from dataclasses import dataclass, replace
from functools import partial
from hashlib import blake2b
from http import HTTPStatus
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

from aiohttp import web

from p2pfl.access import calls, choice, codes, files, keeping, nearby, pairing, redeemed
from p2pfl.access.strangers import Strangers
from p2pfl.build.key_services import _answer
from p2pfl.core.membership.naming import name_tag
from p2pfl.errors import (
    ConfigError,
    PeerError,
    PeerForeign,
    PeerGone,
    PeerTimeout,
    PeerUnreachable,
    ProtectionError,
)
from p2pfl.lan.credentials import code_text, keys
from p2pfl.lan.credentials.invitation import Access, Invitation
from p2pfl.lan.discovery.announcement import keyed_name
from p2pfl.ports import PeerAnnouncement
from p2pfl.sim.host import at_once
from p2pfl.sim.network import CONNECT_S, Network
from p2pfl.sim.threads import wait
from p2pfl.sim.world import World
from tests.sim import link_faults
from tests.sim.mishaps import pick

END = ContextVar("END")
"""The process whose code is running."""
BEFORE_WRITING, AFTER_WRITING = "before it writes its ring", "after it has written its ring"


@dataclass
class Credentials:
    """`key` is the node's id."""

    key: str
    swarm_key: keys.SwarmKey

    @property
    def node(self):
        return self.key

    @property
    def tag(self):
        return self.swarm_key.tag

    def rekey(self, swarm_key):
        self.swarm_key = swarm_key


class Caller(str):
    """The private key with which a code is asked for; it is its own id."""

    __slots__ = ()

    def pem(self):
        return self.encode()


class End:
    """One process on a device; to `Keys` it is the `HttpTransport`.

    Attributes:
        home: its user's folder of states, which several hosts may share.
        wire: its transport in the network.
        keys: None while it pairs, and at a node of the last release.
        rekeyed: how often its connections were ended.
        dies: the moment of its next write at which its power is cut.
        questions: each is a command with a queue for its answer; `question` is the present one.
    """

    proxy = handover = wire = keys = credentials = dies = question = None

    def __init__(self, host, home, moves):
        self.host, self.home = host, home
        self.path = home / f"d{host.place}-{moves}"
        self.mounts, self.routes = [], {}
        self.rekeyed = 0
        self.questions = asyncio.Queue()

    @property
    def traffic(self):
        return self.wire.traffic

    @property
    def is_dead(self):
        return self.wire is not None and self.wire.is_unplugged

    @property
    def ring(self):
        return self.keys.holder.ring

    def end_connections(self):
        self.rekeyed += 1

    def on_foreign(self, address): ...

    @property
    def is_withholding(self):
        return self.handover is not None and self.handover.is_withholding()

    def bars(self, other):
        is_locked_out = self.handover and self.handover.is_locked_out(other.credentials.node)
        return is_locked_out or self.is_withholding

    def context(self):
        """Return the variables with which code runs in this process."""
        context = self.host.context.variables.copy()
        context.run(END.set, self)
        return context


class _Connection:
    """Takes the place of a call's `done`, and remembers under what it was opened."""

    def __init__(self, source, target, done):
        self.source, self.target, self._done = source, target, done
        self.key = source.credentials.swarm_key
        self.rekeyed = source.rekeyed, target.rekeyed

    def __call__(self, outcome):
        if isinstance(outcome, PeerForeign):
            self.source.on_foreign(self.target.wire.address)
        self._done(outcome)


class KeyedNetwork(Network):
    """Lets packets through as TLS would, and tells the checks of each."""

    def __init__(self, rng, conditions, checks):
        super().__init__(rng, conditions)
        self.ends = {}
        """By transport."""
        self._checks = checks

    def send(self, call):
        source = self.ends[call.source]
        call.done = _Connection(source, self.ends[call.target], call.done)
        call.done.barred = self._checks.on_sending(source)
        super().send(call)

    def _deliver_request(self, call):
        link = call.done
        source, target = link.source, link.target
        if not call.target.is_serving or call.target.is_asleep:
            super()._deliver_request(call)
        elif link.key != target.credentials.swarm_key:
            self._fail(call, PeerForeign("it has another key"))
        elif source.rekeyed != link.rekeyed[0] or source.bars(target) or target.bars(source):
            self._fail(call, PeerTimeout("the connection was ended"))
        else:
            link.rekeyed = source.rekeyed, target.rekeyed
            self._checks.on_receiving(source, link.barred, target, "a packet")
            super()._deliver_request(call)

    def _reply(self, call, reply):
        link = call.done
        if link.target.rekeyed != link.rekeyed[1]:
            self._fail(call, PeerTimeout("the connection was ended"))
            return
        barred = self._checks.on_sending(link.target)
        self._checks.on_receiving(link.target, barred, link.source, "a reply")
        super()._reply(call, reply)

    def _deliver_reply(self, call, reply):
        link = call.done
        if link.source.rekeyed != link.rekeyed[0]:
            link(PeerTimeout("the connection was ended"))
        else:
            super()._deliver_reply(call, reply)

    async def post(self, address, path, credentials, body, is_barred, proxy):
        """Take the place of `calls._post`, with two round trips."""
        source, wire = END.get(), self.hosts.get(address)
        if wire is None or wire.site not in ("", source.wire.site):
            await asyncio.sleep(CONNECT_S)
            raise PeerUnreachable("no answer in time")
        target = self.ends[wire]
        key = await self._round_trip(source, target, CONNECT_S, _greet, credentials.tag)
        if key != credentials.swarm_key:
            raise PeerForeign("it has another key")
        if is_barred(callee := target.credentials.node):
            raise PeerUnreachable("it is barred")
        request = path, credentials, body, source, self._checks.on_sending(source, body)
        status, answer = await self._round_trip(
            source, target, calls._CALL_S, self._serve, *request
        )
        if status != HTTPStatus.OK:
            raise calls._error_of(callee, status, answer)
        return callee, answer

    async def _serve(self, target, path, credentials, body, source, barred):
        if body:
            self._checks.on_receiving(source, barred, target, "a ring")
        if path not in target.routes:
            return HTTPStatus.NOT_FOUND, b""
        if target.host.node.trust.is_banned(credentials.node):
            return HTTPStatus.FORBIDDEN, b""
        content = SimpleNamespace(readexactly=partial(at_once, lambda _: body))
        request = SimpleNamespace(
            path=path, content=content, content_length=len(body), shown=credentials
        )
        try:
            response = await target.routes[path](request)
        except web.HTTPException as refusal:
            return refusal.status, b""
        if response.status == HTTPStatus.OK and path == calls.KEYS_PATH:
            self._checks.on_receiving(target, self._checks.on_sending(target), source, "a ring")
        return response.status, response.body or b""

    async def _round_trip(self, source, target, timeout_s, serve, *arguments):
        outcome = asyncio.Queue()

        async def answer():
            if target.wire.is_serving:
                found = await serve(target, *arguments)
            else:
                found = PeerGone("nothing runs there")
            if isinstance(found, PeerError) or not target.is_dead:
                self._transmit(target.wire, source.wire, 0, outcome.put_nowait, found)

        def on_arrival():
            if not target.wire.is_asleep:
                self.tasks.create_task(answer(), context=target.context())

        if not source.is_dead:
            self._transmit(source.wire, target.wire, 0, on_arrival)
        try:
            async with asyncio.timeout(timeout_s):
                found = await outcome.get()
        except TimeoutError:
            raise PeerUnreachable("no answer in time") from None
        if isinstance(found, PeerError):
            raise found
        return found


async def _greet(target, tag):
    """Return the key under which a node answers a caller that names this one."""
    named = target.handover and target.handover.credentials_for(tag)
    return (named or target.credentials).swarm_key


class KeyedWorld(World):
    """Runs `Keys` beside each node whose `End` has some.

    Attributes:
        ends: by host, the latest; it is set before the host starts.
        moves: by host, how often it has got a new state directory beside the old one.
        keeps_old_directories: a wipe is such a move, as for a changed model.
    """

    def __init__(self, checks, has_mdns, **arguments):
        super().__init__(**arguments)
        self.network = KeyedNetwork(self.rng("network"), arguments["conditions"], checks)
        self.ends, self.moves = {}, Counter()
        self.keeps_old_directories = False
        self._checks, self._has_mdns = checks, has_mdns

    def plug_in(self, end, wire):
        end.wire, self.network.ends[wire] = wire, end

    def cut_power(self, end):
        self.kill(end.host, silently=True)
        if end.wire is not None:  # a process that pairs runs no node yet
            end.wire.is_unplugged = True

    def wipe(self, host):
        super().wipe(host)
        if self.keeps_old_directories:
            self.moves[host] += 1
        else:
            (self.ends[host].path / files.RING_FILE).unlink(missing_ok=True)

    def _open(self, host, process, program):
        self.network.tasks = self._tasks
        self.plug_in(end := self.ends[host], process.transport)
        opened = super()._open(host, process, program)
        if end.keys is None:
            return opened
        node, swarm = opened.node, opened.node.config.swarm

        def invitation():
            return Invitation.to(swarm, node.layout, Access(end.ring.key), [host.address])

        async def authenticate(request):
            return request.shown.node, request.shown.swarm_key

        end.keys.attach(node, end, invitation, lambda _: None)
        app = SimpleNamespace(router=SimpleNamespace(add_post=end.routes.__setitem__))
        end.mounts.pop()(app, node, SimpleNamespace(rate_limit_handover=authenticate))
        jobs = {"keys": partial(self._keep_keys, end), "key questions": partial(_serve, end)}
        if self._has_mdns:
            announced = partial(self._announced, end)
            strangers = Strangers(node, announced, end.keys.holder, end.on_foreign, host.name)
            jobs["strangers"] = lambda _: strangers.run()
        return replace(opened, services={**opened.services, **jobs})

    async def _keep_keys(self, end, _):
        END.set(end)
        try:
            await end.keys.run()
        except* ProtectionError:
            self._checks.on_dispute(end)
            self.kill(end.host)

    def _announced(self, listener):
        """Return what mDNS shows of the nodes under other keys."""
        here, swarm = listener.wire, listener.host.node.config.swarm
        return [
            PeerAnnouncement(
                (host.address,),
                end.credentials.node,
                keyed_name(end.credentials.tag),
                name=host.name,
                is_keyed=True,
                name_tag=name_tag(swarm) if end.keys else None,
            )
            for host, end in self.ends.items()
            if host.node and end.credentials.swarm_key != listener.credentials.swarm_key
            if end.wire.site == here.site and not end.wire.is_asleep
            if not link_faults.is_cut(self.network.links, host.address, here.address)
        ]

    @contextmanager
    def patched(self, swarm):
        """Give `p2pfl/access` this world's network, homes, chance and time."""
        rng, write = self.rng("keys"), files.write_private

        def write_unless_dead(path, text):
            end = END.get()
            if path.suffix == ".caller":  # it holds no ring
                write(path, text)
                return
            if end.dies == BEFORE_WRITING:
                self.cut_power(end)
            if not end.is_dead:
                write(path, text)
                self._checks.look_at(end)
            if end.dies == AFTER_WRITING:
                self.cut_power(end)
            end.dies = None

        def write_or_break_off(path, text):
            write_unless_dead(path, text)
            if END.get().is_dead:
                raise OSError("a dead process does not go on to delete a file")

        def scrypt(*_, **__):  # the real one would take most of a story's time
            return SimpleNamespace(derive=lambda code: blake2b(code, digest_size=16).digest())

        def access_of(path):
            return "key" if (path / files.RING_FILE).exists() else "unknown"

        chance = SimpleNamespace(token_bytes=rng.bytes, choice=partial(pick, rng))
        clocks = SimpleNamespace(monotonic=self.loop.time, time=self.loop.time)
        credentials = SimpleNamespace(member=Credentials)
        callers = SimpleNamespace(
            new=lambda: Caller(rng.bytes(16).hex()), load=lambda path: Caller(path.read_text())
        )
        marks = self.rng("marks")
        stand_ins = [
            (keys, "secrets", chance),
            (code_text, "secrets", chance),
            (codes, "time", clocks),
            (codes, "Scrypt", scrypt),
            (calls, "time", clocks),
            (calls, "_post", self.network.post),
            (keeping, "Credentials", credentials),
            (keeping, "np", SimpleNamespace(random=SimpleNamespace(default_rng=lambda: rng))),
            (pairing, "Credentials", credentials),
            (pairing, "system", SimpleNamespace(run=lambda search: wait(lambda: search))),
            (choice, "access_of", access_of),
            (choice, "node_of", lambda _: END.get().host.disk.node),
            (files, "default_path", lambda *names: Path(END.get().home, *names)),
            (nearby, "secrets", SimpleNamespace(token_hex=lambda size: marks.bytes(size).hex())),
            (nearby, "swarm_of", lambda _: swarm),
            (redeemed, "NodeKey", callers),
            (redeemed, "locked", lambda _: nullcontext()),
            (files, "FileLock", lambda *_, **__: nullcontext()),
            (files, "write_private", write_unless_dead),
            (redeemed, "FileLock", lambda *_, **__: nullcontext()),
            (redeemed, "write_private", write_or_break_off),
            (Invitation, "keep", lambda *_: None),
            (asyncio, "to_thread", at_once),
        ]
        with ExitStack() as patches:
            for stand_in in stand_ins:
                patches.enter_context(patch.object(*stand_in))
            yield


async def _serve(end, node):
    """Answer commands as a node does; one that ends first answers None."""
    END.set(end)
    while True:
        end.question, answers = await end.questions.get()
        answer = None
        try:
            answer = await _answer(node, end.keys, json.dumps(end.question))
        except ConfigError as error:
            answer = error
        finally:
            answers.put_nowait(None if end.is_dead else answer)
