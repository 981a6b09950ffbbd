"""Runs one AMQP connection. It only calls a transport, so it also works under the simulator.

protocol header -> start -> login -> tune -> open -> frames of channels -> close

However a connection ends, its channels first execute the commands that have been received.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, ExitStack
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
from node.protocols.amqp.channel import AmqpChannel
from node.protocols.amqp.closing import CLOSE_OK_S_MAX, ClosingSequence
from node.protocols.amqp.content import unexpected_frame
from node.protocols.amqp.errors import AmqpError, ReplyCode, error_of, not_allowed
from node.protocols.amqp.frame_input import FrameInput
from node.protocols.amqp.frames import HEARTBEAT_FRAME, METHOD_FRAME, PROTOCOL_HEADER
from node.protocols.amqp.heartbeats import HeartbeatTimer
from node.protocols.amqp.intake import ConnectionIntake
from node.protocols.amqp.login import AmqpLogin
from node.protocols.amqp.method_codec import AmqpMethod, decode_method, method_frame, method_ids
from node.protocols.amqp.options import FRAME_BYTES_MIN
from node.protocols.amqp.output import FrameOutput
from node.protocols.amqp.parts import AmqpModules, AmqpParts, Waiting
from node.protocols.amqp.vhosts import namespace_of
from node.protocols.client_certificate import client_certificate

logger = logging.getLogger(__name__)

HANDSHAKE_S_MAX = 10.0
_LOG_INTERVAL_S = 10.0
_CONTROL = "control"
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
        self.is_lost = self.has_failed = False
        self.output: FrameOutput
        self.intake: ConnectionIntake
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
        self._is_blocked = False
        self._control: asyncio.Task[None] | None = None
        self._heartbeats: HeartbeatTimer | None = None
        self._timer = loop.call_later(HANDSHAKE_S_MAX, self.abort, "its handshake took too long")
        self._transport: asyncio.Transport
        self._closing: ClosingSequence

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

    def notify_blocked(self, reason: str | None) -> None:
        is_news = self._is_blocked != (reason is not None)
        if is_news and "connection.blocked" in self.capabilities and not self._closing.is_released:
            self._is_blocked = reason is not None
            self._send(
                m.ConnectionUnblocked() if reason is None else m.ConnectionBlocked(reason=reason)
            )

    def on_close(self, release: Callable[[], Waiting]) -> None:
        self._closing.releases.append(release)

    # --- what channels and the budget use

    @property
    def received_bytes(self) -> int:
        return self.intake.received_bytes

    @property
    def is_reading(self) -> bool:
        return self.intake.is_reading

    def pause_reading(self, holder: object) -> None:
        self.intake.pause(holder)

    def resume_reading(self, holder: object) -> None:
        self.intake.resume(holder)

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
        self.intake = ConnectionIntake(
            self._transport, self, self._budget, self._input, self._advance
        )
        self._closing = ClosingSequence(self._transport, self.output)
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
        self.intake.stop_pausing()
        if self._phase is not _ConnectionPhase.RUNNING:
            self.intake.discard()
        self._advance()
        self._conclude()

    def data_received(self, data: bytes) -> None:
        self.intake.feed(data)
        self._advance()

    def pause_writing(self) -> None:
        self.output.pause()

    def resume_writing(self) -> None:
        self.output.resume()

    # --- input

    def _advance(self) -> None:
        if self._phase is _ConnectionPhase.HEADER:
            self._take_protocol_header()
        try:
            if self._phase is not _ConnectionPhase.HEADER:
                self.intake.take_frames()
        except Exception as failure:
            self.intake.discard()
            self.close(error_of(failure))
        if self.is_lost and not self.intake.is_paused:
            self.intake.discard()
            self._begin_closing()
        self.intake.settle()

    def _take_protocol_header(self) -> None:
        if (header := self._input.protocol_header()) is None:
            return
        if header in _PROTOCOL_HEADERS:
            self._phase = _ConnectionPhase.STARTING
            self._send(handshake.start_method(self.parts.options, self._login.mechanisms()))
            return
        self._log("the connection", f"it began with {header!r}, which is not AMQP 0-9-1")
        self.intake.discard()
        self.output.send(PROTOCOL_HEADER)
        self._begin_closing()

    def _take_other(self, kind: int, number: int, payload: bytes) -> None:
        """Takes a frame that belongs to no open channel."""
        if self._phase is _ConnectionPhase.CLOSING:
            if kind == METHOD_FRAME and not number:
                self._closing.take(method_ids(payload))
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
            self._closing.owes_close_ok = True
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
        listed = self.parts.options.virtual_hosts
        if not vhost or (listed and vhost not in listed):
            raise not_allowed(f"vhost {vhost} not found")
        self.context.namespace = namespace_of(vhost)
        self._phase = _ConnectionPhase.RUNNING
        self._timer.cancel()
        self._busy.enter_context(self._mark_busy(self._transport))
        self._send(m.ConnectionOpenOk())

    # --- closing

    def close(self, error: AmqpError, ids: tuple[int, int] = (0, 0)) -> None:
        if self.has_failed or self._closing.is_released:
            return
        self.has_failed = True
        self.report(error, "the connection")
        is_announced = self._phase is not _ConnectionPhase.HEADER and (
            error.code is not ReplyCode.ACCESS_REFUSED
            or "authentication_failure_close" in self.capabilities
        )
        if is_announced:
            close = m.ConnectionClose(
                reply_code=error.code,
                reply_text=error.reply_text,
                class_id=ids[0],
                method_id=ids[1],
            )
            self._closing.announce(close)
        self._begin_closing()

    def shut_down(self, within_s: float) -> None:
        """Closes the connection, and gives its channels only this long to finish."""
        self._closing.hurry(within_s)
        if self._phase is not _ConnectionPhase.CLOSING:
            self._force(SHUTDOWN)

    def disconnect(self, why: str = "") -> None:
        """Closes the socket at once. The channels still execute the commands that they have."""
        if why:
            self._log("the connection", why)
        self.intake.discard()
        self.output.end()
        self._transport.abort()
        # The caller may be iterating over something that losing the connection changes.
        asyncio.get_running_loop().call_soon(self.connection_lost, None)

    def abort(self, why: str = "") -> None:
        """Also drops the commands that wait, which frees their memory."""
        self.intake.stop_counting()
        self._closing.hurry(0.0)
        self.disconnect(why)

    def _force(self, why: str) -> None:
        self.close(AmqpError(ReplyCode.CONNECTION_FORCED, why))

    def _begin_closing(self) -> None:
        if self._phase is _ConnectionPhase.CLOSING:
            return
        self._phase = _ConnectionPhase.CLOSING
        self._input.channels.clear()
        self.intake.stop_pausing()
        self.output.stop_deliveries()
        self.parts.tasks.start(self._finish(), name="closing")

    async def _finish(self) -> None:
        if self._control is not None:
            self._control.cancel()
        channels = list(self._channels.values())
        if not await self._closing.execute_backlogs(channels) and self._closing.owes_close_ok:
            self._force("the connection's last commands could not be completed")
        for channel in channels:
            channel.abandon()
            self.remove_channel(channel)
        await self._closing.release()
        self._login.end()
        if not self.is_lost:
            self._timer.cancel()
            self._timer = asyncio.get_running_loop().call_later(CLOSE_OK_S_MAX, self.abort)
            self._closing.say_goodbye()
        self._conclude()

    def _conclude(self) -> None:
        if self.is_lost and self._closing.is_released and not self.closed.done():
            self.closed.set_result(None)
            self.intake.stop_counting()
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
