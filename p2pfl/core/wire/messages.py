"""The protocol's messages, as frozen dataclasses.

    initiator i                        responder j
    Exchange(seq, age, x_i)     ──►    f = c (x_i - x_j);  x_j += f
    x_i -= f                    ◄──    Flow(f)            the usual reply
    x_i = x_j                   ◄──    CatchUp(x_j)       i is far behind
    nothing to do               ◄──    CaughtUp           j was far behind and took x_i
    retry later                 ◄──    Busy               j has no capacity
    nothing changed             ◄──    Refused(reason)    other swarm, layout, ...
    buffer x_j for aggregation  ◄──    ModelReply(x_j)    j buffered x_i

    after a timeout:
    QueryOutcome(seq)           ──►    the cached reply, or Cancelled

    Probe()                     ──►    Ack                liveness check
    Probe(target=k)             ──►    Ack of k           indirect probe, relayed by j
    Pull()                      ──►    Model(x_j)         bootstraps a new node
    Sync(inventory, pieces)     ──►    Synced(the same)   spreads documents, across layouts
    CopyModel(digest, part)     ──►    Copied(part)       moves a model that is being sealed
    ShareUpdates(message)      ──►    SharedUpdates      carries the updates of a run by epochs

A `Packet` wraps one body with the sender's identity, its ack floor and piggybacked gossip. Fields
are serialised in declaration order, and their annotations validate them (`fields.py`).
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import field, replace
from enum import StrEnum
from typing import Annotated

from p2pfl.core.codecs import Encoded
from p2pfl.core.parameters.parts import UNITS_MAX
from p2pfl.core.wire.capabilities import ALL
from p2pfl.core.wire.fields import (
    ADDED,
    address,
    codec_name,
    count,
    count_to,
    flag,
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
from p2pfl.support.frozen import frozen

AGE_MAX = 2**53
"""Ages saturate here, so a byzantine peer cannot push an honest node's age out of range."""

NO_MODEL = "0" * 16
"""The layout of a member without data that has no model yet; see `introduction.py`."""

