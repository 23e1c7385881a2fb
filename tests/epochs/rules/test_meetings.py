"""Calls under random delays, crashes, sleep, splits, late members and wrong suspicions."""

from collections import deque
from itertools import permutations

import numpy as np
import pytest

from p2pfl.epochs.rules.collectives.meetings import NEVER, Board
from p2pfl.epochs.rules.model.notes import Call, CallPart

CALLS = 6


class Members:
    def __init__(self, seed):
        self.rng = rng = np.random.default_rng(seed)
        self.keys = keys = list("abcde"[: rng.integers(2, 6)])
        self.boards = {key: Board(key) for key in keys}
        self.lines = {pair: deque() for pair in permutations(keys, 2)}
        self.decided = {key: {} for key in keys}
        self.gatherings = {}
        self.unheard = set()  # pairs of author and receiver
        self.asleep, self.dead = set(), set()

    def turn(self, now):
        key = self.keys[self.rng.integers(len(self.keys))]
        if key in self.asleep | self.dead:
            return
        board = self.boards[key]
        heard = [one for one in self.keys if one != key and (one, key) not in self.unheard]
        for author in heard:
            line = self.lines[author, key]
            for _ in range(self.rng.integers(len(line) + 1)):
                board.on_note(author, line.popleft())
        if board.open is None and board.place != NEVER:
            self.gatherings[key] = board.begin(board.place, self.keys, CallPart(key))
        for note in board.notes(heard, now):
            for other in set(self.keys) - {key}:
                self.lines[key, other].append(note)
        if board.open is None and board.place != NEVER:
            point = board.place.point
            self.decided[key][point] = "".join(one.member for one in self.gatherings[key].parts)
            board.place = Call(point + 1) if point + 1 < CALLS else NEVER

    def disturb(self, key):
        other = self.keys[self.rng.integers(len(self.keys))]
        match self.rng.integers(7):
            case 0:
                self.dead.add(key)
            case 1:
                self.asleep ^= {key}
            case 2:
                self.unheard ^= {(key, other)}
            case 3:
                self.unheard |= {pair for pair in self.lines if key in pair}
            case 4:  # a snapshot in place of the updates
                self.lines.get((other, key), deque()).clear()
            case 5 if self.boards[key].place < Call(CALLS - 2):  # a restart, further on
                self.boards[key], point = Board(key), self.boards[key].place.point
                self.boards[key].place = Call(point + 1)
            case 6:
                self.unheard.clear()

    def play(self, disturbed):
        for turn in range(3000):
            if turn < 100 and disturbed and self.rng.random() < 0.15:
                self.disturb(disturbed[self.rng.integers(len(disturbed))])
            if turn == 100:
                self.asleep.clear()
                self.unheard = {pair for pair in self.lines if pair[0] in self.dead}
            self.turn(turn / 20)
            if all(self.boards[key].place == NEVER for key in self.keys if key not in self.dead):
                return True
        return False


@pytest.mark.parametrize("seed", range(5))
def test_undisturbed_members_take_the_parts_of_all(seed):
    members = Members(seed)
    assert members.play([])
    everybody = dict.fromkeys(range(CALLS), "".join(members.keys))
    assert all(decided == everybody for decided in members.decided.values())


def test_every_call_ends_whoever_is_disturbed():
    assert [seed for seed in range(150) if not (one := Members(seed)).play(one.keys)] == []


@pytest.mark.extended
def test_members_that_stay_connected_decide_alike():
    for seed in range(150):
        members = Members(seed)
        assert members.play(members.keys[2:]), seed
        assert members.decided["a"] == members.decided["b"], seed
