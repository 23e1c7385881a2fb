"""Members that follow the rules of a run by epochs, with messages that a test delivers."""

import numpy as np

from p2pfl.epochs.rules.local.author import Author
from p2pfl.epochs.rules.local.pieces import Pieces
from p2pfl.epochs.rules.model.records import pack
from p2pfl.epochs.rules.model.replica import CommonReplica
from p2pfl.epochs.rules.model.snapshot import History, digest_of
from p2pfl.epochs.rules.model.update import Change, LogEntry, pack_update
from p2pfl.epochs.rules.network.gossip import UpdateSpreader
from p2pfl.epochs.rules.network.link import unpack_message
from p2pfl.epochs.rules.plan.seats import Seat, SeatTable

NO_STATISTICS = np.empty(0, np.float32)


def finish(work):
    try:
        while True:
            next(work)
    except StopIteration as done:
        return done.value


class Member:
    def __init__(self, number, weights, matrices=()):
        self.matrices = matrices
        self.id, self.starts = f"{number:08x}", 0
        self.rng = np.random.default_rng(number)
        history = History(digest_of(weights.tobytes()), 0, 0, ())
        self.start(finish(CommonReplica(history, weights).freezing(np.empty_like(weights))))

    def start(self, saved):
        self.saved, self.starts = saved, self.starts + 1
        self.replica = CommonReplica(saved.history, saved.weights.copy(), saved.carry)
        roster = SeatTable([Seat(self.id, self.starts, "", self.id, 1, 100)])
        self.gossip = UpdateSpreader(self.id, self.starts, self.replica, roster, self.room)
        self.gossip.run, self.downloads, self.compared = 1, 0, None
        self.load()

    def room(self):
        return np.empty_like(self.replica.weights)

    def load(self):
        self.z, self.author = self.replica.weights.copy(), Author(self.rng, self.matrices)

    def freeze(self):
        return finish(self.replica.freezing(self.room()))

    def step(self, now, scale=0.1, count=40):
        """Move at random, and publish an update; return it packed."""
        if self.gossip.is_catching_up:
            return None
        self.z += self.rng.normal(0, scale, self.z.size).astype(np.float32)
        content, move = self.author.take(Pieces([self.z]), self.replica.weights, count, 0.4)
        number = self.replica.log.counts.get(self.gossip.stream, 0) + 1
        entry = LogEntry(*self.gossip.stream, number, 1, 100, number)
        data = pack_update(entry, content)
        self.gossip.publish(Change(entry, move, NO_STATISTICS, b""), data, now)
        self.replica.add_next()
        return data

    def say(self, other, now, most_bytes=1 << 16):
        return pack(self.gossip.message_for(other.id, now, most_bytes, calls=True))

    def hear(self, other, data, now):
        gossip = self.gossip
        gossip.on_message(other.id, unpack_message(data), now)
        if gossip.download is not self.compared and gossip.download is not None:
            self.compared = gossip.download
            finish(gossip.download.comparing(self.replica.weights))
        if gossip.download is not None and gossip.download.is_whole:
            gossip.finish_download(now)
            self.downloads += 1
            self.load()
        while self.replica.waiting:
            Pieces([self.z]).add(self.replica.add_next().move)
        if gossip.needs_snapshot():
            gossip.offered = self.freeze()
            finish(gossip.offered.hashing())


def talk(a, b, now, most_bytes=1 << 16):
    """One request and its reply; return their bytes."""
    b.hear(a, request := a.say(b, now, most_bytes), now)
    a.hear(b, reply := b.say(a, now, most_bytes), now)
    return len(request) + len(reply)


def state_of(member):
    history = member.replica.history
    return history.origin, tuple(sorted(history.counts.items()))
