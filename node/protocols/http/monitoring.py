"""Serves the pages of the monitoring port, one request per connection.

aiohttp is imported when the first request arrives, which keeps it out of a node's startup.
"""

from __future__ import annotations

import asyncio
import importlib
import re
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, cast

from cluster.tasks import TaskGroup
from node.protocols.connection.listener import AcceptTls, Listener, Port
from node.protocols.http import server_log

if TYPE_CHECKING:
    from aiohttp import web

TLS_REQUIRED = (
    b"HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain\r\nConnection: close\r\n\r\n"
    b"this port requires TLS; use https://\n"
)
_REQUEST_BYTES_MAX = 8 << 10
_REQUEST_TIMEOUT_S = 5.0
_CONNECTIONS_MAX = 64
_CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
_CATCHING_UP = b"catching up with "
_HOST_HEADER = re.compile(rb"\r\nhost:", re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class Scraper:
    """Describes a caller of `/metrics`."""

    host: str
    port: int
    authorization: str = field(repr=False)  # The header, or "" if there is none.


Page = tuple[int, bytes]  # A status and a body.
Pages = Callable[[str], Awaitable[Page]]  # It takes a path.
ScraperCheck = Callable[[Scraper], Awaitable[Page | None]]  # It returns the refusal, if any.


async def node_page(
    path: str,
    is_ready: Callable[[], bool],
    awaited: Callable[[], str],
    metrics: Callable[[], Awaitable[bytes]],
) -> Page:
    """Returns the status and the body of a node's monitoring page.

    `awaited` names the partitions that the node has yet to catch up with.
    """
    if path == "/metrics":
        return 200, await metrics()
    if path == "/healthz":
        return 200, b"ok\n"
    if path == "/readyz":
        if not is_ready():
            return 503, b"sees no controller's leader, is being drained, or has a hanging disk\n"
        if names := awaited():
            return 503, _CATCHING_UP + f"{names}\n".encode()
        return 200, b"ready\n"
    return 404, b"there is /metrics, /healthz and /readyz\n"


class MonitoringPort:
    """Answers GET and HEAD requests. `check_scraper` guards all that names a topic."""

    def __init__(
        self, pages: Pages, accept_tls: AcceptTls | None, check_scraper: ScraperCheck | None = None
    ) -> None:
        self._pages = pages
        self._check_scraper = check_scraper
        self._listener = Listener(
            lambda: _ProbeConnection(self._hand_over),
            Port(_CONNECTIONS_MAX, accept_tls),
            plaintext_refusal=TLS_REQUIRED,
            idle_s=_REQUEST_TIMEOUT_S,
        )
        self._tasks = TaskGroup("monitoring", on_failure=_log_failure)
        self._loading = asyncio.Lock()
        self._server: web.Server | None = None

    async def start(self, endpoint: str) -> None:
        """Raises OSError if it cannot listen on `endpoint`."""
        await self._listener.start(endpoint)

    async def close(self) -> None:
        await self._listener.close()
        await self._tasks.cancel_and_wait()

    def _hand_over(self, connection: _ProbeConnection) -> None:
        if self._server is not None:
            connection.attach(self._server)
        else:
            self._tasks.start(self._load(connection), name="import")

    async def _load(self, connection: _ProbeConnection) -> None:
        with self._listener.busy(connection.transport):
            async with self._loading:
                if self._server is None:
                    await asyncio.to_thread(importlib.import_module, "aiohttp.web")
                    self._server = self._new_server()
        connection.attach(self._server)

    async def _page(self, request: web.BaseRequest) -> Page:
        if self._check_scraper is None:
            return await self._pages(request.path)
        host, port, *_ = request.get_extra_info("peername") or ("", 0)
        scraper = Scraper(host, port, request.headers.get("Authorization", ""))
        if request.path == "/metrics":
            return await self._check_scraper(scraper) or await self._pages(request.path)
        status, body = await self._pages(request.path)
        if not body.startswith(_CATCHING_UP):
            return status, body
        # A probe has no credentials, and must not count as a failed login.
        if scraper.authorization and await self._check_scraper(scraper) is None:
            return status, body
        return status, _CATCHING_UP + b"the other nodes\n"

    def _new_server(self) -> web.Server:
        from aiohttp import web

        async def respond(request: web.BaseRequest) -> web.Response:
            headers = {"Content-Type": _CONTENT_TYPE, "Server": "quorumq"}
            if request.method in ("GET", "HEAD"):
                status, body = await self._page(request)
            else:
                status = 405
                body = b"only GET and HEAD\n"
                headers["Allow"] = "GET, HEAD"
            if status == 401:
                headers["WWW-Authenticate"] = 'Bearer realm="quorumq"'
            response = web.Response(status=status, body=body, headers=headers)
            response.force_close()
            return response

        return web.Server(
            respond,
            handler_cancellation=True,
            access_log=None,
            logger=server_log.logger,
            lingering_time=0,
        )


class _ProbeConnection(asyncio.Protocol):
    """Collects the head of a request, and then passes it to aiohttp.

    Health checks written by hand often omit the Host header, or close their side of the connection
    after the request. aiohttp would answer neither.
    """

    def __init__(self, on_request: Callable[[_ProbeConnection], None]) -> None:
        self.transport: asyncio.Transport
        self._on_request = on_request
        self._received = b""
        self._is_complete = False
        self._handler = asyncio.Protocol()

    def attach(self, new_handler: Callable[[], asyncio.Protocol]) -> None:
        if self.transport.is_closing():
            return
        head = self._received.partition(b"\r\n\r\n")[0]
        host = b"" if _HOST_HEADER.search(head) else b"\r\nHost: localhost"
        self._handler = new_handler()
        self._handler.connection_made(self.transport)
        self._handler.data_received(head + host + b"\r\n\r\n")

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)

    def connection_lost(self, error: Exception | None) -> None:
        self._handler.connection_lost(error)

    def data_received(self, data: bytes) -> None:
        if self._is_complete:
            return
        self._received += data
        self._is_complete = b"\r\n\r\n" in self._received[:_REQUEST_BYTES_MAX]
        if self._is_complete:
            self._on_request(self)
        elif len(self._received) >= _REQUEST_BYTES_MAX:
            self.transport.abort()

    def eof_received(self) -> bool:
        return self._is_complete


def _log_failure(name: str, error: BaseException) -> None:
    server_log.logger.error("task %s failed: %r", name, error, exc_info=error)
