"""The `authority` field that the key commands of 0.1 printed as JSON."""

from __future__ import annotations

import hashlib
from typing import TYPE_CHECKING

from cryptography.hazmat.primitives.serialization import Encoding

if TYPE_CHECKING:
    from cryptography.x509 import Certificate


def authority_digest(certificate: Certificate) -> str:
    """The SHA-256 of a swarm's certificate, in groups of four hex digits."""
    return hashlib.sha256(certificate.public_bytes(Encoding.DER)).digest().hex(" ", 2)
