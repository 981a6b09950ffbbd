"""The connections of an HTTP port: limits for aiohttp's parser, and entries in the registry.

Input with very many lines would make the parser block the event loop. It is held back and fed to
the parser in steps, which `node.turns` schedules among all connections.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import cast

from aiohttp import web
from aiohttp.http import HttpProcessingError

from cluster.tls_stream import TlsStream
from node.api.admin.connections.calls import (
    NAME_LENGTH_MAX,
    ClientActivity,
    LiveConnection,
    TrafficCounts,
)
from node.api.auth.credentials import AUTHORIZATION_BYTES_MAX
from node.api.context import RequestContext
from node.base.rpc.errors import RequestRefused
from node.base.work.steps import Steps
from node.protocols.connection.server import ServerParts
from node.protocols.connection.trusted_proxies import TrustedProxies
from node.protocols.http import server_log
from node.protocols.http.browser_guard import SECURITY_HEADERS, is_from_own_page
from node.protocols.http.proto_json import to_json
from quorumq.v1.connections_pb2 import ConnectionInfo

LINE_BYTES_MAX = 32 << 10  # This fits the offsets of 1,000 partitions.
HEADER_BYTES_MAX = AUTHORIZATION_BYTES_MAX + 100
REQUEST_HEADERS_MAX = 64
PATH_SEGMENTS_MAX = 1_000
_LINES_MAX = 500  # Input with more lines is parsed in steps of `_STEP_BYTES`.
_STEP_BYTES = 8 << 10


class HttpClient(LiveConnection):
    """Shows a connection of the HTTP or SQS port to operators."""

    def __init__(self, protocol: str, transport: asyncio.Transport, since_ms: int) -> None:
        host, port, *_ = transport.get_extra_info("peername") or ("", 0)
        self.protocol = protocol
        self.peer = (host, port)
        self.since_ms = since_ms
        self.activity = ClientActivity()
        self.received_bytes = 0
        self.sent_bytes = 0
        self._transport = transport

    async def note_request(self, request: web.BaseRequest, context: RequestContext) -> None:
        """Makes the calls with this context count for the connection."""
        context.client = self.activity
        self.activity.library = request.headers.get("User-Agent", "")[:NAME_LENGTH_MAX]
        if not self.activity.name and is_from_own_page(request.headers):
            self.activity.name = "quorumq console"
        connection = cast("ApiConnection", request.protocol)
        if connection.proxies:  # The client is then named by a header.
            self.peer = await connection.turns.call(context.client_host), self.peer[1]

    def close(self, why: str) -> None:
        """This also cancels a waiting poll. HTTP cannot send a reason between responses."""
        self._transport.abort()

    def traffic(self) -> TrafficCounts:
        done = self.activity
        return TrafficCounts(done.published, done.delivered, self.received_bytes, self.sent_bytes)

    def add_details(self, info: ConnectionInfo) -> None:
        info.is_encrypted = isinstance(self._transport, TlsStream) and self._transport.is_encrypted


class ApiConnection(web.RequestHandler):
    """Parses the requests of one connection, and keeps it in the registry.

    Input is parsed at once if that is cheap. Otherwise it goes to `_unparsed`, and the socket is
    paused until `_parse_in_steps` has emptied that. `_reading_paused` and `_buffer_paused` belong
    to aiohttp, which pauses the socket too while its own buffers are full.
    """

    proxies = TrustedProxies()  # The server replaces this with those of the node.

    def __init__(
        self,
        server: web.Server,
        node: ServerParts,
        *,
        protocol: str = "http",
        header_bytes_max: int = HEADER_BYTES_MAX,
    ) -> None:
        super().__init__(
            server,
            loop=asyncio.get_running_loop(),
            access_log=None,  # type: ignore[arg-type] # aiohttp documents None for no log
            logger=server_log.logger,
            auto_decompress=False,
            max_line_size=LINE_BYTES_MAX,
            max_field_size=header_bytes_max,
            max_headers=REQUEST_HEADERS_MAX,
        )
        self.turns = node.turns
        self._node = node
        self._protocol = protocol
        self._registry_id = 0  # 0 while the connection is not registered
        self._unparsed = bytearray()
        self._is_parsing = False  # `_parse_in_steps` is scheduled or running.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        node = self._node
        self.client = HttpClient(
            self._protocol, cast("asyncio.Transport", transport), node.wall_ms()
        )
        self._registry_id = node.registry.add(self.client)
        super().connection_made(transport)

    def connection_lost(self, exc: BaseException | None) -> None:
        if number := self._registry_id:
            self._registry_id = 0
            self._node.registry.remove(number)
        super().connection_lost(exc)

    def data_received(self, data: bytes) -> None:
        self.client.received_bytes += len(data)
        is_quick = not self._unparsed and data.count(b"\n") <= _LINES_MAX
        if is_quick and len(data) <= _STEP_BYTES:
            super().data_received(data)
        elif is_quick and not self.turns.is_exhausted:
            self.turns.measure(partial(super().data_received, data))
        elif data and self.transport is not None:
            self._unparsed += data
            self.transport.pause_reading()
            self._start_parsing()

    def resume_reading(self, *arguments: bool, **keywords: bool) -> None:
        """The socket stays paused until the input that was held back has been parsed."""
        if not self._unparsed:
            super().resume_reading(*arguments, **keywords)
        elif self._reading_paused:
            self._reading_paused = False
            asyncio.get_running_loop().call_soon(self._start_parsing)

    def _start_parsing(self) -> None:
        if self._unparsed and not self._is_parsing:
            self._is_parsing = True
            self.turns.start(self._parse_in_steps())

    def _parse_in_steps(self) -> Steps[None]:
        """Parses the held input, in which each chunk of a body costs microseconds, however short.

        A paused parser gets no input, because it would keep it and later parse all of it at once.
        """
        while self.transport is not None and not self._reading_paused:
            super().data_received(bytes(self._unparsed[:_STEP_BYTES]))
            del self._unparsed[:_STEP_BYTES]
            if not self._unparsed:
                self._is_parsing = False  # A TLS transport may deliver input when it resumes.
                if not (self._reading_paused or getattr(self, "_buffer_paused", False)):
                    self.transport.resume_reading()
                return
            yield
        self._is_parsing = False

    def handle_error(
        self,
        request: web.BaseRequest,
        status: int = 500,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> web.StreamResponse:
        """Replaces aiohttp's answer to a malformed request, which may quote credentials."""
        if not isinstance(exc, HttpProcessingError):
            return super().handle_error(request, status, exc, message)
        text = "the request is not valid HTTP, or its URL or its headers are too large"
        response = self.malformed_response(text)
        response.force_close()
        return response

    def malformed_response(self, text: str) -> web.Response:
        return web.json_response(
            {"error": to_json(RequestRefused("BAD_REQUEST", text).error)},
            status=400,
            headers={**SECURITY_HEADERS, "Server": "quorumq"},
        )


def client_of(request: web.BaseRequest) -> HttpClient:
    connection = request.protocol
    assert isinstance(connection, ApiConnection)
    return connection.client


async def route_if_shallow(
    route: Callable[[web.BaseRequest], Awaitable[web.StreamResponse]], request: web.BaseRequest
) -> web.StreamResponse:
    """Guards aiohttp's router, whose time grows with the square of the segments of a path."""
    if request.rel_url.raw_path.count("/") <= PATH_SEGMENTS_MAX:
        return await route(request)
    text = f"the path has more than {PATH_SEGMENTS_MAX} segments"
    return cast("ApiConnection", request.protocol).malformed_response(text)
