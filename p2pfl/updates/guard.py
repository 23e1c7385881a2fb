"""Keeps a member's wild steps out of its updates (`rules/wild.py`), and tells all members."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import NoReturn

from p2pfl.core.exchange.byzantine import CORRUPT_FACTOR
from p2pfl.core.wire.fields import REAL_MAX
from p2pfl.errors import LearnerError
from p2pfl.updates.member import Member
from p2pfl.updates.meter import Meter
from p2pfl.updates.rules.notes import Health, Note, Sizes
from p2pfl.updates.rules.wild import UsualSizes

CURE = "look for inputs or targets that are not scaled, or lower the learning rate"
_HELD_MAX = 100
"""In batches: a member that never takes a step must not keep the others from sharing."""


class WildStepsError(LearnerError):
    """A member's steps are finite, but far larger than usual."""


class Guard:
    """Runs in the thread that trains.

    Args:
        post: has the node's thread call a function.
        warn: tells the user once; any thread may call it.
    """

    def __init__(
        self,
        member: Member,
        meter: Meter,
        post: Callable[[Callable[[], None]], None],
        warn: Callable[[str], None],
    ) -> None:
        self._member = member
        self._meter = meter
        self._post = post
        self._warn = warn
        self._usual = UsualSizes()
        self._heard = deque[tuple[str, Health]]()
        self._compared: set[str] = set()
        self._held = self._latest = Sizes()
        self._read_at = self._judged_at = 0
        self._has_dropped = self._has_kept = False
        self.restart()
        member.on_note.append(self._on_note)

    @property
    def health(self) -> Health:
        """What the others are to know of this member's sound steps."""
        sizes = self._usual.sound.or_larger(self._latest)
        sizes = sizes._replace(statistics=self._latest.statistics)  # so that earlier ones fade
        return Health(_for_wire(sizes), self._usual.is_compared, self._has_dropped, self._has_kept)

    def restart(self) -> None:
        """Take note that the weights are those of the common model."""
        self._usual.allow(self._meter.restart())
        self._read_at = self._judged_at = self._member.progress.trained.batches
        self._held = Sizes()

    def on_edit(self, size: float) -> None:
        """Take the root mean square of weights that the script is known to have written itself."""
        if math.isfinite(size):
            self._usual.allow(self._meter.size_of_weights().or_larger(Sizes(weights=size)))

    def clears(self, *, can_wait: bool) -> bool:
        """Whether the steps so far may be sent; False while that depends on the others' first ones.

        Raises:
            WildStepsError: they never may; the optimizers have been reset.
        """
        usual, counted = self._usual, self._member.progress.trained.batches
        is_asked = self._take_reports()
        sizes, is_new = self._meter.read(counted - self._read_at, usual.sound)
        self._read_at, steps = counted, counted - self._judged_at
        if not math.isfinite(sizes.weights) or math.isnan(sum(sizes)):
            return True  # the update finds that, and says it better
        sizes, was_held, self._held = sizes.or_larger(self._held), any(self._held), Sizes()
        if is_new:  # the gradients so far say nothing of another layer's
            usual.allow(Sizes(sizes.gradients, sizes.errors))
        if self._member.is_alone:  # it runs its plain script, so those who come are only told
            self._has_kept |= usual.excess(sizes, steps) is not None
            usual.accept(sizes, steps)
            usual.allow(Sizes(weights=sizes.weights))
            self._judged_at = counted
            return True
        if self._has_kept:
            self._warn_of_kept(self._member.seat.name)
        has_company = len(self._member.present) > 1
        if can_wait and has_company and steps < _HELD_MAX and usual.needs_others(sizes):
            self._held = sizes
            if not was_held:
                self._tell(Health(_for_wire(sizes), False, self._has_dropped))
            return False
        if excess := usual.excess(sizes, steps):
            self._drop(sizes, *excess)
        was_dropping = usual.drops > 0
        usual.accept(sizes, steps)
        self._latest, self._judged_at = sizes, counted
        if was_dropping or is_asked:
            self._tell(self.health)
        return True

    def check_update(self, size: float) -> None:
        """Take the root mean square of the movement that is to be sent, over all weights.

        It shows a few huge values that the meter's sample has missed. Raises as `clears`.
        """
        is_large = size > self._usual.sound.weights
        if is_large and (excess := self._usual.excess(Sizes(weights=size), 0)):
            self._drop(self._latest._replace(weights=size), *excess)

    def _drop(self, sizes: Sizes, name: str, factor: float) -> NoReturn:
        self._has_dropped = True
        self._usual.drop()
        if self._meter.watch is not None:
            self._meter.watch.reset()
        self._tell(Health(_for_wire(sizes), is_sound=False, has_dropped=True))
        self._warn_of(self._member.seat.name)
        if name == "weights":
            self._warn(
                "this member's weights have grown at once, and were put back; if your script "
                "sets them on purpose, do that before its epochs, or inside swarm.together()"
            )
        raise WildStepsError(f"this member's {name} were {factor:.3g} times as large as usual")

    def _tell(self, health: Health) -> None:
        self._post(partial(self._member.publish_note, Note(health=health)))

    def _on_note(self, author: str, note: Note) -> None:
        """Runs in the node's thread, so that the warning comes after the last step too."""
        if note.health is not None:
            self._heard.append((author, note.health))
            if note.health.has_dropped:
                self._warn_of(self._member.gossip.roster.seats[author].name)
            if note.health.has_kept:
                self._warn_of_kept(self._member.gossip.roster.seats[author].name)

    def _warn_of_kept(self, name: str) -> None:
        self._warn(
            f"{name} took wild steps before another member came, and the model has them; "
            f"at that member, {CURE}, and give wait_for to have such steps dropped"
        )

    def _warn_of(self, name: str) -> None:
        self._warn(f"{name} has taken wild steps, and has dropped them; at that member, {CURE}")

    def _take_reports(self) -> bool:
        """Return whether a member has nothing to compare with; it may have missed earlier notes."""
        is_asked = False
        while self._heard:
            author, health = self._heard.popleft()
            sizes, is_sound, has_dropped, _ = health
            is_asked |= not (is_sound or has_dropped)
            seat = self._member.gossip.roster.seats.get(author)
            is_larger = sizes.gradients > CORRUPT_FACTOR * self._usual.sound.gradients > 0
            is_first = is_sound and author not in self._compared  # later, it is a rare class
            if is_first:
                self._compared.add(author)
            if seat and is_first and is_larger and self._meter.is_adaptive:
                self._warn(
                    f"the gradients of {seat.name} are over {CORRUPT_FACTOR:g} times as large as "
                    "this member's; check that both scale their data and their loss alike"
                )
            self._usual.on_report(author, health)
        return is_asked


def _for_wire(sizes: Sizes) -> Sizes:
    return Sizes._make(min(size, REAL_MAX) for size in sizes)
