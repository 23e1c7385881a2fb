"""What a run by epochs tells users: how far it is, who has done what, and what has limited it."""

from __future__ import annotations

import math
from typing import Any

from p2pfl.core.plan import Plan
from p2pfl.core.results.seal import BYTES_SENT, COUNTED, LIMITED_BY, MISSED, SHORT, STEPS, Fact
from p2pfl.epochs.members.company import RunCompany
from p2pfl.epochs.members.member import EpochsMember
from p2pfl.epochs.members.quota import Quota
from p2pfl.epochs.members.start import next_run_option
from p2pfl.epochs.rules.local.deferral import STALE
from p2pfl.epochs.rules.model.notes import Counting
from p2pfl.epochs.rules.plan.progress import DONE, TimeLeft, Work
from p2pfl.epochs.rules.plan.shortfall import NOTABLE, missed_share, shortfall
from p2pfl.epochs.rules.plan.waits import ASLEEP_S
from p2pfl.node.components import Components
from p2pfl.results.seals.rules.phases import TRAINS
from p2pfl.results.seals.rules.wording import is_own_copy, limit_text
from p2pfl.results.seals.run_status import other_run_text, rough_time
from p2pfl.results.seals.sealer import Sealer
from p2pfl.support.units import count_text, list_text, size_text

_NAMED_MAX = 8


