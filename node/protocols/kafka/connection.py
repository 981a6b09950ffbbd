"""Runs one Kafka connection. It only calls a transport, so it also works under the simulator.

received bytes -> frame -> login -> quota -> handler -> response, in the order of the requests
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import deque
from collections.abc import Callable, Coroutine, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeVar, cast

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
from node.rpc.errors import refused_of

logger = logging.getLogger(__name__)

PRODUCE_BYTES_MAX = 64 << 20
REQUEST_BYTES_MAX = 8 << 20
LOGIN_BYTES_MAX = 32 << 10
LOGIN_S_MAX = 30.0
IN_FLIGHT_MAX = 64
IN_FLIGHT_BYTES_MAX = 16 << 20
# Reading goes on this far behind a request that must wait, to notice that the client has gone.
_READ_AHEAD_BYTES = 64 << 10
_LOG_INTERVAL_S = 10.0
_CLOSED = "CONNECTION_CLOSED"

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
    size: int = 0
    traffic: Traffic | None = None
    overlaps: bool = False
    cancellable: asyncio.Task[None] | None = None
    is_done: bool = False
    is_last: bool = False
    frame: list[Buffer] | None = None


T = TypeVar("T")
_Serve = Callable[[_Exchange, T], Coroutine[Any, Any, None]]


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
        self._pauses: Iterator[float] | None = None  # These precede the next request.
        self._pause_timer: asyncio.TimerHandle | None = None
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
        if self._pause_timer is not None:
            self._refuse_more()  # Closed connections are not counted, so they must not linger.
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
        elif not (self._takes_requests or self._exchanges):
            self._transport.close()
        elif self._is_reading == (is_blocked and self._input.size >= _READ_AHEAD_BYTES):
            self._is_reading = not self._is_reading
            if self._is_reading:
                self._transport.resume_reading()
            else:
                self._transport.pause_reading()
        shared.budget.receiving.hold(self, self._input.size)

    def _start_requests(self) -> bool:
        """Returns whether a request is waiting for its turn. Raises MalformedRequest."""
        login = self._login
        while (head := self._input.head()) is not None:
            size, key = head
            route = None if login.expects_bare_message else self._shared.routes.get(key)
            traffic = None if route is None else route.traffic
            if not self._has_turn(route):
                return True
            limit = PRODUCE_BYTES_MAX if traffic is Traffic.PRODUCE else REQUEST_BYTES_MAX
            needs_login = route is not None and not route.precedes_login
            limit = limit if needs_login and login.is_trusted else LOGIN_BYTES_MAX
            if not 0 < size <= limit:
                raise MalformedRequest(f"a request of {size} bytes is not within 1 to {limit}")
            if route is not None and needs_login and not login.is_complete:
                self._run(_Exchange(), self._log_in, route)
                return True
            if self._is_paused(traffic) or not self._shared.budget.admits(self, traffic, size):
                return True
            if (frame := self._input.take(size)) is None:
                break
            self._shared.budget.receiving.hold(self, 0)
            self._pauses = None
            self._start(frame)
        return False

    def _has_turn(self, route: KafkaRoute | None) -> bool:
        return self._is_writing and (
            not self._exchanges
            or (
                route is not None
                and route.overlaps
                and self._exchanges[-1].overlaps
                and len(self._exchanges) < IN_FLIGHT_MAX
                and self._in_flight_bytes < IN_FLIGHT_BYTES_MAX
            )
        )

    def _is_paused(self, traffic: Traffic | None) -> bool:
        """Delays a request that exceeds a quota before it is read, while it costs no memory."""
        if traffic is None or not self._shared.callers.has_quota(self._login.context, traffic):
            return False
        if self._pause_timer is None:
            if self._pauses is None:
                self._pauses = self._shared.callers.quota_pauses(self._login.context, traffic)
            if (pause_s := next(self._pauses, None)) is not None:
                self._pause_timer = asyncio.get_running_loop().call_later(pause_s, self._end_pause)
        return self._pause_timer is not None

    def _end_pause(self) -> None:
        self._pause_timer = None
        self.advance()

    def _start(self, frame: memoryview) -> None:
        if self._login.expects_bare_message:
            self._run(_Exchange(len(frame)), self._serve_bare, bytes(frame))
            return
        request = parse_request(frame, self._shared.routes)
        route, context = request.route, self._login.context
        if route.cancels_on_close and self.closed.done():
            return
        # With a quota, each request must have been charged before the next one is let in.
        is_metered = route.traffic and self._shared.callers.has_quota(context, route.traffic)
        exchange = _Exchange(len(frame), route.traffic, route.overlaps and not is_metered)
        task = self._run(exchange, self._serve, request)
        exchange.cancellable = task if route.cancels_on_close else None

    def _run(self, exchange: _Exchange, serve: _Serve[T], argument: T) -> asyncio.Task[None]:
        task = self._shared.tasks.start(serve(exchange, argument), name="request")
        task.add_done_callback(partial(self._finish, exchange))
        if not self._exchanges:
            self._busy.enter_context(self._mark_busy(self._transport))
        self._exchanges.append(exchange)
        self._in_flight_bytes += exchange.size
        self._shared.budget.count(self, exchange.traffic, exchange.size)
        return task

    async def _log_in(self, exchange: _Exchange, route: KafkaRoute) -> None:
        try:
            await self._login.complete_without_sasl()
        except CloseConnection as failure:
            exchange.is_last = True
            self._shared.counted.count(route.name, _CLOSED)
            self._log(f"{route.name}: {failure}")

    async def _serve(self, exchange: _Exchange, request: ParsedRequest) -> None:
        route, login = request.route, self._login
        throttle_ms = partial(self._throttle_ms, route.traffic)
        call = KafkaCall(
            login.new_context(), request.version, request.client_id, self.closed, throttle_ms
        )
        error_name = ""
        try:
            response = await self._handler(route)(call, request.body)
            if response is not None:
                exchange.frame = encode_response(request, response, throttle_ms())
            exchange.is_last = login.has_failed
        except Exception as failure:
            error_name, exchange.is_last = _CLOSED, True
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
        except Exception as failure:
            exchange.is_last = True
            self._shared.counted.count("SaslAuthenticate", "SASL_AUTHENTICATION_FAILED")
            self._log(refused_of(failure).error.message)
        else:
            exchange.frame = [len(answer).to_bytes(4, "big"), answer]
            self._shared.counted.count("SaslAuthenticate")

    def _finish(self, exchange: _Exchange, task: asyncio.Task[None]) -> None:
        exchange.is_done, exchange.cancellable = True, None
        exchange.is_last |= task.cancelled()
        budget = self._shared.budget
        budget.count(self, exchange.traffic, -exchange.size)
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
