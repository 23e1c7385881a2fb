"""Keeps keys, invitations and passwords out of errors and logs, wherever they were typed."""

from __future__ import annotations

import re

_DASH = r"\-\u2010-\u2015"
_GROUP = r"[0-9A-HJKMNP-TV-Z]{4}"
_PREFIX = rf"p2pfl[{_DASH} ]?(?:run|admit|invite|study)"
_REST = rf"(?:(?:\.\.\.|(?:\s|\\[nr])+)[0-9A-Z{_DASH}]+(?!\w))*"
"""What follows a line break, a space or the dots of an abbreviation."""

_KEY = re.compile(
    rf"(?P<prefix>(?i:{_PREFIX}))"
    rf"(?:(?i:[{_DASH}]?[0-9a-z]{{4}}){{3}}[0-9a-zA-Z{_DASH}]*"
    rf"|[{_DASH} ]{_GROUP}(?= {_GROUP})){_REST}"
)
_PART_OF_KEY = re.compile(
    rf"(?<![0-9A-Za-z])(?=[0-9A-F{_DASH}]{{0,40}}[G-Z])(?:{_GROUP}[{_DASH}]){{3,}}[0-9A-Z]*{_REST}"
)
"""Without its prefix, as when the shell has split a wrapped one; hexadecimal ids are spared."""
_WHOLE_KEY = re.compile(rf"(?i){_PREFIX}(?:[{_DASH}\s]{{0,8}}[0-9a-z]{{4}}){{8}}")
_NODE_KEY = re.compile(r"MC4CAQAwBQYDK2Vw[\w+/=]*")
"""The line of an Ed25519 private key in a PEM file."""
_PASSWORD = re.compile(r"(?<=://)([^\s/:@]{0,200}):[^\s/]{1,200}@")
_LOGIN_HEADER = re.compile(r"(?i)(authorization\W{1,6}b?\W?(?:basic|bearer) )[\w+/=.~-]+")
"""The `repr` of an HTTP library's error has the headers of its request."""


def redacted(text: str) -> str:
    """The text with `[hidden]` in place of each secret."""
    text = _KEY.sub(r"\g<prefix>-[hidden]", text)
    text = _PART_OF_KEY.sub("[hidden]", text)
    text = _NODE_KEY.sub("[hidden]", text)
    text = _LOGIN_HEADER.sub(r"\1[hidden]", text)
    return _PASSWORD.sub(r"\1:[hidden]@", text)


def misplaced_secret(text: str) -> str:
    """The kind of secret that a text holds, and where it belongs; empty if it holds none."""
    found = _WHOLE_KEY.search(text)
    if found is None:
        return ""
    prefix = found[0][: len("p2pfl-invite")].lower()
    if "invite" in prefix:
        return "an invitation; give it with --join"
    if "study" in prefix:
        return "an invitation to a study; give the path of its file"
    if "admit" in prefix:
        return "an admission key, which stays offline; a node takes --cert"
    return "a swarm key; give it with --key, or put it in a file for --key-file"