class RunStatus:
    """Call `observe` several times a second."""

    def __init__(
        self,
        node: Components,
        plan: Plan,
        member: EpochsMember,
        company: RunCompany,
        sealer: Sealer,
        quota: Quota | None,
    ) -> None:
        self._node = node
        self._plan = plan
        self._member = member
        self._company = company
        self._sealer = sealer
        self._quota = quota
        self._observed_at = node.clock()
        self._time_left = TimeLeft(node.clock())
        self._present = company.present

    def observe(self, *, is_training: bool) -> None:
        """Follow the pace; it is measured anew whenever it may have changed."""
        now, present = self._node.clock(), self._company.present
        if not is_training or present != self._present or now - self._observed_at > ASLEEP_S:
            self._time_left = TimeLeft(now)
        self._time_left.record(now, self._member.progress.work_left)
        self._observed_at, self._present = now, present

    @property
    def _limit(self) -> str:
        if self._plan.is_in_rounds:
            return "rounds"
        pace = self._member.pace
        return "line" if pace.is_cut_by_line else "distance" if pace.is_far else "processor"

    @property
    def _lost(self) -> int:
        return self._quota.lost if self._quota else 0

    def _counting(self, work: Work) -> dict[str, float | None]:
        if (found := self._member.handoff.countings.get(work.seat.key)) is None:
            return {"staleness": None, "weight": None}
        return {"staleness": round(found.staleness, 1), "weight": round(found.weight, 4)}

    def _by_name(self) -> list[Work]:
        return sorted(self._member.progress.work.values(), key=lambda one: one.seat.name)

    def shortfall(self) -> str:
        """Say who falls short if the run ends now; see `rules/plan/shortfall.py`."""
        value = self._member.progress.value()
        return list_text([text for one in self._by_name() if (text := shortfall(one, value))], 3)

    def missed(self) -> str:
        """Say who has missed much of the run, once the last updates are here; else nothing."""
        members = self._by_name()
        if len(members) == 1 or not self._member.has_stopped:
            return ""
        value = self._member.progress.value()
        shares = sorted((-missed_share(one, value), one.seat.name) for one in members)
        texts = [f"{name} {-share:.0%}" for share, name in shares if share]
        return list_text(texts, 2)

    def caveat(self) -> str:
        """Return the warning for a complete end that may be poor all the same; else nothing."""
        if others := self._company.apart.found_too_late.values():
            wait_for = "wait_for" if self._node.learner.is_loop else "--members"
            return (
                f"This member finished before it found {list_text(sorted(others))}, so its model "
                "has none of their training; start all members again, with "
                f"{wait_for} and {next_run_option(self._node)}"
            )
        final = self._sealer.final
        if final is None or final.is_partial or not (missed := self.missed()):
            return ""
        return (
            f"Members have missed part of the run: {missed}. If the members' data differ, the "
            "model may be much worse for it; score it on each member's data, or train again"
        )

    @property
    def is_doubtful(self) -> bool:
        """Whether the end is partial, or has a caveat."""
        return self._sealer.departure.is_partial or bool(self.caveat())

    def remedy(self) -> str:
        """Tell a script's user what to do after a partial end; nothing after any other."""
        final = self._sealer.final
        if final is not None and is_own_copy(final):
            return (
                "If the others have finished, `p2pfl export` on their device gives the run's "
                "result; otherwise start all members again to complete the run"
            )
        if final is not None and final.is_partial:
            return (
                "It may have forgotten what the absent knew; start all members again to complete "
                "the run, or see `p2pfl models` for earlier models"
            )
        return ""

    def facts(self) -> tuple[Fact, ...]:
        """Return what this member's receipt says of its part."""
        own, traffic = self._member.progress.own, self._node.transport.traffic
        counting = self._member.handoff.countings.get(own.seat.key, Counting())
        lost = f"{own.seat.name} lost {self._lost:,} of its {own.batches:,} steps"
        return (
            # only this member knows of them; one such receipt makes the end partial for all
            *([Fact(SHORT, lost)] if 2 * self._lost > own.batches else []),
            *([Fact(MISSED, missed)] if (missed := self.missed()) else []),
            Fact(STEPS, f"{own.batches - self._lost} {own.plan} {own.reached / DONE:.3f}"),
            Fact(BYTES_SENT, str(traffic.bytes_out)),
            Fact(LIMITED_BY, self._limit),
            Fact(COUNTED, f"{counting.staleness:.1f} {counting.weight:.3g}"),
        )

    def summary(self) -> str:
        """Say for the last line what each member has done, and what that has cost."""
        members = self._by_name()
        if len(members) == 1:
            return ""
        last = max(one.reached for one in members)
        done = [_steps_text(one, last, self._kept(one)) for one in members[:_NAMED_MAX]]
        done += [f"{len(members) - _NAMED_MAX} more"] * (len(members) > _NAMED_MAX)
        cost = limit_text(self._limit, self._node.transport.traffic.bytes_out)
        is_uneven = any(one.batches > one.plan and not one.seat.is_in_rounds for one in members)
        why = " Faster members take over steps from slower ones." if is_uneven else ""
        return f"Steps: {'; '.join(done)}.{why} This member {cost}"

    def _kept(self, work: Work) -> int:
        """A member's steps that are in the model; under a quota, the progress counts lost ones."""
        if work.seat.key == self._member.seat.key:
            return work.batches - self._lost
        final = self._sealer.final
        for receipt in final.receipts if final and work.seat.most else ():
            stated = receipt.fact(STEPS).partition(" ")[0]
            if receipt.name == work.seat.name and stated.isdecimal():
                return int(stated)
        return work.batches

    def describe(self, found: dict[str, Any], value: int, waiting: str) -> dict[str, Any]:
        """Complete the entry `progress` of the status."""
        sealing, company, epochs = self._sealer.sealing, self._company, self._member.seat.epochs
        epoch = min(value * epochs // DONE + 1, epochs)
        found |= {
            "share": value / DONE,
            "epoch": epoch,
            "epochs": epochs,
            "outlook": "",
            "members": max(sealing.members, len(company.members)),
            "steps": [
                {
                    "name": one.seat.name,
                    "steps": one.batches,
                    "plan": one.plan,
                    "at_most": one.seat.most or None,
                    "last_at": one.reached / DONE,
                    **self._counting(one),
                }
                for one in self._by_name()
            ],
            "work": self.summary(),
            "caveat": self.caveat(),
            "bytes_sent": self._node.transport.traffic.bytes_out,
            "limited_by": self._limit,
        }
        if sealing.phase not in TRAINS:
            return found
        if waiting:
            other = "" if company.course.has_begun else other_run_text(self._sealer)
            return found | {"state": "waiting", "text": waiting + other}
        sites = count_text(len(company.present), "site")
        plan = self._plan
        unit, count = ("step", plan.batches) if plan.is_by_steps else ("epoch", epochs)
        text = f"training at {sites} for {count_text(count, unit)}{other_run_text(self._sealer)}"
        outlook = self._outlook(f"{unit} {min(value * count // DONE + 1, count)} of {count}")
        return found | {"state": "training", "text": text, "outlook": outlook}

    def _outlook(self, outlook: str) -> str:
        progress, now = self._member.progress, self._node.clock()
        is_awake = now - self._observed_at <= ASLEEP_S
        if is_awake and (seconds := self._time_left.seconds(now, progress.work_left)):
            time = f"{math.ceil(seconds)} s" if seconds < 90 else rough_time(seconds)
            outlook += f", about {time} left"
        if (slowest := progress.held_back_by) is not None:
            outlook += f"; the schedule waits for {slowest.name}"
        if progress.others:
            outlook += f"; {size_text(self._node.transport.traffic.bytes_out)} sent"
        if self._member.pace.is_cut_by_line:
            outlook += ", and the line limits the updates"
        elif self._member.pace.is_far:
            outlook += ", and the distance to the others sets the pace"
        stalest = max(self._by_name(), key=lambda one: self._counting(one)["staleness"] or 0)
        if (
            found := self._member.handoff.countings.get(stalest.seat.key)
        ) and found.staleness >= STALE:
            outlook += (
                f"; the updates of {stalest.seat.name} are {found.staleness:.0f} steps stale, and "
                f"have a weight of {found.weight:.2g}"
            )
        return outlook


def _steps_text(work: Work, progress: int, kept: int) -> str:
    text = f"{work.seat.name} {kept:,} (planned {work.plan:,})"
    if kept < work.batches:
        text += f", and {work.batches - kept:,} lost"
    elif work.batches >= work.seat.most > 0:
        text += ", its limit"
    if progress - work.reached > NOTABLE * DONE:
        text += f", the last at {work.reached / DONE:.0%} of the run"
    return text
