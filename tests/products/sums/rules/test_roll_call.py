"""The roll call gives all sites the same roster, or lets none that was deceived finish."""

from functools import partial

import msgpack
import numpy as np
import pytest

from p2pfl.core.replication.documents import Document
from p2pfl.errors import SumError
from p2pfl.products.sums.rules import roll_call
from p2pfl.products.sums.rules.roll_call import ROLL, RollCall

NAMES = ("north", "south", "west")


class Board:
    """Nodes that see each other's documents; a node's id begins with the name that it claims."""

    def __init__(self, *nodes, seed=0):
        self.nodes, self.saved, self.published = {}, {}, {}
        self._random_bytes = np.random.default_rng(seed).bytes
        for node in nodes or NAMES:
            self.start(node)

    def __getitem__(self, node):
        return self.nodes[node]

    def start(self, node, swarm="study", sites=NAMES):
        self.nodes[node] = RollCall(
            swarm=swarm,
            me=node,
            name=node.partition("-")[0],
            sites=sites,
            saved=self.saved.get(node),
            save=partial(self.saved.__setitem__, node),
            random_bytes=self._random_bytes,
        )

    def step(self, node, sees=None):
        held = [
            Document(author, ROLL.name, 1, len(data), data, b"", 0)
            for author, data in self.published.items()
            if sees is None or author in sees
        ]
        self[node].advance(held)
        self.published[node] = self[node].document()

    def settle(self, *nodes, sees=None):
        for _ in range(4):
            for node in nodes or list(self.nodes):
                self.step(node, sees)
        return self

    def read_out(self):
        for speaker in self.nodes:
            for listener in self.nodes.keys() - {speaker}:
                self[listener].confirm(speaker.partition("-")[0], self[speaker].standing().digits)
        return self

    def stages(self):
        return {one.standing().stage for one in self.nodes.values()}

    def secret_shown_by(self, node):
        return msgpack.unpackb(self.published[node])[1][3]


def test_a_site_has_its_roster_only_after_the_digits_of_every_other():
    board = Board().settle()
    assert len({one.standing().digits for one in board.nodes.values()}) == 3
    board["north"].confirm("south", board["south"].standing().digits)
    assert board["north"].names is None
    assert board["north"].standing().unconfirmed == ["west"]
    board.read_out()
    assert all(one.names == {name: name for name in NAMES} for one in board.nodes.values())


def test_no_secret_is_shown_while_a_site_is_missing_or_the_list_cannot_be_saved():
    board = Board("north", "south").settle()
    assert board["north"].standing().missing == ["west"]
    assert not board.secret_shown_by("north")
    board.start("west")
    board.step("west", sees=())

    def refuse(roll):
        raise OSError

    board["north"]._save = refuse
    with pytest.raises(OSError):
        board.step("north")
    assert not msgpack.unpackb(board["north"].document())[1][3]


@pytest.mark.parametrize(
    ("site", "digits", "sentence"),
    [
        ("south", "12345", "has 6 digits"),
        ("south", "١٢٣٤٥٦", "has 6 digits"),
        ("south", "west", "not the digits of south"),
        ("south", "north", "not the digits of south"),
        ("north", "north", "another site: south and west"),
    ],
)
def test_other_digits_are_refused(site, digits, sentence):
    board = Board().settle()
    heard = board[digits].standing().digits if digits in NAMES else digits
    with pytest.raises(SumError, match=sentence):
        board["north"].confirm(site, heard)
    assert board["north"].standing().confirmed == []


def with_swapped_ids(seed):
    """The host shows north its own nodes as the others, and south its own node as north."""
    board = Board(*NAMES, "north-host", "south-host", "west-host", seed=seed)
    for side in (("north", "south-host", "west-host"), ("north-host", "south", "west")):
        board.settle(*side, sees=side)
    return board


def test_a_host_that_swaps_ids_is_noticed():
    board = with_swapped_ids(0)
    assert board.stages() == {"reading"}
    for listener, speaker in (("north", "south"), ("south", "north")):
        with pytest.raises(SumError, match="somebody poses as a site"):
            board[listener].confirm(speaker, board[speaker].standing().digits)


def test_swapped_ids_pass_only_as_often_as_a_guess(monkeypatch):
    monkeypatch.setattr(roll_call, "DIGITS", 1)
    boards = map(with_swapped_ids, range(200))
    passed = sum(
        one["north"]._digits_of("south") == one["south"]._digits_of("south") for one in boards
    )
    assert 8 <= passed <= 34


def test_a_list_and_its_digits_survive_a_restart_and_never_take_another_node():
    board = Board().settle()
    digits = board["north"].standing().digits
    board.start("north")
    board.start("south-2")
    del board.published["south"]
    board.settle("south-2", "north")
    assert board.saved["north"].ids["south"] == "south"
    assert board["north"].standing().stage == "stopped"
    board.step("north", sees=())
    assert board["north"].standing().digits == digits


def test_a_secret_that_does_not_fit_its_commitment_stops_the_roll_call():
    board = Board()
    for node in NAMES:
        board.step(node, sees=())
    form, entry = msgpack.unpackb(board.published["south"])
    board.published["south"] = msgpack.packb((form, (*entry[:3], bytes(32))))
    board.settle("north", "west")
    assert "south has changed its secret" in board["north"].standing().text
    assert not board["north"].standing().digits


def test_a_name_that_is_claimed_twice_stops_all_until_one_person_starts_again():
    board = Board("south-wrong", "south", "north").settle()
    board.start("west")
    assert board.settle().stages() == {"stopped"}
    assert "more than one node calls itself south" in board["north"].standing().text
    del board.nodes["south-wrong"]
    board["north"].start_again()
    assert board.settle().read_out().stages() == {"complete"}


def test_a_site_that_has_shown_its_secret_starts_again_only_for_its_own_people():
    board = Board().settle()
    shown = {name: board.secret_shown_by(name) for name in NAMES}
    board["north"].start_again()
    board.settle()
    assert "started again at north" in board["south"].standing().text
    assert board.secret_shown_by("south") == shown["south"]
    with pytest.raises(SumError, match="has stopped"):
        board["south"].confirm("west", "123456")
    for name in ("south", "west"):
        board[name].start_again()
        board.settle()
    assert board.read_out().stages() == {"complete"}
    assert not any(board.secret_shown_by(name) == shown[name] for name in NAMES)


def test_a_stranger_cannot_undo_a_complete_roll_call():
    board = Board().settle().read_out()
    board.start("south-stranger")
    board["south-stranger"].start_again()
    board.settle()
    assert board["north"].names == {name: name for name in NAMES}
    assert "Since then, it was started again at south" in board["north"].standing().text


def test_an_amended_study_asks_only_for_the_digits_of_new_nodes():
    board = Board().settle().read_out()
    board.published.clear()
    del board.nodes["west"]
    for node in ("north", "south", "west-new"):
        board.start(node, swarm="amended")
    board.settle()
    assert board["north"].standing().unconfirmed == ["west"]
    assert board["west-new"].standing().unconfirmed == ["north", "south"]


@pytest.mark.parametrize(
    "data", [b"junk", msgpack.packb((1, (0, "south", b"", b""))), b"\x92\x02\x00"]
)
def test_a_malformed_entry_claims_no_name(data):
    board = Board()
    board.published["stranger"] = data
    assert board.settle().stages() == {"reading"}
