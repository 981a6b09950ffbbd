"""Runs one Kafka connection. It only calls a transport, so it also works under the simulator.

received bytes -> frame -> login -> quota -> handler -> response, in the order of the requests
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, ExitStack
from dataclasses import dataclass
from functools import partial
from typing import Any, cast

from kafka.protocol.sasl import SaslAuthenticateRequest, SaslHandshakeRequest

from cluster.tasks import TaskGroup
from cluster.tls_stream import TlsStream
from node.api.callers import CallerApi
from node.auth.credentials import Origin
from node.auth.quotas import Traffic
from node.observability.counters import ProtocolCounters
from node.protocols.client_certificate import client_certificate
from node.protocols.kafka.budget import ConnectionBudget
from node.protocols.kafka.call import KafkaCall
from node.protocols.kafka.codec import Buffer, ParsedRequest, encode_response, parse_request
from node.protocols.kafka.framing import FrameBuffer
from node.protocols.kafka.login import KafkaLogin
from node.protocols.kafka.request_check import MalformedRequest
from node.protocols.kafka.routes import CloseConnection, KafkaRoute
from node.rpc.errors import RequestRefused, refused_of

logger = logging.getLogger(__name__)

REQUEST_BYTES_MAX = 64 << 20
LOGIN_BYTES_MAX = 32 << 10
LOGIN_S_MAX = 30.0
IN_FLIGHT_MAX = 64
IN_FLIGHT_BYTES_MAX = 16 << 20
# Reading goes on this far behind a request that must wait, to notice that the client has gone.
_READ_AHEAD_BYTES = 64 << 10
_LOG_INTERVAL_S = 10.0

# While a connection is within this context, its listener does not treat it as idle.
MarkBusy = Callable[[asyncio.Transport], AbstractContextManager[None]]


@dataclass(slots=True, kw_only=True)
class ConnectionParts:
    """Holds what all connections of a node share."""

    routes: Mapping[int, KafkaRoute]
    callers: CallerApi
    budget: ConnectionBudget
    counted: ProtocolCounters
    tasks: TaskGroup
    connections: dict[KafkaConnection, None]
    is_stopping: bool = False
    quiet_until: float = 0.0  # Until then, closed connections are logged at the debug level.


@dataclass(slots=True)
class _Exchange:
    size: int
    overlaps: bool = False
    cancellable: asyncio.Task[None] | None = None
    is_done: bool = False
    is_last: bool = False
    frame: list[Buffer] | None = None


class KafkaConnection(asyncio.Protocol):
    """Starts requests in order, within the limits above, and writes their responses in order."""

    def __init__(self, shared: ConnectionParts, mark_busy: MarkBusy) -> None:
        self._shared = shared
        self._mark_busy = mark_busy
        self._busy = ExitStack()
        self._input = FrameBuffer()
        self._exchanges: deque[_Exchange] = deque()
        self._in_flight_bytes = 0
        self._unread_bytes = 0
        self._is_reading = self._is_writing = self._takes_requests = True
        self._known_origin: Origin | None = None
        revoked = partial(self.abort, "its credentials are no longer valid")
        self._login = KafkaLogin(shared.callers, self._origin, revoked)
        self._transport: asyncio.Transport
        loop = asyncio.get_running_loop()
        self.closed: asyncio.Future[None] = loop.create_future()
        self._login_timer = loop.call_later(LOGIN_S_MAX, self._check_login)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self._peer = transport.get_extra_info("peername") or ("", 0)
        self._shared.connections[self] = None
        self.advance()

    def connection_lost(self, error: Exception | None) -> None:
        if self.closed.done():
            return
        self.closed.set_result(None)
        self._login_timer.cancel()
        self._login.end()
        self._shared.budget.forget(self)
        self._is_writing = True
        for exchange in self._exchanges:
            if exchange.cancellable is not None:
                exchange.cancellable.cancel()
        # A producer with acks=0 may close as soon as it has sent its last request.
        self.advance()

    def data_received(self, data: bytes) -> None:
        if self._takes_requests:
            self._input.feed(data)
            self.advance()

    def pause_writing(self) -> None:
        self._is_writing = False

    def resume_writing(self) -> None:
        self._is_writing, self._unread_bytes = True, 0
        self._shared.budget.sending.hold(self, 0)
        # The transport calls this in the middle of its own write.
        asyncio.get_running_loop().call_soon(self.advance)
        asyncio.get_running_loop().call_soon(self._shared.budget.wake)

    def abort(self, why: str = "") -> None:
        """Closes the connection without sending what is left."""
        if why:
            self._log(why)
        self._refuse_more()
        self._transport.abort()
        # The caller may be iterating over something that losing the connection changes.
        asyncio.get_running_loop().call_soon(self.connection_lost, None)

    def advance(self) -> None:
        """Starts the requests that can start, and closes the connection if it is finished."""
        shared, is_blocked = self._shared, False
        if shared.is_stopping:
            self._refuse_more()
        try:
            is_blocked = self._start_requests()
        except MalformedRequest as error:
            shared.counted.count("Unknown", "INVALID_REQUEST")
            self._log(str(error))
            self._refuse_more()
        if self.closed.done():
            if not (self._exchanges or is_blocked):
                self._refuse_more()
                shared.connections.pop(self, None)
            return
        if not (self._takes_requests or self._exchanges):
            self._transport.close()
        elif self._is_reading == (is_blocked and self._input.size >= _READ_AHEAD_BYTES):
            self._is_reading = not self._is_reading
            (
                self._transport.resume_reading
                if self._is_reading
                else self._transport.pause_reading
            )()
        shared.budget.receiving.hold(self, self._input.size)

    def _start_requests(self) -> bool:
        """Returns whether a request is waiting for its turn. Raises MalformedRequest."""
        while (head := self._input.head()) is not None:
            size, key = head
            if not self._may_start(self._shared.routes.get(key)):
                return True
            limit = REQUEST_BYTES_MAX if self._login.is_trusted else LOGIN_BYTES_MAX
            if not 0 < size <= limit:
                raise MalformedRequest(f"a request of {size} bytes is not within 1 to {limit}")
            if (frame := self._input.take(size)) is None:
                break
            self._shared.budget.receiving.hold(self, 0)
            self._start(frame)
        return False

    def _may_start(self, route: KafkaRoute | None) -> bool:
        if not self._is_writing:
            return False
        if self._exchanges and not (
            route is not None
            and route.overlaps
            and self._exchanges[-1].overlaps
            and len(self._exchanges) < IN_FLIGHT_MAX
            and self._in_flight_bytes < IN_FLIGHT_BYTES_MAX
        ):
            return False
        if route is None or route.traffic is None:
            return True
        return self._shared.budget.admits(self, is_download=route.traffic is Traffic.CONSUME)

    def _start(self, frame: memoryview) -> None:
        exchange, login, shared = _Exchange(len(frame)), self._login, self._shared
        if login.expects_bare_message:
            task = shared.tasks.start(self._serve_bare(exchange, bytes(frame)), name="SASL")
        else:
            request = parse_request(frame, shared.routes)
            route = request.route
            if route.cancels_on_close and self.closed.done():
                return
            # A request that may have to wait before its handler runs could be overtaken.
            exchange.overlaps = (
                route.overlaps
                and login.is_complete
                and not (route.traffic and shared.callers.has_quota(login.context, route.traffic))
            )
            task = shared.tasks.start(self._serve(exchange, request), name="request")
            exchange.cancellable = task if route.cancels_on_close else None
        if not self._exchanges:
            self._busy.enter_context(self._mark_busy(self._transport))
        self._exchanges.append(exchange)
        self._in_flight_bytes += exchange.size
        shared.budget.serving += exchange.size
        task.add_done_callback(partial(self._finish, exchange))

    async def _serve(self, exchange: _Exchange, request: ParsedRequest) -> None:
        route, login = request.route, self._login
        throttle_ms = partial(self._throttle_ms, route.traffic)
        call = KafkaCall(
            login.new_context(), request.version, request.client_id, self.closed, throttle_ms
        )
        error_name = ""
        try:
            if not (login.is_complete or route.precedes_login):
                await login.complete_without_sasl()
                call.context = login.new_context()
            if route.traffic is not None and not exchange.overlaps:
                for pause_s in self._shared.callers.quota_pauses(call.context, route.traffic):
                    await asyncio.sleep(pause_s)
            response = await self._handler(route)(call, request.body)
            if response is not None:
                exchange.frame = encode_response(request, response, throttle_ms())
            exchange.is_last = login.has_failed
        except Exception as failure:
            error_name, exchange.is_last = "CONNECTION_CLOSED", True
            is_ours = isinstance(failure, CloseConnection | MalformedRequest)
            self._log(f"{route.name}: {failure if is_ours else refused_of(failure)}")
        finally:
            error_name = call.first_error.name if call.first_error else error_name
            self._shared.counted.count(route.name, error_name)

    def _handler(self, route: KafkaRoute) -> Any:
        if route.request is SaslHandshakeRequest:
            return self._login.handshake
        return (
            self._login.authenticate if route.request is SaslAuthenticateRequest else route.handler
        )

    async def _serve_bare(self, exchange: _Exchange, message: bytes) -> None:
        try:
            answer = await self._login.step(message)
        except RequestRefused as refused:
            exchange.is_last = True
            self._shared.counted.count("SaslAuthenticate", "SASL_AUTHENTICATION_FAILED")
            self._log(refused.error.message)
        else:
            exchange.frame = [len(answer).to_bytes(4, "big"), answer]
            self._shared.counted.count("SaslAuthenticate")

    def _finish(self, exchange: _Exchange, task: asyncio.Task[None]) -> None:
        exchange.is_done, exchange.cancellable = True, None
        exchange.is_last |= task.cancelled()
        budget = self._shared.budget
        budget.serving -= exchange.size
        output: list[Buffer] = []
        is_last = False
        while self._exchanges and self._exchanges[0].is_done:
            done = self._exchanges.popleft()
            self._in_flight_bytes -= done.size
            if done.frame is not None and not is_last:
                output += done.frame
            is_last |= done.is_last
        if not self._exchanges:
            self._busy.close()
        if not (self.closed.done() or self._transport.is_closing()):
            self._write(output)
            if is_last:
                self._transport.close()
        if is_last:
            self._refuse_more()
        budget.wake()  # Connections that have been waiting go first.
        self.advance()

    def _write(self, output: list[Buffer]) -> None:
        if output:
            self._transport.writelines(output)
            if not self._is_writing:
                self._unread_bytes += sum(map(len, output))
                self._shared.budget.sending.hold(self, self._unread_bytes)

    def _refuse_more(self) -> None:
        self._takes_requests = False
        self._input.clear()

    def _throttle_ms(self, traffic: Traffic | None) -> int:
        if traffic is None:
            return 0
        wait_s = self._shared.callers.quota_wait_s(self._login.context, traffic)
        return min(math.ceil(wait_s * 1000), 2**31 - 1)

    def _origin(self) -> Origin:
        """The certificate is known only after the TLS handshake, which precedes any request."""
        if self._known_origin is None:
            stream, (host, port, *_) = self._transport, self._peer
            certificate = client_certificate(stream) if isinstance(stream, TlsStream) else None
            self._known_origin = Origin(host, f"kafka:{host}:{port}", certificate)
        return self._known_origin

    def _check_login(self) -> None:
        if not self._login.is_trusted:
            self.abort(f"it has not authenticated within {LOGIN_S_MAX:.0f} s")

    def _log(self, why: str) -> None:
        shared, now, level = self._shared, asyncio.get_running_loop().time(), logging.DEBUG
        if now >= shared.quiet_until:
            shared.quiet_until, level = now + _LOG_INTERVAL_S, logging.INFO
        logger.log(level, "closing the Kafka connection of %s: %s", self._peer[0], why)
