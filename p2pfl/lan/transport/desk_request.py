"""Client for `POST /v1/desk`, by which a command asks a node on another device.

The request is a JSON list of the question's kind and its text. The response has an empty line for
each second that the node works, then one line of JSON, and after an export the model's file.
"""

from __future__ import annotations

import json
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, BinaryIO

import aiohttp

from p2pfl.errors import ConfigError, NetworkError
from p2pfl.lan.transport.forward_proxy import ProxyError
from p2pfl.lan.transport.outgoing import connection_error
from p2pfl.lan.transport.status_request import STATUS_BYTES, read_body, session
from p2pfl.support.text import one_line

if TYPE_CHECKING:
    from p2pfl.lan.credentials.certificates import Credentials

DESK_PATH = "/v1/desk"
MODELS, EXPORT = "models", "export"
"""The kinds of question besides those that a state directory takes."""
SIGN_OF_LIFE_S = 1.0
_CONNECT_S, _SILENT_S = 5.0, 60.0
_ERROR_BYTES = 300


class NotAskedError(NetworkError):
    """The node has not taken the question, so it can be asked again."""


class NoAnswerError(NetworkError):
    """The connection has ended before the answer did, so the question may have taken effect."""


async def ask_member(
    address: str,
    credentials: Credentials | None,
    kind: str,
    question: str,
    file: BinaryIO | None = None,
) -> dict[str, Any]:
    """Ask the node at an address, and return its answer, whose values are untrusted.

    Args:
        file: takes the bytes that follow the answer, in place of its content.

    Raises:
        ConfigError: the node refuses, or takes no questions.
        NotAskedError, NoAnswerError: the texts continue a sentence that names the node.
    """
    url = f"{'http' if credentials is None else 'https'}://{address}{DESK_PATH}"
    timeout = aiohttp.ClientTimeout(sock_connect=_CONNECT_S, sock_read=_SILENT_S)
    try:
        async with (
            session(credentials, _CONNECT_S) as client,
            client.post(
                url,
                json=[kind, question],
                allow_redirects=False,
                timeout=timeout,
                read_bufsize=STATUS_BYTES,
            ) as response,
        ):
            await _check_status(response)
            while (line := await response.content.readline()) == b"\n":
                pass
            if file is None:  # an unread connection is closed slowly, and outlasts the command
                await read_body(response)
            else:
                file.truncate(file.seek(0))
                async for piece in response.content.iter_any():
                    file.write(piece)
            return _answer_in(line)
    except ProxyError as error:
        raise NotAskedError(f"is not reached through the proxy: {error}") from None
    except (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError) as error:
        raise NotAskedError(f"is not reached: {connection_error(error)}") from None
    except ConfigError:
        raise
    except TimeoutError:
        raise NoAnswerError(f"was silent for {_SILENT_S:g} s") from None
    except aiohttp.ClientError, aiohttp.http.HttpProcessingError, ConnectionError, ValueError:
        raise NoAnswerError("has ended the connection") from None


async def _check_status(response: aiohttp.ClientResponse) -> None:
    if response.status in (HTTPStatus.NOT_FOUND, HTTPStatus.METHOD_NOT_ALLOWED):
        raise ConfigError(
            "its release takes no command from another device; upgrade it, name another member, "
            "or type the command there"
        )
    if response.status != HTTPStatus.OK:
        text = (await response.content.read(_ERROR_BYTES)).decode(errors="replace").strip()
        raise ConfigError(one_line(f"it answers {response.status}: {text}"))


def _answer_in(line: bytes) -> dict[str, Any]:
    try:
        reply = json.loads(line)
    except ValueError, RecursionError:
        reply = None
    match reply:
        case {"answer": dict(answer)}:
            return answer
        case {"refusal": str(why)}:
            raise ConfigError(one_line(why))
        case {"again": True}:
            raise NotAskedError("is still changing its model")
    raise NoAnswerError("has given no whole answer")
