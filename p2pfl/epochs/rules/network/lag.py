"""How far a node's neighbours lag behind it, and it behind them.

The first decides when a member sends its next update, and the second whether it may train or seal.
All of it is read from the neighbours' latest messages, and changes nothing.
"""

from __future__ import annotations

from enum import Enum, auto
from statistics import median_high

from p2pfl.epochs.rules.network.gossip import UpdateSpreader
from p2pfl.epochs.rules.network.link import NO_ROW, Link

_FAR_BEHIND = 16
"""In updates of one stream."""


class Delivery(Enum):
    """Which neighbours have an update; those that lack it are silent, or far behind.

    One that gets it within its window counts as having it. If most do, it has got only `TO_FEW`.
    """

    UNDER_WAY = auto()
    TO_FEW = auto()
    TO_ALL = auto()
    TO_SOME = auto()


def _neighbours(gossip: UpdateSpreader) -> list[Link]:
    return [
        one for one in gossip.links.values() if one.is_neighbour and gossip.has_same_history(one)
    ]


def delivery(gossip: UpdateSpreader, now: float, previous_at: float) -> Delivery:
    """Say how far this node's latest update has got.

    A neighbour that stalls counts as having it if it has confirmed any since `previous_at`, when
    the previous update was done with. So updates can grow, but no faster than it shows its line.
    """
    held = gossip.log.counts.get(gossip.stream, 0)
    links = _neighbours(gossip)
    lacking = [link for link in links if link.rows.get(gossip.stream, NO_ROW).held < held]
    lacking = [one for one in lacking if not (one.is_recovering and one.confirmed_at > previous_at)]
    awaited = [link for link in lacking if link.is_awaited(now)]
    if any(held - one.rows.get(gossip.stream, NO_ROW).held > one.window for one in awaited):
        return Delivery.UNDER_WAY
    if 2 * len(awaited) > len(links):
        return Delivery.TO_FEW
    # while nobody is there, updates would else grow beyond what the line can make up for later
    return Delivery.TO_SOME if len(lacking) > len(awaited) or not links else Delivery.TO_ALL


def wait_for_calls_s(gossip: UpdateSpreader, sent_at: float) -> float:
    """Return how much sooner the latest update would have arrived if every link had two ways.

    On a one-way link it waits for the next call, however small it is and however fast the line.
    """
    links = [one for one in _neighbours(gossip) if one.confirmed_at >= sent_at]
    sooner = [one.confirmed_at - one.is_one_way * max(one.given[1] - sent_at, 0) for one in links]
    return max(one.confirmed_at for one in links) - max(sent_at, *sooner) if links else 0.0


def wait_for_silent_s(gossip: UpdateSpreader, sent_at: float, now: float) -> float:
    """Return for how long the latest update has waited in vain, since its last confirmation.

    A neighbour that is silent may be stalled. If its line is slow, it is awaited next time.
    """
    confirmed_at = max((one.confirmed_at for one in _neighbours(gossip)), default=now)
    return now - confirmed_at if confirmed_at >= sent_at else 0.0


def unconfirmed(gossip: UpdateSpreader) -> int:
    """Return the batches of this node's updates that most neighbours are not known to hold."""
    links = _neighbours(gossip)
    held = [link.rows.get(gossip.stream, NO_ROW).batches for link in links]
    return max(gossip.log.batches.get(gossip.stream, 0) - median_high(held), 0) if held else 0


def staleness(gossip: UpdateSpreader, author: str, *, if_relayed: int) -> int:
    """Return the batches of this node's updates that a far neighbour lacked at its latest word.

    It is 0 for a near one: those that wait for each other's updates do not swing.
    """
    for link in gossip.links.values():
        if link.stream[0] == author and link.can_deliver:
            held = link.rows.get(gossip.stream, NO_ROW).batches
            return max(gossip.log.batches.get(gossip.stream, 0) - held, 0) if link.window else 0
    return if_relayed


def is_held_back(gossip: UpdateSpreader, now: float) -> bool:
    """Whether a neighbour asks this node to wait with its next update."""
    return any(link.said.is_backed_up for link in gossip.live_links(now))


def is_far_behind(gossip: UpdateSpreader, now: float) -> bool:
    """Whether so many updates are on their way here that steps would be of an old model."""
    most = _FAR_BEHIND + gossip.log.under_way
    for link in gossip.live_links(now):
        if _lead_of(gossip, link) > most or _has_earlier_training(gossip, link):
            return True
    # not only live links: calls time out behind the very updates that are awaited
    heeded = (link for link in gossip.links.values() if now >= link.ignored_until)
    return any(gossip.has_same_history(link) and _has_own_training(gossip, link) for link in heeded)


def _has_earlier_training(gossip: UpdateSpreader, link: Link) -> bool:
    """Whether this member has yet to train, and lacks batches that a neighbour had when they met.

    A backlog does not arrive in the order of its training, so a part of it may be worse than none.
    """
    batches = gossip.log.batches
    # one that fetches a model states the rows of that, and adds its own updates again afterwards
    rows = link.first_rows if link.said.rank is None else link.rows
    return not batches.get(gossip.stream) and any(
        min(row.batches, rows.get(one, NO_ROW).batches) > batches.get(one, 0)
        for one, row in link.first_rows.items()
    )


def _has_own_training(gossip: UpdateSpreader, link: Link) -> bool:
    """Whether a neighbour has batches of this member that it has lost in a restart.

    A step before they are back would part the two histories, and so cost a whole model on the line.
    """
    me, batches = gossip.stream[0], gossip.log.batches
    return any(one[0] == me and row.batches > batches.get(one, 0) for one, row in link.rows.items())


def _lead_of(gossip: UpdateSpreader, link: Link) -> int:
    """The most updates of one stream that a neighbour has, and this node lacks."""
    counts = gossip.log.counts
    return max((row.held - counts.get(one, 0) for one, row in link.rows.items()), default=0)


def neighbours_ahead(gossip: UpdateSpreader) -> set[str]:
    """Return the ids of those whose snapshot or updates this node lacks."""
    return {
        peer
        for peer, link in gossip.links.items()
        if peer in gossip.sources or (gossip.has_same_history(link) and _lead_of(gossip, link) > 0)
    }


def is_level(gossip: UpdateSpreader, now: float) -> bool:
    """Whether the weights have all updates that any neighbour has spoken of, or has yet to."""
    if gossip.source or gossip.replica.waiting:
        return False
    links = list(gossip.live_links(now))
    # a member that has vanished may have got its last update through to only some of the others
    has_stopped = {one.author: one.is_last for one in sorted(gossip.replica.entries.values())}
    unheard = {key for key in gossip.asks(now) if not has_stopped.get(key)}
    if any(unheard.difference(one.described, one.said.answers) for one in links if one.can_deliver):
        return False
    return all(_lead_of(gossip, link) <= 0 for link in links)
