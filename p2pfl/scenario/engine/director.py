"""Schedules and applies a scenario's churn and faults.

Random churn removes only nodes that are up, and restores only those it removed. Byzantine nodes
stay up, which is the worst case, unless an event names them.

This module does not know whether nodes are simulated or real. An action that does not apply to a
node's current state is skipped, and the mark of a scripted one says so.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial

from p2pfl.core.topology import Rule
from p2pfl.scenario.engine.churn import ChurnAction, draw_nodes, initially_absent, schedule
from p2pfl.scenario.engine.injectors import INJECTORS, is_users
from p2pfl.scenario.engine.stage import Stage, Undo
from p2pfl.scenario.load import topology_rule
from p2pfl.scenario.spec import FAULTS, ChurnEvent, FaultEvent, Scenario, Who, resolve_names
from p2pfl.scenario.trace import Mark
from p2pfl.sim.faults import Link
from p2pfl.sim.world import rng_for
from p2pfl.support.registry import guarded

NEVER_S = 1e9
"""The end of a pause that lasts, since no run is longer."""

_LISTED = 6
_FIRST_HORIZON_S = 60.0


class Director:
    """Applies a scenario's churn and faults to a stage.

    Args:
        scenario: the experiment.
        stage: runs the nodes.
        announce: called with a description of each action.

    Attributes:
        marks: the actions so far, without random or traced churn.
        done: how often nodes were killed, started again and so on, by all causes.
        labels: the topology's names of the nodes.
    """

    def __init__(self, scenario: Scenario, stage: Stage, announce: Callable[[str], None]) -> None:
        self.marks: list[Mark] = []
        self.done: Counter[str] = Counter()
        self._scenario = scenario
        self._stage = stage
        self._announce = announce
        self._rng = rng_for(scenario.seed, "faults")
        self._all_nodes = range(scenario.nodes)
        self._byzantine = frozenset(scenario.byzantine)
        self._churned: dict[int, Undo] = {}
        self._ever_started = set[int]()
        self._is_random = scenario.churn.mode in ("on-off", "diurnal")
        self._planned = Counter[int]()  # the actions of churn that each node has before it
        self._starts_left = sum(event.start is not None for event in scenario.churn.events)
        self._unplanned_left = 0
        self._ending_pauses = set[int]()  # those of `_lasting` that are pauses with an end
        self._lasting: dict[int, Undo] = {}  # what ends each fault, by its place in `marks`
        self._topologies: list[FaultEvent] = []  # the changes in force, of which the last holds
        self._rules = {text: topology_rule(scenario, text) for text in scenario.topologies}
        self.labels = scenario.labels

    def connect(self) -> None:
        """Apply the scenario's per-node and per-link network settings."""
        stage = self._stage
        network = self._scenario.network
        for line in network.nodes:
            for index in self._select(line.who, self._all_nodes):
                stage.connect(index, line)
        for link in network.links:
            ends = (self._select(who, self._all_nodes) for who in (link.from_, link.to))
            sources, targets = (frozenset(map(stage.address, indices)) for indices in ends)
            stage.change(
                Link(sources, targets, link.latency_s, link.loss_probability, link.blocked)
            )

    def plan(self, horizon_s: float) -> None:
        """Schedule all events, and random churn up to the horizon, which may be infinite."""
        scenario = self._scenario
        at = self._stage.at
        if math.isinf(horizon_s) and self._is_random:
            self._plan_on(0.0)
        else:
            self._plan_churn(0.0, horizon_s)
        if self._byzantine:
            at(scenario.adversary.begins_s, self._mark_attack)
        for churn in scenario.churn.events:
            at(churn.at, partial(self._apply_event, churn))
        for event in scenario.faults.events:
            at(event.at, partial(self._inject, event))

    def _plan_on(self, since_s: float) -> None:
        until_s = 2 * since_s + _FIRST_HORIZON_S
        self._plan_churn(since_s, until_s)
        self._stage.at(until_s, partial(self._plan_on, until_s))

    def _plan_churn(self, since_s: float, until_s: float) -> None:
        scenario = self._scenario
        absent = set(initially_absent(scenario)) if self._is_random else set()
        for action in schedule(scenario, until_s, rng_for(scenario.seed, "churn")):
            if action.node in self._byzantine or action.at < since_s:
                continue
            if action.at == 0 and action.node in absent:  # chance must not start it later
                continue
            if action.at == 0:  # it is away from the beginning
                self._churned[action.node] = partial(self._stage.start, action.node)
            else:
                self._stage.at(action.at, partial(self._apply_action, action))
                self._planned[action.node] += 1

    def expects_return(self) -> bool:
        """Whether a node that is away may still be started or resumed."""
        is_churned = any(self._is_random or self._planned[index] for index in self._churned)
        return is_churned or any((self._starts_left, self._ending_pauses, self._unplanned_left))

    def expect(self, at: float, event: ChurnEvent | FaultEvent | None) -> Callable[[], None]:
        """Return what applies an event that was not planned; the caller calls it at its time.

        Args:
            event: None ends all faults that last, planned or not, but no change of topology.
        """

        def apply() -> None:
            self._unplanned_left -= 1
            if isinstance(event, ChurnEvent):
                self._starts_left += event.start is not None
                self._apply_event(event)
            elif event is not None:
                self._inject(event)
            else:
                for place in list(self._lasting):
                    self.marks[place] = replace(self.marks[place], until=at)
                    self._end(place)

        self._unplanned_left += 1
        return apply

    def start_first(self) -> list[int]:
        """Start the initial nodes and return their indices."""
        missing = {*initially_absent(self._scenario), *self._churned}
        first = [index for index in self._all_nodes if index not in missing]
        for index in first:
            self._stage.start(index)
        self._ever_started.update(first)
        return first

    def _apply_action(self, action: ChurnAction) -> None:
        """Apply one action of random or traced churn."""
        stage = self._stage
        index = action.node
        self._planned[index] -= 1
        if action.what in ("kill", "pause"):
            if not stage.is_up(index):
                return
            if action.what == "pause":
                self._churned[index] = stage.pause(index, asleep=True)
                self.done["fell asleep"] += 1
            else:
                self._churned[index] = partial(stage.start, index)
                stage.kill(index)
                self.done["killed"] += 1
        elif index in self._churned:
            if action.what == "wipe":
                stage.wipe(index)
                return
            self._churned.pop(index)()
            if index not in self._ever_started:
                self._ever_started.add(index)
                self.done["joined late"] += 1
            elif action.what == "start":
                self.done["started again"] += 1

    def _apply_event(self, event: ChurnEvent) -> None:
        stage = self._stage
        if event.start is None:
            if event.kill is not None:
                kind, text, act = "kill", "killed", stage.kill
            else:
                kind, text, act = "stop", "asked to stop", stage.stop
            honest = [index for index in self._alive() if index not in self._byzantine]
            who = self._select(getattr(event, kind), honest)
            affected = [index for index in who if stage.is_alive(index)]
            for index in affected:
                act(index)
            self.done[text] += len(affected)
        else:
            kind, text = "start", "started"
            self._starts_left -= 1
            down = [index for index in self._all_nodes if not stage.is_alive(index)]
            down = [index for index in down if index not in stage.ended]
            # named nodes may be up already; those are neither wiped nor restarted
            who = self._select(event.start, down)
            affected = [index for index in who if stage.start(index, wiped=event.lost_state)]
            for index in affected:
                self._churned.pop(index, None)
                self.done["started again" if index in self._ever_started else "joined late"] += 1
            self._ever_started.update(affected)
        missed = [index for index in who if index not in affected]
        if kind == "start" and affected:  # as in `start = "all"`
            missed = []
        mark = Mark(event.at, None, f"{self._names_text(affected)} {text}", tuple(affected), kind)
        self._mark(self._with_miss(mark, missed, is_void=not affected))

    def _inject(self, event: FaultEvent) -> None:
        """Inject a fault, and schedule its repair if it has an end."""
        if event.new_topology is not None:
            self._change_topology(event)
            return
        kind = FAULTS[event.kind]
        stage = self._stage
        among = self._all_nodes if kind.who in ("two", "islands") else self._alive()
        groups = [self._select(who, among) for who in event.who]
        missed = []
        if kind.who == "islands":
            groups = self._islands(groups)
        elif kind.who == "running":
            missed = [index for index in groups[0] if not stage.is_alive(index)]
            groups = [[index for index in groups[0] if stage.is_alive(index)]]
        # a node that is down may come back while the fault lasts; one that has ended does not
        sides = sum(not {*group} <= stage.ended.keys() for group in groups)
        is_void = sides < (2 if kind.who in ("two", "islands") else 1)
        if is_void:
            missed += [index for group in groups for index in group if index in stage.ended]
        affected = [] if kind.who == "islands" else [index for group in groups for index in group]
        listed = [self._names_text(group) for group in groups]
        figures = {"by_s": event.by_s, "cpu_percent": 100 * event.cpu_share}
        text = kind.message.format(*listed, all=" | ".join(listed), **figures)
        if event.kind == "pause":
            self.done["frozen"] += len(affected)
        undo = guarded(f"fault '{event.kind}'", INJECTORS[event.kind])(stage, event, *groups)
        self._after_fault(event)
        between = tuple(map(frozenset, groups))
        mark = Mark(event.at, event.until, text, tuple(affected), event.kind, sides=between)
        place = len(self.marks)
        self._mark(self._with_miss(mark, missed, is_void=is_void))
        if kind.until != "never":
            self._lasting[place] = partial(self._repair, event, undo, text)
        if event.until is not None and event.until < NEVER_S:
            if event.kind == "pause":
                self._ending_pauses.add(place)
            stage.at(event.until, partial(self._end, place))

    def _end(self, place: int) -> None:
        """End the fault with this place in `marks`, unless it was ended early."""
        self._ending_pauses.discard(place)
        if place in self._lasting:
            self._lasting.pop(place)()

    def _repair(self, event: FaultEvent, undo: Undo, text: str) -> None:
        guarded(f"fault '{event.kind}', at its end,", undo)()
        self._after_fault(event)
        self._announce(f"over: {text}")

    def _after_fault(self, event: FaultEvent) -> None:
        if is_users(event.kind):  # it may have changed what a user's topology rule returns
            self._rewire()

    def _change_topology(self, event: FaultEvent) -> None:
        def undo() -> None:
            self._topologies = [one for one in self._topologies if one is not event]
            self._rewire()

        self._topologies.append(event)
        rule = self._rewire()
        name = f"of {len(rule.links)} listed links" if rule.links else rule.text
        text = FAULTS[event.kind].message.format(name)
        self._mark(Mark(event.at, event.until, text, kind=event.kind))
        if event.until is not None:
            self._stage.at(event.until, partial(self._repair, event, undo, text))

    def _rewire(self) -> Rule:
        """Make the nodes choose their neighbours anew, by the topology that holds now."""
        text = self._topologies[-1].new_topology if self._topologies else None
        rule, node = self._rules[text or self._scenario.topology], self._scenario.node
        self._stage.rewire(rule, repairs=node.repair_topology)
        return rule

    def _mark_attack(self) -> None:
        """Mark the start of the attack; the byzantine nodes time it themselves."""
        adversary = self._scenario.adversary
        affected = self._scenario.byzantine
        text = f"{adversary.attack} by {self._names_text(affected)}"
        self._mark(Mark(adversary.begins_s, adversary.ends_s, text, affected, "attack"))

    def _alive(self) -> list[int]:
        return [index for index in self._all_nodes if self._stage.is_alive(index)]

    def _islands(self, groups: Iterable[Sequence[int]]) -> list[list[int]]:
        """Make the groups disjoint, and add the remaining nodes as one more island."""
        islands = []
        rest = list(self._all_nodes)
        for group in groups:
            islands.append([index for index in group if index in rest])
            rest = [index for index in rest if index not in islands[-1]]
        return [island for island in (*islands, rest) if island]

    def _select(self, who: Who, among: Sequence[int]) -> list[int]:
        if isinstance(who, tuple):
            return sorted(resolve_names(who, self._scenario.nodes, self.labels.indices))
        return draw_nodes(who, among, self._rng)

    def _names_text(self, indices: Sequence[int]) -> str:
        if len(indices) > _LISTED:
            return f"{len(indices)} nodes"
        names = self._scenario.names
        return ", ".join(self.labels.title(names[index]) for index in indices) or "nobody"

    def _with_miss(self, mark: Mark, missed: Sequence[int], *, is_void: bool) -> Mark:
        if not (missed or is_void):
            return mark
        by_state: dict[str, list[int]] = {}
        for index in missed:
            state = "still running" if mark.kind == "start" else "down"
            by_state.setdefault("ended" if index in self._stage.ended else state, []).append(index)
        why = "; ".join(f"{self._names_text(who)}: {state}" for state, who in by_state.items())
        whom = "nobody" if is_void else "not all of its nodes"
        miss = f"the {mark.kind} at {mark.at:g} s hit {whom}" + (f" ({why})" if why else "")
        return replace(mark, miss=miss, is_void=is_void)

    def _mark(self, mark: Mark) -> None:
        self.marks.append(mark)
        self._announce(mark.text)
