"""Extracts the caller, the deadline and the body from a request."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import cache, partial

from aiohttp import HttpVersion11, web
from aiohttp.http import HttpProcessingError

from node.api.auth.credentials import Credentials, Origin, parse_authorization
from node.api.context import RequestContext
from node.base.rpc.errors import RequestRefused
from node.protocols.connection.certificates import client_certificate
from node.protocols.connection.reservations import PROGRESS_BYTES
from node.protocols.http import json_input
from node.protocols.http.connection import ApiConnection
from node.protocols.http.errors import HttpRefused
from node.protocols.http.large_bodies import BodyUpload
from node.protocols.http.transfers import BodyTransfer

TIMEOUT_HEADER = "Quorumq-Timeout-Ms"
TIMEOUT_MS_MAX = 300_000


def request_context(request: web.Request, transport: asyncio.Transport) -> RequestContext:
    return RequestContext(
        origin=cache(lambda: request_origin(request, origin_of(transport))),
        credentials=partial(_credentials, request),
        is_call=True,
    )


def timeout_s(request: web.Request, default_s: float) -> float:
    """Returns how long the caller lets the broker work. Raises RequestRefused."""
    given = request.headers.get(TIMEOUT_HEADER)
    if given is None:
        return default_s
    return json_input.as_integer(given, TIMEOUT_HEADER, 1, TIMEOUT_MS_MAX) / 1000


async def receive_body(
    request: web.BaseRequest,
    bytes_max: int,
    transfer: BodyTransfer,
    new_upload: Callable[[str], BodyUpload],
) -> bytes:
    """Counts the body as it arrives, so that announcing a size takes no room from others."""
    if (request.content_length or 0) > bytes_max:
        raise _too_large(bytes_max)
    if request.content.is_eof() and request.content_length and not request.content.exception():
        transfer.reserve(request.content_length)
        return request.content.read_nowait()  # A small body arrives together with the headers.
    expects_go_ahead = request.headers.get("Expect", "").lower() == "100-continue"
    if expects_go_ahead and request.version == HttpVersion11 and request.transport is not None:
        request.transport.write(b"HTTP/1.1 100 Continue\r\n\r\n")
    body = bytearray()
    size_at_progress = 0
    try:
        with transfer.waiting_for_client(), new_upload(transfer.user) as upload:
            async for chunk in request.content.iter_any():
                body += chunk
                if len(body) > bytes_max:
                    raise _too_large(bytes_max)
                if len(body) >= size_at_progress + PROGRESS_BYTES:
                    size_at_progress = len(body)
                    transfer.note_progress()
                transfer.reserve(len(body))
                upload.charge(len(body), request.content_length, bytes_max)
                if not upload.is_reading:
                    with transfer.waiting_for_node():
                        await upload.await_memory()
    except web.RequestPayloadError, HttpProcessingError:
        raise RequestRefused("BAD_REQUEST", "the body is incomplete or badly framed") from None
    return bytes(body)


def _too_large(bytes_max: int) -> HttpRefused:
    text = f"the body has more than {bytes_max} bytes; send less at a time"
    return HttpRefused(413, text, limit=("body_bytes_max", bytes_max))


def origin_of(transport: asyncio.Transport, protocol: str = "http") -> Origin:
    host, port, *_ = transport.get_extra_info("peername") or ("", 0)
    return Origin(host, f"http:{host}:{port}", client_certificate(transport), protocol)


def request_origin(request: web.BaseRequest, connection: Origin) -> Origin:
    """Returns the origin of the connection, with the client that a trusted proxy names."""
    assert isinstance(request.protocol, ApiConnection)
    if not (proxies := request.protocol.proxies):
        return connection
    return proxies.forwarded(connection, request.headers.getall(proxies.header, ()))


def _credentials(request: web.Request) -> Credentials | None:
    header = request.headers.get("Authorization")
    if header is not None and not header.isascii():
        raise RequestRefused("UNAUTHENTICATED", "the authorization header is not ASCII")
    return None if header is None else parse_authorization(header)
