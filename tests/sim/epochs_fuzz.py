"""A fuzzer of runs by epochs or steps, whose scripts validate, meet, break and fail, under faults.

Every program ends. Its progress never falls, and none of its epochs is empty. It ends with the
weights that its disk has sealed. A complete end has each member once, the same bits at all of them,
the whole schedule, no training that was done twice, and a loss near that of the undisturbed run;
nearer if it comes without a warning. Members that count each other in a meeting get the same mean,
and hold the same bits unless they are warned. A start is refused only after a complete end.
"""

import asyncio
import logging
import zlib
from contextlib import contextmanager
from dataclasses import replace
from functools import cache, partial
from itertools import combinations, count
from string import ascii_lowercase

import numpy as np

from p2pfl.errors import RunError, StateError
from p2pfl.loop.background.runtime import RUNTIME
from p2pfl.sim.loop import HOST
from p2pfl.sim.threads import sleep
from tests.loop import epochs
from tests.loop.digits import SIZE, Digits, loss_of
from tests.loop.programs import Loops
from tests.sim.backups import forget_identity
from tests.sim.mishaps import check_disk, checked, conditions_of, pick
from tests.sim.troubles import Troubles

FAULTS_S = 30.0
_ENDED_S = 900.0
"""A seal waits five minutes for a member that is here and does not sign."""
_EPOCHS = 8
_SWARMS = [  # each member's batches in an epoch, and its seconds for a step
    ((12, 0.35), (12, 0.35)),
    ((12, 0.35), (4, 0.5)),
    ((12, 0.35), (12, 0.35), (12, 0.35)),
    ((12, 0.25), (12, 0.7), (1, 1.0)),
    ((10, 0.4), (10, 0.4), (10, 0.4), (10, 0.4)),
]
_NEAR, _NEAR_IF_WARNED = 0.05, 0.1
"""Of what the undisturbed run takes off the loss."""


def _is_complete(host):
    result = host.disk.listing().sealed
    sealed = result and result.provenance.sealed
    return bool(sealed and sealed.is_final and not sealed.shortfall)


def play(seed):
    run = _Run(seed)
    with _warnings_to(run.mishaps.tell):
        return checked(run)


def _scripts(loops, swarm, **given):
    return {
        loops.host(name, step_s): Digits(name, len(swarm), batches, _EPOCHS, **given)
        for name, (batches, step_s) in zip(ascii_lowercase, swarm, strict=False)
    }


@cache
def _undisturbed_loss(swarm, skew, by_steps):
    loops = Loops()
    first, *others = _scripts(loops, swarm, skew=skew, by_steps=by_steps).values()
    epochs.play(loops, first, *others)
    return loss_of(first.result)


@contextmanager
def _warnings_to(tell):
    log, handler = logging.getLogger("p2pfl"), logging.Handler(logging.WARNING)
    handler.emit = lambda record: tell(f"    {HOST.get().name}: {record.getMessage()}")
    handler.addFilter(lambda record: "has given no" not in record.getMessage())  # of our tokens
    disabled = log.manager.disable
    logging.disable(logging.NOTSET)
    log.addHandler(handler)
    try:
        yield
    finally:
        log.removeHandler(handler)
        logging.disable(disabled)


