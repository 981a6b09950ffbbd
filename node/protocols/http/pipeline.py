"""Takes each request of the HTTP port through the same steps.

host check -> route -> origin check -> authentication -> body -> endpoint -> response

aiohttp only matches the route; a middleware does the rest. An `Exchange` holds the state of one
request, and its `convert` moves large JSON work to a thread. Its `transfer` charges bodies to the
port's memory budget: `reserve` may refuse, whereas `hold` only records a size. An endpoint sets
`on_undelivered` to undo its work if the response cannot be sent.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from aiohttp import web

from node.base.rpc.call import HOLD_S
from node.base.rpc.errors import refused_of
from node.protocols.http import json_input
from node.protocols.http.browser_guard import SECURITY_HEADERS, check_content_type
from node.protocols.http.connection import client_of
from node.protocols.http.errors import HttpRefused, error_headers, http_status
from node.protocols.http.exchange import PREFIX, Exchange, JsonEndpoint, JsonReply
from node.protocols.http.json_output import encode
from node.protocols.http.proto_json import to_json
from node.protocols.http.rabbitmq.routes import ManagementApi
from node.protocols.http.request_parts import receive_body, request_context, timeout_s
from node.protocols.http.server import HttpServer
from node.protocols.http.sessions import BrowserSessions
from node.protocols.http.static_files import StaticFiles
from node.protocols.http.transfers import BodyTransfer
from quorumq.channel import CLUSTER_ID_HEADER

_Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]
_JSON_HEADERS = {"Content-Type": "application/json", "Cache-Control": "no-store"}
_LARGE_REPLY_BYTES = 256 << 10


class RequestPipeline:
    """Guards, serves, answers and counts requests."""

    def __init__(
        self, server: HttpServer, sessions: BrowserSessions, management: ManagementApi
    ) -> None:
        self._management = management
        self._management_route: object = None
        self._server = server
        self._sessions = sessions
        self._counters = server.node.counters
        # A single thread leaves the event loop half of the GIL, and bounds temporary memory.
        self._executor = ThreadPoolExecutor(1, thread_name_prefix="http-json")
        self._rendering = asyncio.Lock()
        self._endpoints: dict[object, JsonEndpoint] = {}  # by aiohttp's route

    def application(self, endpoints: Iterable[JsonEndpoint], static_root: Path) -> web.Application:
        @web.middleware
        async def serve(request: web.Request, handler: _Handler) -> web.StreamResponse:
            with self._server.active:
                return await self._serve(request, handler)

        application = web.Application(middlewares=[serve])
        for endpoint in endpoints:
            route = application.router.add_route(
                endpoint.method, PREFIX + endpoint.path, _unreached, expect_handler=_expect_later
            )
            self._endpoints[route] = endpoint
        self._management_route = application.router.add_route(
            "*", self._management.route, _unreached, expect_handler=_expect_later
        )
        files = StaticFiles(static_root)
        application.router.add_get("/{path:(?!api/).*}", files.respond)
        return application

    def close(self) -> None:
        self._executor.shutdown(wait=False, cancel_futures=True)

    async def _serve(self, request: web.Request, handler: _Handler) -> web.StreamResponse:
        transport = request.transport
        loop = asyncio.get_running_loop()
        if transport is None:
            raise asyncio.CancelledError  # aiohttp does the same for a connection lost later.
        endpoint = self._endpoints.get(request.match_info.route)
        begun_at = loop.time()
        context = request_context(request, transport)
        transfer = BodyTransfer(
            self._server.budget, transport, self._server.listener.restart_idle_time
        )
        await client_of(request).note_request(request, context)
        is_management = request.match_info.route is self._management_route
        if is_management:
            endpoint = self._management.endpoint_of(request)
        if endpoint is not None and (reinterpret := endpoint.credentials) is not None:
            # An endpoint may read credentials in its own way, as RabbitMQ's API does for `guest`.
            given = context.credentials
            context.credentials = lambda: reinterpret(given())
        exchange = Exchange(request, context, transfer, self._executor)
        try:
            try:
                self._server.guard.check_host(request.headers)
                if endpoint is None:  # a file of the console, or an unknown path
                    response = await handler(request)
                else:
                    response = await self._call(endpoint, exchange, transport)
            except ConnectionError:
                raise asyncio.CancelledError from None
            except Exception as failure:  # Bugs are logged by refused_of.
                response = self._error_response(failure, request if is_management else None)
            operation = endpoint.operation if endpoint else "other"
            self._counters.count_http(operation, response.status, loop.time() - begun_at)
            if await self._send(exchange, response):
                exchange.on_undelivered = None
            return response
        finally:
            transfer.hold(0)  # This returns the request's share of the memory budget.
            undelivered, exchange.on_undelivered = exchange.on_undelivered, None
            if undelivered is not None:
                undelivered()

    async def _call(
        self, endpoint: JsonEndpoint, exchange: Exchange, transport: asyncio.Transport
    ) -> web.Response:
        """Checks and runs an API request. The connection is marked `busy` while the node works on
        it, but not while the client sends its body."""
        request = exchange.request
        body = b""
        if endpoint.is_guarded:
            self._server.guard.check_origin(request.headers)
        if request.method == "POST":
            check_content_type(request.headers)
        within_s = timeout_s(request, self._server.node.api.allowing_for_writes(HOLD_S))
        cluster_id = request.headers.get(CLUSTER_ID_HEADER)
        self._counters.calls_now += 1
        try:
            self._server.check_node(cluster_id)
            with self._server.listener.busy(transport):
                if not endpoint.is_public:
                    await self._sessions.authenticate(endpoint.operation, exchange)
            exchange.transfer.charge_to(exchange.context.principal.name)
            if request.method in ("POST", "PUT"):
                new_upload = partial(self._server.new_upload, transport)
                bytes_max = endpoint.body_bytes_max
                body = await receive_body(request, bytes_max, exchange.transfer, new_upload)
                self._server.check_node(cluster_id)  # The node may have begun to stop meanwhile.
            server = self._server
            with (
                server.listener.busy(transport),
                server.slots.taken(exchange.context.principal.restricted_name),
            ):
                size = len(body)
                exchange.body_bytes = size
                exchange.body = await exchange.convert(size, partial(json_input.parse_body, body))
                exchange.context.deadline = asyncio.get_running_loop().time() + within_s
                reply = await endpoint.handle(exchange)
                body = await self._rendered(reply, exchange)
        finally:
            self._counters.calls_now -= 1
            exchange.body = {}
        return web.Response(status=reply.status, body=body, headers=_JSON_HEADERS | reply.headers)

    async def _rendered(self, reply: JsonReply, exchange: Exchange) -> bytes:
        def render() -> bytes:
            return encode(reply.render(), reply.size)

        # A lack of memory may fail only a request that has changed nothing, or that can be undone.
        can_refuse = exchange.request.method == "GET" or exchange.on_undelivered is not None
        if reply.size <= _LARGE_REPLY_BYTES or not can_refuse:
            return await exchange.convert(reply.size, render)
        # JSON can be six times as large, so each body is counted before the next one is built.
        async with self._rendering:
            exchange.transfer.reserve(reply.size)
            body = await exchange.convert(reply.size, render)
            exchange.transfer.hold(len(body))
            return body

    def _error_response(self, failure: Exception, management: web.Request | None) -> web.Response:
        """`management` is the request if it is for RabbitMQ's API, which has its own format."""
        headers = dict(_JSON_HEADERS)
        if isinstance(failure, web.HTTPMethodNotAllowed):
            headers["Allow"] = ", ".join(sorted(failure.allowed_methods))
            failure = HttpRefused(405, f"this path allows only {headers['Allow']}")
        elif isinstance(failure, web.HTTPNotFound):
            failure = HttpRefused(404, f"there is no such path; see {PREFIX}/openapi.json")
        refused = refused_of(failure)
        self._counters.count_error(refused.reason)
        if management is not None:
            reply = self._management.error_reply(management, refused)
        else:
            document = {"error": to_json(refused.error)}
            reply = JsonReply(lambda: document, status=http_status(refused))
            headers |= error_headers(refused.error)
        body = encode(reply.render())
        return web.Response(status=reply.status, body=body, headers=headers | reply.headers)

    async def _send(self, exchange: Exchange, response: web.StreamResponse) -> bool:
        """Returns whether the response was written before the connection ended."""
        response.headers.update(SECURITY_HEADERS)
        response.headers["Server"] = "quorumq"
        has_unread_body = not exchange.request.content.is_eof()
        if self._server.is_draining or has_unread_body:
            response.force_close()
        size = response.content_length or 0
        client_of(exchange.request).sent_bytes += size
        exchange.transfer.hold(size)
        try:
            with exchange.transfer.waiting_for_client():
                await response.prepare(exchange.request)
                await response.write_eof()
        except ConnectionError:
            return False
        return True


async def _unreached(_request: web.Request) -> web.StreamResponse:
    raise AssertionError("the pipeline calls endpoints itself")


async def _expect_later(_request: web.Request) -> None:
    """Leaves `100 Continue` to `receive_body`, so that a rejected client sends no body."""
