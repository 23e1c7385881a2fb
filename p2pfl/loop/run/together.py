"""The script's side of a meeting, after which all present members hold the same bits.

    arrive   each sends an update, and waits until all have; then they average running statistics
    hold     each stops adding updates, and says which it has; all then add just those of any
    compare  each says which it has added; if they differ, as after a snapshot, all hold again
    mean     each brings its scores, as often as the script asks

Each of these is one call of `epochs/rules/collectives/meetings.py`. The hold keeps the bits equal
while a member that is not in the meeting trains on. After the last step, all hold the run's result
anyway.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from p2pfl.epochs.members.meetings import holding
from p2pfl.epochs.rules.collectives.meetings import Gathering, mean_of
from p2pfl.epochs.rules.model.notes import CallPart
from p2pfl.epochs.rules.model.records import pack
from p2pfl.epochs.rules.model.snapshot import CommonSnapshot
from p2pfl.epochs.rules.model.update import Stream
from p2pfl.epochs.rules.plan.phases import MemberPhase
from p2pfl.epochs.rules.plan.progress import DONE
from p2pfl.errors import ConfigError
from p2pfl.loop.background.thread import NodeThread
from p2pfl.loop.run.counter import Counter
from p2pfl.loop.run.leaving import MISPLACED_BARRIER
from p2pfl.loop.run.scoreboard import Scoreboard
from p2pfl.loop.run.scores import faults_of

_HOLDS = 3
"""In one meeting at most; a member that still has other bits is warned."""
_MISSED = (
    "this member has missed a meeting or was started again, so its best model and its patience "
    "may differ from the others'; `p2pfl export` gives the model that all end with"
)
_WITHHELD = (
    "swarm.mean: no noise covers this member's score, so it is not sent; if it is of records that "
    'need no protection, add "test": "public" to the privacy= of join'
)
_OWN_SCORE = (
    "swarm.mean: nobody here shares a score, so it returns this member's own; the members may then "
    "decide differently, and a stop or a change of the rate reveals something of that score"
)


class Together:
    """All methods run in the script's thread.

    Attributes:
        model: what the open meeting has given the script.
        has_same_model: in its latest meeting, this member has held the bits that the others did.
    """

    def __init__(self, counter: Counter, thread: NodeThread) -> None:
        self.model: Any = None
        self.has_same_model = True
        self.scoreboard = Scoreboard(counter, thread.node.clock)
        self._counter = counter
        self._lifecycle = lifecycle = counter.lifecycle
        self._thread = thread
        self._run = lifecycle.run
        self._place = lifecycle.place
        self._meetings = lifecycle.run.meetings
        self._me = lifecycle.run.member.seat.key
        self._members: Collection[str] | None = None  # of the open meeting
        self._is_ending = False  # the open meeting moves to after the last step

    @property
    def is_open(self) -> bool:
        """Whether the script is in a meeting."""
        return self._members is not None

    @contextmanager
    def meeting(self) -> Iterator[Any]:
        """See `Swarm.together`."""
        lifecycle, place = self._lifecycle, self._place
        has_left = self._check_place()
        place.meetings += 1
        first, self.has_same_model = place.call, True
        try:
            with lifecycle.checked():
                if lifecycle.has_last_batch or has_left:
                    lifecycle.end(keeps_loaded=True)
                arrival = self._arrive()
                self._is_ending = self._is_awaited_at_end(arrival)
                shown = None if lifecycle.has_ended else self._show_same_model()
                if self._is_ending and not lifecycle.has_ended:
                    lifecycle.end()
                    arrival = self._arrive()
                first = arrival.call
                if len(arrival.parts) > 1:
                    lifecycle.own.show_norm_batches(max(one.norm_batches for one in arrival.parts))
            self.model = lifecycle.own.model.held() if shown is None else shown
            yield self.model
        except BaseException:
            place.on_absence()
            raise
        finally:
            self._members = self.model = None
            place.after_meeting(first)
            if self.scoreboard.after_meeting() and self._thread.is_running:
                # or after a crash, a worse model would overwrite the file that was just saved
                self._thread.post(self._run.save_soon)
            if self._thread.is_running:
                self._thread.post(self._meetings.release)
                with lifecycle.checked():
                    lifecycle.own.after_meeting()

    def _check_place(self) -> bool:
        """Refuse a barrier that nobody else would reach; return whether it ends the run."""
        if self.is_open:
            raise ConfigError("swarm.together() is open already; leave out the inner one")
        is_common_point = self._place.may_meet or self._run.member.is_alone
        has_left = self._lifecycle.leaving.ends_run_at_barrier(is_common_point=is_common_point)
        if not (is_common_point or has_left):
            raise ConfigError(f"{MISPLACED_BARRIER}. After a break, call swarm.result() first")
        return has_left

    def _arrive(self) -> Gathering:
        lifecycle, run = self._lifecycle, self._run
        if not (lifecycle.has_ended or run.member.is_alone):
            lifecycle.settle()
            lifecycle.own.share_for_meeting()
        elif lifecycle.has_late_steps and not run.member.is_alone:
            lifecycle.load_agreed()
        kept = lifecycle.digest() if lifecycle.has_ended or lifecycle.own.has_loaded() else b""
        own = CallPart(self._me, run.value, self._place.meetings, lifecycle.own.norm_batches, kept)
        arrival = self._call(None, own)
        if len(arrival.parts) > 1 and not any(part.origin for part in (own, *arrival.parts)):
            lifecycle.own.statistics.average_with([part.member for part in arrival.parts])
        if len({part.origin for part in arrival.parts}) > 1:
            lifecycle.news.warn_once(
                "the members hold different weights in this meeting, since they have loaded "
                "different files; save them inside swarm.together(), by the score of swarm.mean()"
            )
        if any(part.meetings > own.meetings for part in arrival.parts):
            lifecycle.news.warn_once(_MISSED)
        return arrival

    def _is_awaited_at_end(self, arrival: Gathering) -> bool:
        """Whether a member has ended, and may need this one's last update to join this meeting.

        One that has skipped this point of a complete run waits at the script's last meeting
        instead. Not all members get the same answers, so they agree on this in the hold.
        """
        return any(
            one.has_ended and (self._counter.is_cut_short or not one.was_away)
            for one in arrival.answers.values()
        )

    def _show_same_model(self) -> Any:
        lifecycle, place = self._lifecycle, self._place
        # however many calls follow here, a member that turns up finds the means in their place
        first_mean = place.call.number + 2 * _HOLDS
        snapshot = None if self._run.member.is_alone else self._agree_on_model()
        while place.call.number < first_mean:
            place.after_call()
        if snapshot is None:
            lifecycle.own.put_back()
            return None
        if not self.has_same_model:
            lifecycle.news.warn_once(_MISSED)
        return lifecycle.own.show_met(snapshot)

    def _agree_on_model(self) -> CommonSnapshot | None:
        for _ in range(_HOLDS):
            snapshot = self._hold()
            if snapshot is None or self._members == [self._me] or self._place.was_left_out:
                break
            own = holding(self._me, snapshot.history.origin, snapshot.history.counts)
            parts = self._call(self._members, own).parts
            if len({(part.origin, part.held) for part in parts}) == 1:
                break
            self._lifecycle.settle()
        return snapshot

    def _hold(self) -> CommonSnapshot | None:
        """Return the model with the updates of all members here; None if the run ends first."""
        lifecycle, meetings = self._lifecycle, self._meetings
        own = lifecycle.news.ask(meetings.hold)._replace(is_ending=self._is_ending)
        parts = self._call(self._members, own).parts
        self._is_ending |= any(part.is_ending for part in parts)
        if self._is_ending:
            self._thread.post(meetings.release)
            return None
        counts: dict[Stream, int] = {}
        for author, start, updates in (held for part in parts for held in part.held):
            counts[author, start] = max(counts.get((author, start), 0), updates)
        can_be_same = own in parts and all(part.origin == own.origin for part in parts)
        if can_be_same:
            self._thread.post(partial(meetings.add_up_to, counts))
            holders = [part.member for part in parts]
            lifecycle.news.wait(
                lambda: not meetings.is_adding(holders), self._run.wait_s, in_meeting=True
            )
        snapshot = lifecycle.news.ask(self._run.member.freeze)
        self._thread.post(meetings.release)
        self.has_same_model = parts == (own,) or (can_be_same and snapshot.history.counts == counts)
        return snapshot

    def mean(self, own: CallPart) -> dict[str | None, float]:
        """Pool this member's scores with the others', and return the means by name."""
        local = own._replace(member=self._me)
        if is_withheld := own.rows and self._thread.node.config.hides_test_results:
            own = CallPart(self._me)
        standing = self.scoreboard.standing() if self.has_same_model else None
        if standing and self._thread.node.config.hides_test_results:
            standing = standing._replace(lowest=())  # `is_best` may have got its own score
        own, point = own._replace(member=self._me, standing=standing), self._place.call.point
        parts = self._call(self._members, own).parts
        names = {key: one.seat.name for key, one in self._run.progress.work.items()}
        published = mean_of(parts)
        if is_withheld:
            self._lifecycle.news.warn_once(_WITHHELD)
        if is_withheld and not any(part.rows for part in parts):
            if not self._thread.node.config.privacy.is_on:  # a script with Opacus
                self._lifecycle.news.warn_once(_OWN_SCORE)
                others = (part for part in parts if part.member != self._me)
                parts = (*others, local._replace(standing=standing))
            elif len(parts) == len(names):  # deciding by its own score would void our guarantee
                raise ConfigError(_WITHHELD)
        is_idle = self._run.plan.meets_every and not own.rows  # a trainer that does not validate
        for fault in faults_of(parts, names) if len(names) > 1 and not is_idle else ():
            self._lifecycle.news.warn_once(f"swarm.mean: {fault}")
        share, means = min(point if point <= DONE else self._run.value, DONE) / DONE, mean_of(parts)
        if self._place.was_left_out:
            parts = (*(part for part in parts if part.member != self._me), CallPart(self._me))
        self.scoreboard.on_mean(parts, names, share)
        self._thread.post(
            partial(self._run.scores.record, share, published, self.scoreboard.absent)
        )
        return means

    def _call(self, members: Collection[str] | None, own: CallPart) -> Gathering:
        """Bring a part to the script's next call, and wait for those of the others."""
        news, run = self._lifecycle.news, self._run
        gathering = news.ask(partial(self._meetings.call, self._place.call, members, own))
        news.wait(lambda: gathering.parts or run.course.phase is MemberPhase.DONE, in_meeting=True)
        gathering.parts = gathering.parts or (own,)
        self._place.after_call()
        self._members = [part.member for part in gathering.parts]
        # After a restart, the decision may have an earlier part of this member.
        # Packed, a score of NaN equals itself.
        self._place.was_left_out = pack(own) not in map(pack, gathering.parts)
        if self._place.was_left_out:
            self._place.on_absence()
            news.warn_once(_MISSED)
        # the others may have stopped early at a barrier that this member has skipped
        has_missed_end = self.scoreboard.is_late and self._lifecycle.has_ended and run.value < DONE
        for key, answer in gathering.answers.items():
            is_excused = answer.parts or answer.was_away or answer.has_ended or has_missed_end
            if not is_excused and key in run.progress.others:
                self.scoreboard.skipping.add(key)
                news.warn_once(
                    f"{run.progress.others[key].seat.name} has gone on without this call of "
                    "swarm.together() or swarm.mean(), so scores lack it, and it decides alone; "
                    "give all members the same count, and the same calls at the same epoch or step"
                )
        return gathering
