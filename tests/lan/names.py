"""A resolver for tests, which asks no name server."""

from __future__ import annotations

import socket

import pytest

from p2pfl.lan.addresses import numeric_host


def resolve_only(monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
    """From now on, only the names that are put into the returned table resolve."""
    names: dict[str, str] = {}
    system = socket.getaddrinfo

    def getaddrinfo(host, *args, **options):
        if numeric_host(host) is None and host not in names:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return system(names.get(host, host), *args, **options)

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    return names
