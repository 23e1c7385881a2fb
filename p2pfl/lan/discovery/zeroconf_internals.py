"""What discovery needs of the sockets and queues inside zeroconf.

This is the only file that uses undocumented attributes of zeroconf. If a release lacks one, there
is a warning, and discovery goes on without what it was for.
"""

from __future__ import annotations

import logging
import socket
import struct
import sys
from array import array
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import cache, partial

from zeroconf import Zeroconf

log = logging.getLogger(__name__)
_warn_once = cache(partial(log.warning, "%s"))

_SO_ATTACH_FILTER = 26
_LOAD, _JUMP_IF_EQUAL, _RETURN, _INTERFACE_INDEX = 0x20, 0x15, 0x06, 0xFFFFF008
"""Of classic BPF, in linux/filter.h."""


def hear_only(zeroconf: Zeroconf, indexes: Sequence[int]) -> None:
    """Have Linux drop the packets that arrive on other interfaces than those with these indexes.

    It gives a wildcard socket the multicast of every interface on which any program has joined the
    group. `IP_MULTICAST_ALL` would end that for IPv4 only, and `SO_BINDTODEVICE` takes one device.
    """
    if sys.platform == "linux" and all(indexes):
        program = [(_LOAD, 0, 0, _INTERFACE_INDEX)]
        for index in indexes:
            program += [(_JUMP_IF_EQUAL, 0, 1, index), (_RETURN, 0, 0, 0xFFFF)]
        program.append((_RETURN, 0, 0, 0))
        code = array("B", b"".join(struct.pack("HBBI", *step) for step in program))
        option = struct.pack("HP", len(program), code.buffer_info()[0])
        with _optional("drop the packets of other interfaces"):
            for reader in zeroconf.engine.readers:
                reader.sock.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, option)


def can_send(zeroconf: Zeroconf) -> bool:
    """Whether any interface has accepted multicast."""
    is_refused = False
    with _optional("tell whether multicast is refused"):
        is_refused = not zeroconf.engine.senders
    return not is_refused


def drop_delayed_answers(zeroconf: Zeroconf) -> None:
    """Forget the answers that wait for a second; one after a goodbye would revive the node."""
    with _optional("hold back answers after its goodbye"):
        zeroconf.out_queue.queue.clear()
        zeroconf.out_delay_queue.queue.clear()


def abort_senders(zeroconf: Zeroconf) -> None:
    """Close the sockets that have just sent, which Windows's default loop never finishes."""
    with _optional("close its sockets at once"):
        for sender in zeroconf.engine.senders:
            sender.transport.abort()


@contextmanager
def _optional(purpose: str) -> Iterator[None]:
    try:
        yield
    except AttributeError as error:
        _warn_once(f"mDNS cannot {purpose}: {error}; upgrade p2pfl, or install zeroconf 0.154")
    except OSError as error:
        _warn_once(f"mDNS cannot {purpose}: {error}; --no-mdns with --peer does without mDNS")