class _Run:
    def __init__(self, seed):
        rng = self._rng = np.random.default_rng([seed, 0xE90C])
        swarm, skew, by_steps = pick(rng, _SWARMS), pick(rng, [0.0, 0.8]), seed % 3 == 2
        conditions = conditions_of(rng)
        if seed % 8 == 1:  # a crowd on one line; the others are far cheaper
            swarm = ((12, 0.35),) * pick(rng, [5, 6, 8, 12, 16])
            rate = len(swarm) ** 2 * pick(rng, [3e3, 3e4])
            conditions = replace(conditions, shared_bytes_per_s=rate)
        self._undisturbed = _undisturbed_loss(swarm, skew, by_steps)
        self._loops = Loops(seed, conditions, signs=seed % 2 == 0)
        self.world, self.events = self._loops.world, self._loops.events
        options = {"wait_minutes": 0.4, "checkpoint_every_s": pick(rng, [2.0, 10.0, 15.0])}
        given = {"skew": skew, "waits": rng.random() < 0.8, "by_steps": by_steps}
        self._meets = rng.random() < 0.4
        self._scripts = _scripts(self._loops, swarm, options=options, **given)
        for host, script in self._scripts.items():
            script.after_epoch = self._after_epoch
            script.before_step = partial(self._before_step, host)
        self._relay = epochs.add_host(self._loops, SIZE) if seed % 4 == 3 else None
        self._has_broken = False
        self._gossips, self._began_after = {}, {}
        self._running, self._ended = {}, set()
        self._ends, self._failures = [], []
        self._means, self._tokens = {}, count()
        self.mishaps = Troubles(self.world, rng, self._start)
        self.mishaps.story.append(f"{swarm} {given} meets: {self._meets}")
        self.mishaps.story.append(str(self.world.network.conditions))

    async def script(self):
        async with asyncio.TaskGroup() as self._programs:
            manager = self._programs.create_task(self.mishaps.manage_services())
            await self.mishaps.happen(FAULTS_S)
            await self._wait_for_ends(but=self.mishaps.crashing)
            manager.cancel()
            await self._wait_for_ends(but=set())
            for host, program in self._running.items():
                self._failures.append(f"the program of {host.name} does not end")
                program.cancel()
        self._check_seals()
        self._check_meetings()
        return self._failures

    async def _wait_for_ends(self, but):
        if programs := [one for host, one in self._running.items() if host not in but]:
            await asyncio.wait(programs, timeout=max(_ENDED_S - self.world.loop.time(), 0))

    # --- the programs ----------------------------------------------------------------------------

    def _start(self, host):
        if host.process is not None:  # also one that is still shutting down
            return
        if host not in self._scripts:
            self._relay()
        elif host not in self._running and (host not in self._ended or self._rng.random() < 0.2):
            self._running[host] = self._programs.create_task(self._run(host))

    async def _run(self, host):
        def program():
            RUNTIME.set(replace(RUNTIME.get(), resume=lambda: not _is_complete(host) or None))
            return self._scripts[host]()

        try:
            if script := await self._loops.run(host.name, program):
                self._ended.add(host)
                self._check_end(host, script)
        except StateError as error:
            self.mishaps.tell(f"{host.name} raises {error!r}")
            self._check_refusal(host, error)
        except (RunError, ZeroDivisionError) as error:
            self.mishaps.tell(f"{host.name} raises {error!r}")
            if "from a backup" in str(error):
                if host not in self.mishaps.restored:
                    self._failures.append(f"{host.name} is told of a backup that it has not got")
                forget_identity(host)  # as the error says
                await self._run(host)
                return
        del self._running[host]

    def _before_step(self, host):
        if host in self.mishaps.crashing:
            raise ZeroDivisionError
        if host.process is not None:
            gossip = self._gossips[host] = host.node.current_run.member.gossip
            if (batches := gossip.replica.log.batches).get(gossip.stream):
                self._began_after.setdefault(gossip.stream, dict(batches))

    def _after_epoch(self, swarm, epoch):
        habit = self._rng.random()
        if habit < 0.05:
            sleep(self._rng.uniform(0, 8))
        if self._meets:
            with swarm.together() as weights:
                token = str(next(self._tokens))
                self._means[token] = swarm.mean({token: zlib.crc32(weights), "habit": habit})
        elif habit < 0.4:
            with swarm.mixed():
                swarm.report(accuracy=habit)
        if 0.5 < habit < 0.503:
            raise ZeroDivisionError
        self._has_broken |= habit > 0.995
        return habit > 0.995

    # --- what must hold --------------------------------------------------------------------------

    def _check_end(self, host, script):
        self.mishaps.tell(f"{host.name} ends at {loss_of(script.result):.3f}: {script.end['text']}")
        if host.disk.models or not script.end["is_partial"]:
            self._failures += check_disk(host)
        if script.end["is_partial"]:
            return
        saved = host.disk.choose().saved
        sealed = saved.provenance.sealed
        if sealed is None or not sealed.is_final or saved.weights.tolist() != script.result:
            self._failures.append(f"{host.name} does not hold a sealed result")
            return
        self._ends.append((self.world.id_of(host), sealed.seal))
        names = list(sealed.seal.sites.values())
        if len(names) > len(set(names)):
            self._failures.append(f"{host.name} ends with the members {names}")
        self._check_repeats(host)
        if self._has_broken:
            return
        if script.epochs[-1:] != [_EPOCHS - 1]:
            self._failures.append(f"{host.name} has had only the epochs {script.epochs}")
        near = _NEAR_IF_WARNED if script.end["caveat"] else _NEAR
        loss, most = loss_of(script.result), (1 - near) * self._undisturbed + near * np.log(10)
        # without `wait_for`, those who never meet have runs of their own
        if loss > most and (script.waits or len(names) == script.members):
            self._failures.append(
                f"{host.name} has a loss of {loss:.3f} for {self._undisturbed:.3f}"
            )

    def _check_refusal(self, host, error):
        """The scripts are told to resume, except after a complete end, where they must ask."""
        if not (_is_complete(host) and "a finished run" in str(error)):
            self._failures.append(f"{host.name} cannot start again: {error}")

    def _check_repeats(self, host):
        """The loss seldom shows them, since the rest of so easy a run makes up for them."""
        if host not in self._gossips or (replica := self._gossips[host].replica).attempt:
            return  # a run that is taken up again counts its batches anew
        batches = {stream: count for stream, count in replica.log.batches.items() if count}
        for old, new in combinations(sorted(batches), 2):
            known = self._began_after.get(new, batches).get(old, 0)
            if old[0] == new[0] and batches[old] > known:
                self._failures.append(f"{host.name} holds {batches[old] - known} batches twice")

    def _check_seals(self):
        for node, seal in self._ends:
            for _, other in self._ends:
                is_same_run = node in other.sites and other.candidate.run == seal.candidate.run
                if is_same_run and other.model_id != seal.model_id:
                    self._failures.append(f"{seal.sites[node]} has a second complete end")

    def _check_meetings(self):
        is_warned = any("has missed a meeting" in line for line in self.mishaps.story)
        for (one, mean), (other, others_mean) in combinations(self._means.items(), 2):
            if {one, other} <= mean.keys() & others_mean.keys():
                if mean != others_mean:
                    self._failures.append(f"one meeting has the means {mean} and {others_mean}")
                elif mean[one] != mean[other] and not is_warned:
                    self._failures.append(f"one meeting has two models: {mean}")
