"""What nodes say to each other: frozen dataclasses, and the exchange drawn as arrows.

    initiator i                                        responder j
    Exchange(seq, age, own_steps, payload x_i)  ──►    f = c (x_i - x_j);  x_j += f
    x_i -= f                                    ◄──    Flow(f)              the usual answer
    x_i = x_j                                 ◄──    CatchUp(x_j)           i has next to no history
    nothing to do                               ◄──    CaughtUp              j had none, took x_i
    try later                                   ◄──    Busy                 j keeps too many answers
    nothing changed at j                        ◄──    Refused(reason)      other swarm, layout, ...
    x_j waits to be judged with others          ◄──    ModelReply(x_j)            and x_i waits at j

    no answer in time:
    QueryOutcome(seq)                             ──►    the stored answer, or from now on Cancelled

    Probe()                                     ──►    Ack                  are you there?
    Probe(target=k)                             ──►    j asks k for us and passes its Ack on
    Pull()                                      ──►    Model(x_j)           a newcomer's first words

Rule of the file: a packet is one body plus what every message carries: who speaks, for which run
and layout, what it has finished with, news of the members (`Rumour`), and what nodes tell people of
themselves (`NodeStatus`). A field's annotation says what is accepted of strangers (`fields.py`);
the fields travel in their order.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Annotated, TypeAlias

from p2pfl.core.codecs import Encoded
from p2pfl.core.fields import (
    address,
    codec_name,
    count,
    count_to,
    label,
    many,
    matches,
    one_of,
    optional,
    packed,
    parsed,
    raw,
    real,
    text,
)

AGE_MAX = 2**53
"""No lineage gets older: a bound that a liar cannot push an honest node beyond."""

STATUS_BYTES_MAX = 2048

Count: TypeAlias = Annotated[int, count]
Age: TypeAlias = Annotated[int, count_to(53)]
Real: TypeAlias = Annotated[float, real]
NodeId: TypeAlias = Annotated[str, matches("[0-9a-f]{8,64}")]


class Reason(StrEnum):
    """Why a packet was refused; every value is explained by `p2pfl peers` and `/v1/status`."""

    VERSION = "version"
    SWARM = "swarm"
    LAYOUT = "layout"
    MALFORMED = "malformed"
    SHAPE = "shape"
    INCARNATION = "incarnation"
    STALE_SEQ = "stale-seq"
    RATE = "rate"
    SELF = "self"
    RECIPIENT = "recipient"
    UNREACHABLE = "unreachable"
    IDENTITY = "identity"
    DENIED = "denied"
    SUSPENDED = "suspended"
    DISTANCE = "distance"
    CLIP = "clip"
    NORM = "norm"
    PROOF = "proof"
    EQUIVOCATION = "equivocation"
    KEY = "key"
    CLOCK = "clock"


class Status(StrEnum):
    """What is believed of a member."""

    ALIVE = "alive"
    SUSPECT = "suspect"
    DEAD = "dead"


@dataclass(frozen=True, slots=True)
class Rumour:
    """News of one member; a later (incarnation, refutation) overrules an earlier one.

    Attributes:
        node: id of the member spoken of.
        addresses: where it can be reached, best first, as `host:port`.
        incarnation: how often it was started.
        refutation: how often, since then, it had to say that it is alive.
        own_steps: local steps it has taken itself, newest known.
    """

    node: NodeId
    addresses: Annotated[tuple[str, ...], many(address, 8)]
    status: Annotated[Status, one_of(Status)]
    incarnation: Count
    refutation: Count = 0
    own_steps: Count = 0


@dataclass(frozen=True, slots=True)
class SignedDigest:
    """What a node signed of one snapshot: two that differ for one seq convict it.

    Attributes:
        node: who says so: the fingerprint of the key in `proof`.
        incarnation, seq, age: as in `Packet` and `Exchange`.
        digest: (32 bytes) of the payload.
        proof: (96 bytes) the public key, and its signature; see `core.trust`.
    """

    node: NodeId
    incarnation: Count
    seq: Count
    age: Age
    digest: Annotated[bytes, raw(32)]
    proof: Annotated[bytes, raw(96)]


@dataclass(frozen=True, slots=True)
class Revocation:
    """A node that may not take part any more, says whoever admits nodes to the swarm.

    Attributes:
        node: who is denied.
        at: since when, Unix seconds; for people to read.
        proof: (64 bytes) signature of the swarm's admission key; see `core.trust`.
    """

    node: NodeId
    at: Count
    proof: Annotated[bytes, raw(64)]


@dataclass(frozen=True, slots=True)
class NodeStatus:
    """What one node says of itself, for people to look at; others pass it on (`core.status`).

    It is hearsay: whoever passes it on may have changed it.

    Attributes:
        node: who says so.
        incarnation: how often it was started.
        version: grows with every state of this incarnation.
        ago_s: how old the state was when this packet was packed; ages add up from hop to hop, and
            clocks are never compared.
        values: packed by `wire.pack_values`.
    """

    node: NodeId
    incarnation: Count
    version: Count
    ago_s: Real
    values: Annotated[bytes, packed(STATUS_BYTES_MAX)]


@dataclass(frozen=True, slots=True)
class Exchange:
    """Average with me: here is my model, encoded.

    Attributes:
        seq: number of this exchange within the sender's incarnation.
        age: local steps in the longest lineage mixed into the model.
        own_steps: local steps the sender took itself.
        cycle_steps: the sender's K, to count its steps in cycles.
        residence_s: how long the snapshot rested before it left.
        lag_cycles: own cycles the sender expects to take before it applies the answer.
        weight: share of its model the sender has set aside for this exchange; the mixing weight
            is at most that.
        clip: the sender takes no flow of a model farther away than this: in robust mode the
            difference is shortened to it, else nothing more flows; 0 is no bound.
        digest, proof: what makes it a `SignedDigest`; empty where nothing is signed.
    """

    seq: Count
    age: Age
    own_steps: Count
    cycle_steps: Count
    residence_s: Real
    lag_cycles: Real
    weight: Real
    payload: Encoded
    clip: Real = 0.0
    digest: Annotated[bytes, raw(0, 32)] = b""
    proof: Annotated[bytes, raw(0, 96)] = b""


@dataclass(frozen=True, slots=True)
class QueryOutcome:
    """What became of my exchange `seq`?"""

    seq: Count


@dataclass(frozen=True, slots=True)
class Probe:
    """Are you there? With a target: is that member there, as you see it?"""

    target: Annotated[str | None, optional(matches("[0-9a-f]{8,64}"))] = None


@dataclass(frozen=True, slots=True)
class Pull:
    """Give me your model; I have no history."""

    codec: Annotated[str, codec_name] = "float32"


@dataclass(frozen=True, slots=True)
class Flow:
    """I added `payload` to my weights; subtract the same from yours."""

    seq: Count
    age: Age
    weight: Real
    staleness: Real
    payload: Encoded


@dataclass(frozen=True, slots=True)
class ModelReply:
    """Nothing flowed: I keep your model to judge it with others; here is mine for the same."""

    seq: Count
    age: Age
    own_steps: Count
    payload: Encoded


@dataclass(frozen=True, slots=True)
class CatchUp:
    """You have next to no history: take my weights, I did not mix yours."""

    seq: Count
    age: Age
    payload: Encoded


@dataclass(frozen=True, slots=True)
class CaughtUp:
    """I had next to no history: I took your weights; nothing for you to do."""

    seq: Count


@dataclass(frozen=True, slots=True)
class Cancelled:
    """Your exchange never took effect here, and never will."""

    seq: Count


@dataclass(frozen=True, slots=True)
class Busy:
    """Not now; nothing changed."""

    retry_after_s: Real


@dataclass(frozen=True, slots=True)
class Refused:
    """No, and nothing changed."""

    reason: Annotated[Reason, one_of(Reason)]
    detail: Annotated[str, text(512)] = ""


@dataclass(frozen=True, slots=True)
class Ack:
    """I am here."""

    age: Age
    own_steps: Count


@dataclass(frozen=True, slots=True)
class Model:
    """My weights; `payload` is None while I have no history either."""

    age: Age
    payload: Encoded | None


Request: TypeAlias = Exchange | QueryOutcome | Probe | Pull
Reply: TypeAlias = Flow | ModelReply | CatchUp | CaughtUp | Cancelled | Busy | Refused | Ack | Model
Body: TypeAlias = Request | Reply


@dataclass(frozen=True, slots=True)
class Packet:
    """One message on its way.

    Attributes:
        swarm: name of the swarm; only nodes of one swarm mix.
        layout: digest of the model's layout.
        sender: the speaker's node id.
        recipient: the node id it is meant for, "" for whoever is there: addresses change hands.
        address: where the speaker serves, `host:port`; an unspecified host (`0.0.0.0`, `::`) is
            replaced on arrival by the address the packet came from.
        name: what the speaker calls itself; others may have the same name.
        incarnation, refutation: of the speaker, as in `Rumour`.
        floor: the speaker has finished with all its exchanges with the receiver below this seq.
        rumours: news of other members.
        statements: what others signed lately, so that who contradicts itself is found out.
        denials: who may not take part any more.
        told: what nodes say of themselves, the sender included.
    """

    swarm: Annotated[str, text(64)]
    layout: Annotated[str, matches("[0-9a-f]{16}")]
    sender: NodeId
    address: Annotated[str, address]
    incarnation: Count
    body: Body
    recipient: Annotated[str, matches("([0-9a-f]{8,64})?")] = ""
    name: Annotated[str, label(64)] = ""
    refutation: Count = 0
    floor: Count = 0
    own_steps: Count = 0
    rumours: Annotated[tuple[Rumour, ...], many(parsed(Rumour), 64)] = ()
    digests: Annotated[tuple[SignedDigest, ...], many(parsed(SignedDigest), 16)] = ()
    revocations: Annotated[tuple[Revocation, ...], many(parsed(Revocation), 16)] = ()
    statuses: tuple[NodeStatus, ...] = ()


def payload_of(body: Body | None) -> Encoded | None:
    """The encoded vector that travels behind the header, if this body has one."""
    return getattr(body, "payload", None)


def mismatch(
    swarm: str, layout: str, their_swarm: str | None, their_layout: str | None
) -> Refused | None:
    """Why a node of `their_swarm` and `their_layout` cannot mix with ours; None is not known
    yet."""
    if their_swarm is not None and their_swarm != swarm:
        return Refused(Reason.SWARM, f"other swarm '{their_swarm}' instead of '{swarm}'")
    if their_layout is not None and their_layout != layout:
        return Refused(Reason.LAYOUT, f"other model (layout {their_layout} instead of {layout})")
    return None


def unreachable_reply(onward: Packet, asker: str) -> Packet:
    """What a relay answers `asker` when the member it asked on its behalf did not answer.

    Always the same sentence: why is the relay's business, and would tell whoever chooses the
    targets what there is at an address.
    """
    refused = Refused(Reason.UNREACHABLE, "that member did not answer")
    return replace(onward, recipient=asker, floor=0, rumours=(), statuses=(), body=refused)