STATUS_BYTES_MAX = 2048
DESCRIPTION_BYTES_MAX = 12_000
DOCUMENTS_MAX = 256
DOCUMENT_BYTES_MAX = 1 << 20
COPY_VALUES_MAX = 1 << 20
"""Values of a frozen model in one message."""
UPDATES_BYTES_MAX = 1 << 25
"""Of one message of a run by epochs."""
BITMAP = packed(UNITS_MAX // 8)
SHAPES = packed(1 << 14)

Count = Annotated[int, count]
Age = Annotated[int, count_to(53)]
Real = Annotated[float, real]
NodeId = Annotated[str, matches("[0-9a-f]{8,64}")]
DocumentName = Annotated[str, matches("[a-z0-9-]{1,16}")]


class Reason(StrEnum):
    """Why a packet was refused."""

    VERSION = "version"
    """The peer speaks another version of the protocol."""
    SWARM = "swarm"
    """It names another swarm."""
    LAYOUT = "layout"
    """It has another model."""
    MALFORMED = "malformed"
    """The packet is no valid message."""
    SHAPE = "shape"
    """Its model has another size."""
    PARTIAL = "partial"
    """The whole model is needed: in robust mode, or once by a node that is far behind."""
    INCARNATION = "incarnation"
    """The packet is from before the peer's restart."""
    STALE_SEQ = "stale-seq"
    """It is about a finished exchange."""
    RATE = "rate"
    """The peer sends too many requests."""
    METERED = "metered"
    """Our data plan cannot afford its pull."""
    SELF = "self"
    """The sender has our own id."""
    RECIPIENT = "recipient"
    """The packet is meant for a node that had this address before."""
    UNREACHABLE = "unreachable"
    """The target of an indirect probe is unknown to us, or did not reply."""
    IDENTITY = "identity"
    """The sender uses another node's id."""
    DENIED = "denied"
    """It is revoked, or on the deny list."""
    SUSPENDED = "suspended"
    """It is banned, or has too many penalty points."""
    DISTANCE = "distance"
    """Its model is beyond the limit of robust mode."""
    CLIP = "clip"
    """Its flow is above the agreed bound."""
    NORM = "norm"
    """Its model is implausibly far away."""
    PROOF = "proof"
    """The signature is missing or wrong."""
    EQUIVOCATION = "equivocation"
    """The peer has signed two models for one exchange."""
    KEY = "key"
    """It has another key, or none."""
    CLOCK = "clock"
    """Its certificate is not valid by our clock."""


class Status(StrEnum):
    """The liveness state of a member."""

    ALIVE = "alive"
    SUSPECT = "suspect"
    DEAD = "dead"


@frozen
class Rumour:
    """A membership update; a higher (incarnation, refutation) overrides a lower one.

    Attributes:
        node: id of the member.
        addresses: where it can be reached, best first, as `host:port`.
        incarnation: how often it was started.
        refutation: how many suspicions it has refuted in this incarnation.
        own_steps: local steps it has taken itself, newest known.
    """

    node: NodeId
    addresses: Annotated[tuple[str, ...], many(address, 8)]
    status: Annotated[Status, one_of(Status)]
    incarnation: Count
    refutation: Count = 0
    own_steps: Count = 0


@frozen
class SignedDigest:
    """A node's signature on a snapshot; two different ones for one seq prove equivocation.

    Attributes:
        node: the signer, as the fingerprint of the key in `proof`.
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


@frozen
class Revocation:
    """The exclusion of a node from the swarm, signed with the admission key.

    Attributes:
        node: id of the revoked node.
        at: time of revocation in Unix seconds; informational.
        proof: (64 bytes) signature of the swarm's admission key; see `core.trust`.
    """

    node: NodeId
    at: Count
    proof: Annotated[bytes, raw(64)]


@frozen
class NodeStatus:
    """A node's self-reported status, gossiped for display (`replication/status.py`).

    It is not signed: any node that forwards it could have changed it.

    Attributes:
        node: id of the reporting node.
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


@frozen
class Holding:
    """The newest version of a document that a node has, and its bytes received so far."""

    author: NodeId
    name: DocumentName
    version: Count
    received: Count


@frozen
class Piece:
    """The bytes of a document from `start` on; the fields are those of `documents.Document`."""

    author: NodeId
    name: DocumentName
    version: Count
    size: Annotated[int, count_to(20)]
    age_s: Real
    proof: Annotated[bytes, raw(0, 96)]
    start: Count
    data: Annotated[bytes, packed(DOCUMENT_BYTES_MAX)]


Inventory = Annotated[tuple[Holding, ...] | None, optional(many(parsed(Holding), DOCUMENTS_MAX))]
Pieces = Annotated[tuple[Piece, ...], many(parsed(Piece), DOCUMENTS_MAX)]


@frozen
class Sync:
    """Request to bring two nodes' documents up to date; see `documents.py`.

    Attributes:
        digest: of the sender's documents.
        inventory: what the sender has; None until the digests are known to differ.
        pieces: of what the receiver lacks.
        compressed: both of them, for a receiver that can read that; see `compression.py`.
    """

    digest: Annotated[bytes, raw(16)]
    inventory: Inventory = None
    pieces: Pieces = ()
    compressed: Annotated[bytes, packed(DOCUMENT_BYTES_MAX), ADDED] = b""


@frozen
class Synced:
    """Reply to a `Sync`, with the same fields."""

    digest: Annotated[bytes, raw(16)]
    inventory: Inventory = None
    pieces: Pieces = ()
    compressed: Annotated[bytes, packed(DOCUMENT_BYTES_MAX), ADDED] = b""


@frozen
class Exchange:
    """Request to average models; the payload is the initiator's model.

    Attributes:
        seq: number of this exchange within the sender's incarnation.
        age: local steps in the longest lineage mixed into the model.
        own_steps: local steps the sender took itself.
        cycle_steps: the sender's K, to count its steps in cycles.
        residence_s: age of the snapshot when it was sent.
        lag_cycles: cycles the sender expects to train before it applies the reply.
        weight: share of its model that the sender reserved; bounds the mixing weight.
        clip: largest model distance that the sender accepts, 0 for any. Robust mode clips the
            difference to it; otherwise the flow is cut off.
        digest, proof: as in `SignedDigest`; empty in a swarm without signatures.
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


@frozen
class QueryOutcome:
    """Request for the outcome of the sender's exchange `seq`."""

    seq: Count


@frozen
class Probe:
    """Liveness request; with `target`, the receiver probes that member on the sender's behalf."""

    target: Annotated[str | None, optional(matches("[0-9a-f]{8,64}"))] = None


@frozen
class Pull:
    """Request for the receiver's model or a part of it, to bootstrap or resync."""

    codec: Annotated[str, codec_name] = "float32"
    part: Annotated[bytes, BITMAP] = b""


@frozen
class CopyModel:
    """Request to copy float32 values of a frozen model, in either direction.

    Attributes:
        model: its digest; see `seal.model_digest`.
        start: the first value.
        count: how many the sender asks for; 0 if it only asks how many the receiver holds.
        payload: those that the sender gives instead.
    """

    model: Annotated[bytes, raw(32)]
    start: Count
    count: Annotated[int, count_to(20)]
    payload: Encoded | None


@frozen
class Copied:
    """Reply to `CopyModel`: how many values the responder holds, and those that were asked for."""

    held: Count
    payload: Encoded | None


@frozen
class ShareUpdates:
    """Request to swap the news of a run by epochs; the payload is a packed `link.Message`.

    Attributes:
        most_bytes: about so many may the reply carry.
    """

    most_bytes: Annotated[int, count_to(22)]
    payload: Encoded


@frozen
class SharedUpdates:
    """Reply to `ShareUpdates`, with a message of the same kind."""

    payload: Encoded


@frozen
class Flow:
    """Reply: the responder added `payload` to its weights, and the initiator must subtract it.

    Attributes:
        mass_ratio: the responder's mass over the initiator's; the heavier one takes so much less
            of the flow. It travels as an extension (`masses.py`).
    """

    seq: Count
    age: Age
    weight: Real
    staleness: Real
    payload: Encoded
    mass_ratio: float = 1.0


@frozen
class ModelReply:
    """Reply: the responder buffered the model for robust aggregation and returns its own."""

    seq: Count
    age: Age
    own_steps: Count
    payload: Encoded


@frozen
class CatchUp:
    """Reply: nothing was mixed; the initiator is far behind and should take these weights."""

    seq: Count
    age: Age
    payload: Encoded


@frozen
class CaughtUp:
    """Reply: the responder was far behind and took the initiator's weights."""

    seq: Count


@frozen
class Cancelled:
    """Reply: the exchange did not take effect and never will.

    Attributes:
        age: of the responder's model, if the ages are too far apart to mix a part; else 0.
    """

    seq: Count
    age: Age = 0


@frozen
class Busy:
    """Reply: nothing changed; retry later."""

    retry_after_s: Real


@frozen
class Refused:
    """Reply: the request was refused and nothing changed.

    Attributes:
        description: of the responder's model, if the reason is its layout; see `layout_diff.py`.
    """

    reason: Annotated[Reason, one_of(Reason)]
    detail: Annotated[str, text(512)] = ""
    description: Annotated[bytes, packed(DESCRIPTION_BYTES_MAX)] = b""


@frozen
class Ack:
    """Reply to a `Probe`."""

    age: Age
    own_steps: Count


@frozen
class Model:
    """Reply to a `Pull`; `payload` is None while the responder has nothing to give."""

    age: Age
    payload: Encoded | None


Request = Exchange | QueryOutcome | Probe | Pull | Sync | CopyModel | ShareUpdates
Reply = (
    Flow
    | ModelReply
    | CatchUp
    | CaughtUp
    | Cancelled
    | Busy
    | Refused
    | Ack
    | Model
    | Synced
    | Copied
    | SharedUpdates
)
Body = Request | Reply


@frozen
class Packet:
    """The envelope of a request or reply.

    Attributes:
        swarm: name of the swarm; only nodes of one swarm mix.
        layout: digest of the model's layout.
        sender: the sender's node id.
        recipient: the intended node id, since addresses get reassigned; "" for any node.
        address: the sender's listening `host:port`; the receiver replaces an unspecified host
            (`0.0.0.0`, `::`) with the packet's source address.
        name: the sender's display name; not unique.
        incarnation, refutation: of the sender, as in `Rumour`.
        floor: acknowledges all of the sender's exchanges with the receiver below this seq.
        samples: size of the sender's training data, for `sample_weighting.py`; 0 if unknown.
        budget_left: share of its private steps that the sender has left; None without privacy.
        quiet_s: since any node was last known to be learning; see `rest.py`.
        is_metered: the sender has a data plan, and wants to be contacted rarely.
        rate_limit: the bytes per second that the sender allows itself; 0 without a limit.
        bandwidth: the bytes per second of the sender's line if it is slow, else 0; see `links.py`.
        rumours: membership updates.
        digests: recently signed by other nodes, to detect equivocation.
        revocations: of nodes excluded from the swarm.
        statuses: of the sender and other nodes.
        capabilities: of the sender, as the bits of `capabilities.Capability`.
        extensions: further fields by name, for a recipient that announced it can read them.
            Whoever reads one validates its bytes; unknown names are ignored.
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
    samples: Count = 0
    budget_left: Annotated[float | None, optional(real)] = None
    quiet_s: Count = 0
    is_metered: Annotated[bool, flag] = False
    rate_limit: Count = 0
    bandwidth: Count = 0
    rumours: Annotated[tuple[Rumour, ...], many(parsed(Rumour), 64)] = ()
    digests: Annotated[tuple[SignedDigest, ...], many(parsed(SignedDigest), 16)] = ()
    revocations: Annotated[tuple[Revocation, ...], many(parsed(Revocation), 16)] = ()
    statuses: tuple[NodeStatus, ...] = ()
    capabilities: int = ALL
    extensions: Mapping[str, bytes] = field(default_factory=dict, hash=False)


def payload_of(body: Body | None) -> Encoded | None:
    """Return the body's payload, or None if it has none."""
    return getattr(body, "payload", None)


def mismatch(
    swarm: str, layout: str, their_swarm: str | None, their_layout: str | None
) -> Refused | None:
    """Return a refusal if a peer's swarm or layout differs from ours; None values are skipped."""
    if their_swarm is not None and their_swarm != swarm:
        return Refused(Reason.SWARM, f"other swarm '{their_swarm}' instead of '{swarm}'")
    if their_layout is not None and their_layout != layout:
        text = f"other model (structure {their_layout} instead of {layout})"
        return Refused(Reason.LAYOUT, text)
    return None


def unreachable_reply(onward: Packet, requester: str) -> Packet:
    """Build a relay's reply to `requester` when the target of an indirect probe did not reply.

    The text never gives the cause, so that relays cannot be used to scan addresses.
    """
    refused = Refused(Reason.UNREACHABLE, "that member did not answer")
    return replace(
        onward, recipient=requester, floor=0, rumours=(), statuses=(), extensions={}, body=refused
    )
