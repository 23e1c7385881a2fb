"""A member is slow at a small part of its own usual pace, and for no other reason."""

import pytest

from p2pfl.core.exchange.step_counts import SLOW_FOR_GOOD_S, StepCounts


class Observer:
    """The counts of "me" and of its peers, which arrive after cycles of the given lengths."""

    def __init__(self, tick_s=0.25, **cycles_s):
        self.counts, self.now, self.tick_s = StepCounts("me"), 0.0, tick_s
        self.cycles_s = {"me": tick_s, "pi": tick_s} | cycles_s
        self.steps = dict.fromkeys(self.cycles_s, 0.0)
        self.ever_slow = set()

    def run(self, seconds, is_paced=False, **shares):
        """Each member takes ten steps in a cycle, at its share of the processor."""
        for _ in range(round(seconds / self.tick_s)):
            self.now += self.tick_s
            for member, cycle_s in self.cycles_s.items():
                self.steps[member] += shares.get(member, 1) * self.tick_s / cycle_s
            told = {member: 10 * int(cycles) for member, cycles in self.steps.items()}
            self.counts.observe(told["me"], told, self.now, 0.0)
            del told["me"]
            self.counts.judge(told, self.now, is_paced=is_paced)
            self.ever_slow |= self.counts.slow
        return self.counts.slow


@pytest.mark.parametrize(("me", "pi"), [(0.25, 0.25), (0.25, 4), (10, 10), (10, 30)])
@pytest.mark.parametrize("share", [0.03, 0.15])
def test_a_member_is_slow_until_it_is_back_at_half_however_long_its_steps(me, pi, share):
    swarm, long_s = Observer(me=me, pi=pi), 20 + 5 * max(me, pi)
    swarm.run(long_s)
    assert not swarm.ever_slow
    assert swarm.run(long_s + 2 * pi / share, pi=share) == {"pi"}
    assert swarm.run(long_s, pi=0.35) == {"pi"}
    assert not swarm.run(long_s)


def test_a_member_lags_from_its_first_late_count_long_before_it_is_slow():
    swarm = Observer()
    swarm.run(20)
    assert not swarm.run(2.75, pi=0.1)
    assert swarm.counts.lagging == {"pi"}


def test_a_member_that_is_starved_again_soon_is_held_to_its_old_pace():
    swarm = Observer()
    swarm.run(20)
    for _ in range(3):
        assert swarm.run(200, pi=0.1) == {"pi"}
        assert not swarm.run(6)


@pytest.mark.parametrize(
    "story",
    [
        pytest.param([{"pi": 0.02}, {"pi": 0.02}], id="always slow"),
        pytest.param([{}, {"pi": 0.4}], id="a little slower"),
        pytest.param([{}, {"pi": 0}, {"pi": 0.4}], id="a little slower after a pause"),
        pytest.param([{"pi": 30}, {}], id="a fast one falls to the observer's speed"),
        pytest.param([{"me": 0.05}, {}], id="the observer gets faster"),
        pytest.param([{}, {"me": 0.05, "pi": 0.05}, {}], id="both are starved"),
        pytest.param([{}, {"pi": 0.02, "is_paced": True}], id="the swarm sets the pace"),
    ],
)
def test_nobody_is_slow(story):
    swarm = Observer()
    for shares in story:
        swarm.run(100, **shares)
    assert not swarm.ever_slow


def test_a_member_that_pauses_to_validate_is_not_slow_and_its_speed_includes_the_pauses():
    swarm = Observer()
    swarm.run(20)
    for _ in range(6):
        swarm.run(45, pi=0)
        swarm.run(6)
    assert not swarm.ever_slow
    assert swarm.counts.speeds()["pi"] == pytest.approx(40 * 6 / 51, rel=0.2)


def test_an_observer_that_has_slept_does_not_judge_a_fellow_sleeper():
    swarm = Observer()
    swarm.run(20)
    swarm.now += 40
    swarm.run(20)
    assert not swarm.ever_slow


def test_steps_that_were_taken_while_the_own_clock_stood_still_are_no_usual_pace():
    swarm = Observer()
    swarm.run(20)
    swarm.steps["pi"] += 10_000
    swarm.run(100)
    assert not swarm.ever_slow
    assert swarm.counts.speeds()["pi"] == pytest.approx(40)


def test_a_pace_that_has_lasted_for_a_day_is_the_usual_one():
    swarm = Observer()
    swarm.run(20)
    assert swarm.run(60, pi=0.1) == {"pi"}
    swarm.now += SLOW_FOR_GOOD_S
    assert not swarm.run(60, pi=0.1)
    assert swarm.run(120, pi=0.005) == {"pi"}
