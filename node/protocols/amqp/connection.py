"""Runs one AMQP connection. It only calls a transport, so it also works under the simulator.

protocol header -> start -> login -> tune -> open -> frames of channels -> close

However a connection ends, its channels first execute the commands that have been received.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, ExitStack, suppress
from dataclasses import dataclass
from enum import Enum, auto
from functools import cached_property
from typing import Any, cast

from cluster.tls_stream import TlsStream
from node.api.context import RequestContext
from node.auth.credentials import Origin
from node.protocols.amqp import handshake
from node.protocols.amqp import methods as m
from node.protocols.amqp.budget import NODE_CHANNELS_MAX, AmqpBudget
from node.protocols.amqp.channel import AmqpChannel, quietly
from node.protocols.amqp.content import unexpected_frame
from node.protocols.amqp.errors import AmqpError, ReplyCode, error_of, not_allowed
from node.protocols.amqp.frame_input import FrameInput
from node.protocols.amqp.frames import HEARTBEAT_FRAME, METHOD_FRAME, PROTOCOL_HEADER
from node.protocols.amqp.heartbeats import HeartbeatTimer
from node.protocols.amqp.login import AmqpLogin
from node.protocols.amqp.method_codec import AmqpMethod, decode_method, method_frame, method_ids
from node.protocols.amqp.options import FRAME_BYTES_MIN
from node.protocols.amqp.output import FrameOutput
from node.protocols.amqp.parts import AmqpModules, AmqpParts, Waiting
from node.protocols.amqp.vhosts import namespace_of
from node.protocols.client_certificate import client_certificate

logger = logging.getLogger(__name__)

HANDSHAKE_S_MAX = 10.0
# Reading pauses while the commands that wait for their channels exceed this size.
BACKLOG_BYTES_HIGH = 256 << 10
PARTIAL_BYTES_MAX = 64 << 20
# A closing connection has this long to execute its backlog, and then the client to confirm.
FINISH_S_MAX, CLOSE_OK_S_MAX = 30.0, 10.0
_LOG_INTERVAL_S = 10.0
_BACKLOG, _TURN, _CONTROL = "backlog", "turn", "control"
# The second header is that of AMQP 0-9, which RabbitMQ accepts too.
_PROTOCOL_HEADERS = (PROTOCOL_HEADER, b"AMQP\x01\x01\x00\x09")
SHUTDOWN = "broker forced connection closure with reason 'shutdown'"

# While a connection is within this context, its listener does not treat it as idle.
MarkBusy = Callable[[asyncio.Transport], AbstractContextManager[None]]


@dataclass(slots=True, kw_only=True)
class SharedByConnections:
    """Holds what all connections of a node share."""

    parts: AmqpParts
    modules: AmqpModules
    budget: AmqpBudget
    connections: dict[AmqpConnection, None]
    is_stopping: bool = False
    quiet_until: float = 0.0  # Until then, errors of clients are logged at the debug level.


class _ConnectionPhase(Enum):
    HEADER = auto()
    STARTING = auto()
    TUNING = auto()
    OPENING = auto()
    RUNNING = auto()
    CLOSING = auto()


class AmqpConnection(asyncio.Protocol):
    """Implements `ChannelHost`."""

    def __init__(self, shared: SharedByConnections, mark_busy: MarkBusy) -> None:
        self.parts, self.modules = shared.parts, shared.modules
        self.frame_max = FRAME_BYTES_MIN
        self.capabilities: frozenset[str] = frozenset()
        self.state: dict[object, Any] = {}
        self.received_bytes = 0
        self.is_reading = True
        self.is_lost = self.has_failed = False
        self.output: FrameOutput
        loop = asyncio.get_running_loop()
        # This is done when the socket has closed and everything has been released.
        self.closed: asyncio.Future[None] = loop.create_future()
        self._shared, self._budget = shared, shared.budget
        self._mark_busy = mark_busy
        self._busy = ExitStack()
        self._phase = _ConnectionPhase.HEADER
        self._input = FrameInput(self._take_other, shared.parts.counted)
        self._login = AmqpLogin(shared.parts.api.callers, lambda: self._origin, self._force)
        self._channels: dict[int, AmqpChannel] = {}
        self._channels_max = 0
        self._holders: dict[object, None] = {}
        self._releases: list[Callable[[], Waiting]] = []
        self._backlog_bytes = self._partial_bytes = 0
        self._is_blocked = self._is_discarding = self._is_scheduled = False
        self._is_released = self._owes_close_ok = False
        self._failure: m.ConnectionClose | None = None
        self._control: asyncio.Task[None] | None = None
        self._patience: asyncio.Timeout | None = None
        self._finish_s = FINISH_S_MAX
        self._heartbeats: HeartbeatTimer | None = None
        self._timer = loop.call_later(HANDSHAKE_S_MAX, self.abort, "its handshake took too long")
        self._transport: asyncio.Transport

    # --- what handlers use

    @property
    def context(self) -> RequestContext:
        return self._login.context

    @property
    def user(self) -> str:
        return self._login.user

    @property
    def is_writable(self) -> bool:
        return self.output.has_room and not self._budget.is_congested

    def new_context(self) -> RequestContext:
        known = self.context
        return RequestContext(
            known.principal, known.namespace, origin=known.origin, authorizer=known.authorizer
        )

    def pause_reading(self, holder: object) -> None:
        # After the socket has closed, the input is bounded and must not wait indefinitely.
        if self._phase is not _ConnectionPhase.CLOSING and not (self.is_lost and holder != _TURN):
            self._holders[holder] = None
            self._input.is_stopped = True
            self._schedule()

    def resume_reading(self, holder: object) -> None:
        if holder in self._holders:
            del self._holders[holder]
            self._schedule()

    def notify_blocked(self, reason: str | None) -> None:
        is_news = self._is_blocked != (reason is not None)
        if is_news and "connection.blocked" in self.capabilities and not self._is_released:
            self._is_blocked = reason is not None
            self._send(
                m.ConnectionUnblocked() if reason is None else m.ConnectionBlocked(reason=reason)
            )

    def on_close(self, release: Callable[[], Waiting]) -> None:
        self._releases.append(release)

    # --- what channels and the budget use

    def hold(self, size: int, *, is_partial: bool) -> None:
        if is_partial:
            self._partial_bytes += size
            expected = max(self._partial_bytes, self._budget.reserved_by(self))
            if size > 0 and expected > PARTIAL_BYTES_MAX:
                text = f"the incomplete messages of a connection exceed {PARTIAL_BYTES_MAX} bytes"
                raise AmqpError(ReplyCode.RESOURCE_ERROR, text)
            return
        self._backlog_bytes += size
        if self._backlog_bytes > BACKLOG_BYTES_HIGH:
            self.pause_reading(_BACKLOG)
        elif self._backlog_bytes <= BACKLOG_BYTES_HIGH // 2:
            self.resume_reading(_BACKLOG)
        if not self._backlog_bytes:
            self._schedule()  # This corrects the node's total.

    def reserve(self, size: int) -> None:
        if not self.is_lost:
            self._budget.reserve(self, size)

    def release(self, size: int) -> None:
        self._budget.release(self, size)

    def remove_channel(self, channel: AmqpChannel) -> None:
        self._input.channels.pop(channel.number, None)
        if self._channels.pop(channel.number, None) is not None:
            self._budget.channels -= 1

    def resume_deliveries(self) -> None:
        """Starts with the channels that did not get a turn the last time."""
        for channel in list(self._channels.values()):
            if not self.is_writable:
                break
            self._channels[channel.number] = self._channels.pop(channel.number)
            channel.resume_deliveries()

    def report(self, error: AmqpError, what: str) -> None:
        errors = self.parts.counted.errors
        errors[error.code.name] = errors.get(error.code.name, 0) + 1
        self._log(what, error.reply_text)

    # --- the transport's events

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self._peer = transport.get_extra_info("peername") or ("", 0)
        self.output = FrameOutput(self._transport, self, self._budget)
        self._shared.connections[self] = self._budget.connections[self] = None

    def connection_lost(self, error: Exception | None) -> None:
        if self.is_lost:
            return
        self.is_lost = True
        self._timer.cancel()
        if self._heartbeats is not None:
            self._heartbeats.cancel()
        self.output.end()
        self._busy.close()
        self._holders.clear()
        if self._phase is not _ConnectionPhase.RUNNING:
            self._discard_input()
        self._advance()
        self._conclude()

    def data_received(self, data: bytes) -> None:
        self.received_bytes += len(data)
        if not self._is_discarding:
            self._input.feed(data)
            self._advance()

    def pause_writing(self) -> None:
        self.output.pause()

    def resume_writing(self) -> None:
        self.output.resume()

    # --- input

    def _schedule(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            asyncio.get_running_loop().call_soon(self._take_turn)

    def _take_turn(self) -> None:
        self._is_scheduled = False
        self._holders.pop(_TURN, None)
        if not self.closed.done():
            self._advance()

    def _advance(self) -> None:
        if self._phase is _ConnectionPhase.HEADER:
            self._take_protocol_header()
        self._input.is_stopped = bool(self._holders) or self._is_discarding
        try:
            if self._phase is not _ConnectionPhase.HEADER and self._input.advance():
                self.pause_reading(_TURN)
        except Exception as failure:
            self._discard_input()
            self.close(error_of(failure))
        if self.is_lost:
            if not self._holders:
                self._discard_input()
                self._begin_closing()
        elif self.is_reading == bool(self._holders) and not self._transport.is_closing():
            self.is_reading = not self.is_reading
            (self._transport.resume_reading if self.is_reading else self._transport.pause_reading)()
        if not self.closed.done():
            incomplete = 0 if self._is_discarding else self._input.size + self._partial_bytes
            self._budget.receiving.hold(self, incomplete + self._backlog_bytes)

    def _discard_input(self) -> None:
        self._is_discarding = self._input.is_stopped = True
        self._input.clear()

    def _take_protocol_header(self) -> None:
        if (header := self._input.protocol_header()) is None:
            return
        if header in _PROTOCOL_HEADERS:
            self._phase = _ConnectionPhase.STARTING
            self._send(handshake.start_method(self.parts.options, self._login.mechanisms()))
            return
        self._log("the connection", f"it began with {header!r}, which is not AMQP 0-9-1")
        self._discard_input()
        self.output.send(PROTOCOL_HEADER)
        self._begin_closing()

    def _take_other(self, kind: int, number: int, payload: bytes) -> None:
        """Takes a frame that belongs to no open channel."""
        if self._phase is _ConnectionPhase.CLOSING:
            if kind == METHOD_FRAME and not number:
                self._take_while_closing(method_ids(payload))
            return
        if kind == HEARTBEAT_FRAME and not number:
            return
        if kind != METHOD_FRAME or (number and self._phase is not _ConnectionPhase.RUNNING):
            self.close(unexpected_frame(f"type {kind} on channel {number}"))
            return
        try:
            method = decode_method(payload)
            self.parts.counted.count(method.NAME)
            if number:
                self._open_channel(number, method)
            else:
                self._execute(method)
        except Exception as failure:
            self.close(error_of(failure), method_ids(payload))

    def _open_channel(self, number: int, method: AmqpMethod) -> None:
        if not isinstance(method, m.ChannelOpen):
            raise AmqpError(ReplyCode.CHANNEL_ERROR, "expected 'channel.open'")
        if (count := len(self._channels)) >= self._channels_max:
            limit = f"the negotiated channel_max ({self._channels_max})"
            raise not_allowed(f"number of channels opened ({count}) has reached {limit}")
        if self._budget.channels >= NODE_CHANNELS_MAX:
            raise not_allowed(f"the node has reached its limit of {NODE_CHANNELS_MAX} channels")
        self._budget.channels += 1
        channel = self._channels[number] = self._input.channels[number] = AmqpChannel(self, number)
        channel.send_method(m.ChannelOpenOk())

    # --- the methods of channel 0

    def _execute(self, method: AmqpMethod) -> None:
        phase = self._phase
        if isinstance(method, m.ConnectionClose):
            self._owes_close_ok = True
            self._begin_closing()
        elif isinstance(method, m.ConnectionStartOk) and phase is _ConnectionPhase.STARTING:
            self.capabilities = handshake.capabilities_of(method)
            self._run_control(self._log_in, method)
        elif isinstance(method, m.ConnectionTuneOk) and phase is _ConnectionPhase.TUNING:
            handshake.check_tuning(method)
            self.frame_max = self._input.payload_bytes_max = method.frame_max
            self._channels_max, self._phase = method.channel_max, _ConnectionPhase.OPENING
            if method.heartbeat:
                self._heartbeats = HeartbeatTimer(self, self.output, method.heartbeat)
        elif isinstance(method, m.ConnectionOpen) and phase is _ConnectionPhase.OPENING:
            self._open(method.virtual_host)
        elif isinstance(method, m.ConnectionUpdateSecret) and phase is _ConnectionPhase.RUNNING:
            self._run_control(self._update_secret, method)
        else:
            text = f"unexpected method in connection state {phase.name.lower()}"
            raise AmqpError(ReplyCode.CHANNEL_ERROR, text)

    def _run_control(self, serve: Callable[[Any], Awaitable[None]], method: AmqpMethod) -> None:
        async def run() -> None:
            try:
                await serve(method)
            except Exception as failure:
                self.close(error_of(failure), method.IDS)
            self._control = None
            self.resume_reading(_CONTROL)

        if not self.is_lost:
            self.pause_reading(_CONTROL)
            self._control = self.parts.tasks.start(run(), name="login")

    async def _log_in(self, method: m.ConnectionStartOk) -> None:
        await self._login.log_in(method.mechanism, method.response)
        if self._phase is _ConnectionPhase.STARTING:
            self._phase = _ConnectionPhase.TUNING
            self._send(handshake.TUNE)

    async def _update_secret(self, method: m.ConnectionUpdateSecret) -> None:
        await self._login.update_secret(method.new_secret)
        self._send(m.ConnectionUpdateSecretOk())

    def _open(self, vhost: str) -> None:
        if self._shared.is_stopping:
            raise AmqpError(ReplyCode.CONNECTION_FORCED, SHUTDOWN)
        if not vhost:
            raise not_allowed("vhost  not found")
        self.context.namespace = namespace_of(vhost)
        self._phase = _ConnectionPhase.RUNNING
        self._timer.cancel()
        self._busy.enter_context(self._mark_busy(self._transport))
        self._send(m.ConnectionOpenOk())

    # --- closing

    def close(self, error: AmqpError, ids: tuple[int, int] = (0, 0)) -> None:
        if self.has_failed or self._is_released:
            return
        self.has_failed = True
        self.report(error, "the connection")
        is_announced = self._phase is not _ConnectionPhase.HEADER and (
            error.code is not ReplyCode.ACCESS_REFUSED
            or "authentication_failure_close" in self.capabilities
        )
        if is_announced:
            self._failure = m.ConnectionClose(
                reply_code=error.code,
                reply_text=error.reply_text,
                class_id=ids[0],
                method_id=ids[1],
            )
        self._begin_closing()

    def shut_down(self, within_s: float) -> None:
        """Closes the connection, and gives its channels only this long to finish."""
        self._finish_s = min(self._finish_s, within_s)
        if self._patience is not None and not self._patience.expired():
            self._patience.reschedule(asyncio.get_running_loop().time() + self._finish_s)
        if self._phase is not _ConnectionPhase.CLOSING:
            self._force(SHUTDOWN)

    def abort(self, why: str = "") -> None:
        """Closes the socket at once, and drops the input that has not been taken."""
        if why:
            self._log("the connection", why)
        self._discard_input()
        self.output.end()
        self._transport.abort()
        # The caller may be iterating over something that losing the connection changes.
        asyncio.get_running_loop().call_soon(self.connection_lost, None)
        if self.is_lost:
            self.shut_down(0.0)

    def _force(self, why: str) -> None:
        self.close(AmqpError(ReplyCode.CONNECTION_FORCED, why))

    def _begin_closing(self) -> None:
        if self._phase is _ConnectionPhase.CLOSING:
            return
        self._phase = _ConnectionPhase.CLOSING
        self._input.channels.clear()
        self._holders.clear()
        self.output.stop_deliveries()
        self._schedule()
        self.parts.tasks.start(self._finish(), name="closing")

    async def _finish(self) -> None:
        channels = list(self._channels.values())
        for channel in channels:
            channel.end()
        if self._control is not None:
            self._control.cancel()
        with suppress(TimeoutError):
            async with asyncio.timeout(self._finish_s) as self._patience:
                if tasks := [channel.task for channel in channels if channel.task is not None]:
                    await asyncio.wait(tasks)
        self._patience = None
        if self._owes_close_ok and any(channel.task for channel in channels):
            self._force("the connection's last commands could not be completed")
        for channel in channels:
            channel.abandon()
            self.remove_channel(channel)
        while self._releases:
            with suppress(TimeoutError):
                async with asyncio.timeout(self._finish_s) as self._patience:
                    await quietly(self._releases.pop())
        self._patience, self._is_released = None, True
        self._login.end()
        self._say_goodbye()
        self._conclude()

    def _say_goodbye(self) -> None:
        if self.is_lost:
            return
        self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_later(CLOSE_OK_S_MAX, self.abort)
        if self._failure is not None:
            self._send(self._failure)
        # The receiver of close-ok closes the socket. Some clients fail if the node is first.
        if self._owes_close_ok:
            self._send(m.ConnectionCloseOk())
        elif self._failure is None:
            self._close_socket()

    def _take_while_closing(self, ids: tuple[int, int]) -> None:
        if ids == m.ConnectionClose.IDS and not self._owes_close_ok:
            self._owes_close_ok = True
            if self._is_released:
                self._send(m.ConnectionCloseOk())
        elif ids == m.ConnectionCloseOk.IDS and self._is_released:
            self._close_socket()

    def _close_socket(self) -> None:
        self.output.flush()
        self._transport.close()

    def _conclude(self) -> None:
        if self.is_lost and self._is_released and not self.closed.done():
            self.closed.set_result(None)
            self._budget.forget(self)
            self._shared.connections.pop(self, None)
            self.state.clear()

    def _send(self, method: AmqpMethod) -> None:
        self.output.send(method_frame(0, method))

    @cached_property
    def _origin(self) -> Origin:
        """The certificate is known only after the TLS handshake, which precedes any input."""
        stream, (host, port, *_) = self._transport, self._peer
        certificate = client_certificate(stream) if isinstance(stream, TlsStream) else None
        return Origin(host, f"amqp:{host}:{port}", certificate)

    def _log(self, what: str, why: str) -> None:
        shared, now, level = self._shared, asyncio.get_running_loop().time(), logging.DEBUG
        if now >= shared.quiet_until:
            shared.quiet_until, level = now + _LOG_INTERVAL_S, logging.INFO
        logger.log(level, "closing %s of the AMQP client at %s: %r", what, self._peer[0], why)
