"""Every field that a node sends, with the words in which users are told of it.

Enter a new field under the claim that covers it. If there is none, add one, and put its words into
"What is sent" of docs/node.md and into `products/study/screen.py`. `PROTOCOL` is only for what says
nothing of a site or its data by itself.
"""

import re
from typing import NamedTuple


class Claim(NamedTuple):
    """`on_screen` is a regular expression, for the screens of sites that send one of `fields`."""

    in_manual: str
    on_screen: str
    fields: set[str]


def names(text):
    """Read "Flow: seq age" as `Flow.seq` and `Flow.age`."""
    parts = re.split(r"(\w+):", text)
    kinds = zip(parts[1::2], parts[2::2], strict=True)
    return {f"{kind}.{name}" for kind, listed in kinds for name in listed.split()}


def claim(in_manual, on_screen, fields):
    return Claim(in_manual, on_screen, names(fields))


ROWS = claim(
    "number of training rows",
    "number of rows",
    """
        Packet: samples
        Receipt: rows
        Site: rows
        Statement: rows
        Summary: rows
        extension: mass
        """,
)
CLAIMS = [
    ROWS,
    claim(
        "trained weights",
        "weights",
        """
        CatchUp: payload
        Copied: payload
        CopyModel: payload
        Exchange: clip payload
        Flow: payload
        Model: payload
        ModelReply: payload
        Proposal: shift
        ShareUpdates: payload
        SharedUpdates: payload
        status: distance sketch
        extension: first present
        """,
    ),
    claim("a checksum of its rows", "weights", "extension: sources"),
    claim("second moments", "second moments", "extension: moments"),
    claim(
        "name, address",
        "name, address",
        """
        Findings: site
        Packet: address name
        Receipt: name
        Rumour: addresses
        Site: name
        Statement: name
        Summary: site
        status: name
        """,
    ),
    claim("when its certificate expires", "certificate", "status: certificate_until"),
    claim("each copy of a member", "name, address", "status: refused_copies"),
    claim(
        "settings",
        "settings",
        """
        Packet: is_metered rate_limit
        extension: weighting
        fact: began fault_model signed statistics study task version weighting
        status: code plan_left topology version
        """,
    ),
    claim(
        "when and how fast",
        "when and how fast",
        """
        Ack: own_steps
        Estimate: trainers
        Offer: trainers
        Exchange: cycle_steps own_steps
        ModelReply: own_steps
        Packet: bandwidth own_steps quiet_s
        Rumour: own_steps
        Statement: has_given_up is_finished is_paused
        extension: data denied load pace retired stalls time
        fact: bytes_sent counted limited_by missed retired since trained
        status: bytes_in bytes_out cycle_s cycles downloaded own_steps recent recent_ago_s staleness
            overloaded state throttled
        """,
    ),
    claim(
        "steps that it plans",
        "steps that it plans",
        "fact: short steps status: epochs",
    ),
    claim(
        "privacy budget",
        "privacy budget",
        "Packet: budget_left fact: delta epsilon test status: budget_left epsilon_spent",
    ),
    claim("training loss", "training loss", "status: loss"),
    claim(
        "scores",
        "model's (overall )?score",
        """
        Measure: name value
        Receipt: loss scores
        status: accuracy alarm best own_accuracy scored_model serves test test_loss
        """,
    ),
    claim("number of test rows", "held-out rows", "Receipt: test_rows"),
    claim("optimizer", "optimizer", "status: optimizer"),
    claim(
        "learning rate",
        "its learning rate and",
        "extension: rate swarm_rate status: learning_rate peak_rate peak_steps",
    ),
    claim("rows of each class", "rows of each class", "extension: classes away teacher"),
    claim("has decayed", "has decayed", "extension: idle level"),
    claim("size of its updates", "size of its updates", "status: update_norm"),
    claim("point the swarm's way", "point the swarm's way", "extension: alike"),
    claim(
        "description of the model",
        "description of the model",
        """
        CategorySummary: kind levels name
        NumberSummary: kind name
        Offer: spec
        Refused: description
        Summary: columns label left_out negative reasons
        document: spec summary
        extension: batchnorm
        status: batchnorm
        extension: settings
        """,
    ),
    claim("counts, means", "counts and means", "NumberSummary: groups"),
    claim("spread", "sum of squares", "NumberSummary: squares"),
    claim("bounds", "Bounds", "Summary: high low"),
    claim("fingerprints", "fingerprint", "Summary: sketches"),
    claim(
        "with the label and over time",
        "with the label and changes over time",
        "Findings: drifts profile",
    ),
    claim("histograms", "histogram", "Findings: noised"),
    claim("trains alone", "trains alone", "Findings: scores"),
    claim("calibration", "calibration", "Answer: tally Receipt: figures fact: calibration"),
]
PROTOCOL = names("""
    Ack: age
    Answer: candidate number receipt
    Busy: retry_after_s
    Cancelled: age seq
    Candidate: age at ending era layout members model number run sites swarm unsigned
    CatchUp: age seq
    CaughtUp: seq
    Collection: age progress routes
    Copied: held
    CopyModel: count model start
    Estimate: age asked_at_age model proposer
    Offer: age made_at model
    Exchange: age digest lag_cycles proof residence_s seq weight
    Findings: version
    Flow: age mass_ratio seq staleness weight
    Holding: author name received version
    Model: age
    ModelReply: age seq
    NodeStatus: ago_s incarnation node values version
    Offer: generation is_pinned names_all sites version
    Packet: body capabilities digests extensions floor incarnation layout recipient refutation
        revocations rumours sender statuses swarm
    Piece: age_s author data name proof size start version
    Probe: target
    Proposal: base candidate drafts shift_at
    Pull: codec part
    QueryOutcome: seq
    Receipt: candidate facts model node proof
    Refused: detail reason
    Route: site via
    Rumour: incarnation node refutation status
    Seal: candidate receipts
    ShareUpdates: most_bytes
    SignedDigest: age digest incarnation node proof seq
    Site: node
    Statement: answer ending generation has_data is_urgent layout members met proposal result run
        wants collection estimate leans takes_offers offer
    Summary: is_withheld version
    Sync: digest inventory pieces compressed
    Synced: digest inventory pieces compressed
    document: ends findings run
    extension: degree directory experiment mean origin reach run trainers values wait
    status: age clock_ms has_lost_start moment
    """)
