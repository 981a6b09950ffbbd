"""Runs one AMQP connection.

protocol header -> start -> login -> tune -> open -> frames of channels -> close

However a connection ends, its channels first execute the commands that have been received.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import partial
from typing import Any

from node.api.admin.connections.calls import ConsumerState, TrafficCounts
from node.api.context import RequestContext
from node.api.queues.named_queues import QueueHandle, QueueOwner
from node.base.rpc.errors import RequestRefused
from node.base.shares import UserShares
from node.protocols import virtual_hosts
from node.protocols.amqp import handshake
from node.protocols.amqp import methods as m
from node.protocols.amqp.channel import AmqpChannel, AmqpModules, quietly
from node.protocols.amqp.consuming import ChannelConsuming
from node.protocols.amqp.content import unexpected_frame
from node.protocols.amqp.errors import AmqpError, ReplyCode, error_of, not_allowed
from node.protocols.amqp.frame_input import FrameInput
from node.protocols.amqp.frames import HEARTBEAT, HEARTBEAT_FRAME, METHOD_FRAME, PROTOCOL_HEADER
from node.protocols.amqp.method_codec import AmqpMethod, decode_method, method_frame, method_ids
from node.protocols.amqp.options import FRAME_BYTES_MIN, NODE_CHANNELS_MAX
from node.protocols.amqp.parts import AmqpParts
from node.protocols.amqp.vhosts import namespace_of
from node.protocols.connection.client import ClientConnection
from node.protocols.connection.ending import LINGER_S
from node.protocols.connection.heartbeats import HeartbeatTimer
from node.protocols.connection.intake import InputTooLarge
from node.protocols.connection.output import Output
from node.protocols.connection.server import ProtocolServer
from quorumq.v1.connections_pb2 import ChannelInfo, ConnectionInfo

logger = logging.getLogger(__name__)

HANDSHAKE_S_MAX = 10.0
# A connection that an operator closes has this long for each step, such as storing its publishes.
_EVICTION_STEP_S = 1.0
_TRANSPORT_BYTES_HIGH = 16 << 10
_BLOCKED = m.ConnectionBlocked(reason="waiting for a leader, disk space or a quota")
_CONTROL = "control"  # the reason for which `_run_control` pauses the intake
# The second header is that of AMQP 0-9, which RabbitMQ accepts too.
_PROTOCOL_HEADERS = (PROTOCOL_HEADER, b"AMQP\x01\x01\x00\x09")
SHUTDOWN = "broker forced connection closure with reason 'shutdown'"

# A closing connection has this long to execute its backlog, and then the client to confirm.
FINISH_S_MAX = 30.0
CLOSE_OK_S_MAX = 10.0


@dataclass(slots=True)
class SharedByConnections:
    """Holds what all connections of a node share."""

    parts: AmqpParts
    modules: AmqpModules
    channels: UserShares = field(default_factory=lambda: UserShares(NODE_CHANNELS_MAX))


class _ConnectionPhase(Enum):
    HEADER = auto()
    STARTING = auto()
    TUNING = auto()
    OPENING = auto()
    RUNNING = auto()
    CLOSING = auto()


class AmqpConnection(ClientConnection):
    """Runs the handshake and the methods of channel 0, and is the `ChannelHost` of the others."""

    def __init__(self, server: ProtocolServer, shared: SharedByConnections) -> None:
        self._input = FrameInput(self._take_other, server.counted)
        super().__init__(server, self._input, "AmqpConnect")
        self.parts = shared.parts
        self.modules = shared.modules
        self.frame_max = FRAME_BYTES_MIN
        self.capabilities: frozenset[str] = frozenset()
        self.consumer_count = 0
        self._queue_owner: QueueOwner | None = None
        self.has_failed = False
        self._shared = shared
        self._phase = _ConnectionPhase.HEADER
        self._channels: dict[int, AmqpChannel] = {}
        self._channels_max = 0
        self._heartbeat_s = 0
        self._delivered_by_closed = 0  # the messages that closed channels have delivered
        self._blocked_channels = 0
        self._finishing: asyncio.Task[None] | None = None
        self._namespace = ""  # until it is open
        self._control: asyncio.Task[None] | None = None
        self.set_deadline(HANDSHAKE_S_MAX, partial(self.abort, "its handshake took too long"))

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self.transport.set_write_buffer_limits(_TRANSPORT_BYTES_HIGH)
        self._closing = ClosingSequence(self.output)

    # --- what handlers and channels use

    @property
    def context(self) -> RequestContext:
        return self.login.context

    def new_context(self) -> RequestContext:
        return self.login.new_context()

    def count_blocked(self, change: int) -> None:
        was_blocked = bool(self._blocked_channels)
        self._blocked_channels += change
        has_changed = was_blocked != bool(self._blocked_channels)
        if (
            has_changed
            and "connection.blocked" in self.capabilities
            and not self._closing.is_released
        ):
            self._send(m.ConnectionUnblocked() if was_blocked else _BLOCKED)

    def queue_owner(self) -> QueueOwner:
        if self._queue_owner is None:
            self._queue_owner = self.parts.api.queues.new_owner(self.close)
            self._queue_owner.count_held = self._count_held
        return self._queue_owner

    def _count_held(self, queue: QueueHandle) -> int:
        return sum(consuming.count_held(queue) for consuming in self._consuming_sides())

    def remove_channel(self, channel: AmqpChannel) -> None:
        self._input.channels.pop(channel.number, None)
        if self._channels.pop(channel.number, None) is not None:
            self._shared.channels.add(self.account, -1)
            if (consuming := channel.used_consuming) is not None:
                self._delivered_by_closed += consuming.delivered_messages

    def resume_output(self) -> None:
        """Starts with the channels that did not get a turn the last time."""
        for channel in list(self._channels.values()):
            if not self.is_writable:
                break
            self._channels[channel.number] = self._channels.pop(channel.number)
            channel.resume_deliveries()

    def report(self, error: AmqpError, what: str) -> None:
        errors = self.parts.counted.errors
        errors[error.code.name] = errors.get(error.code.name, 0) + 1
        self.log_closing(error.reply_text, what)

    def log_closing(self, why: str, what: str = "the connection") -> None:
        level = self.server.log_level()
        logger.log(level, "closing %s of the AMQP client at %s: %r", what, self.peer[0], why)

    # --- what operators see

    @property
    def namespace(self) -> str:
        return self._namespace

    def traffic(self) -> TrafficCounts:
        """Derives the deliveries from the channels' tags, so that none has to be counted."""
        delivered = sum(consuming.delivered_messages for consuming in self._consuming_sides())
        self.activity.delivered = self._delivered_by_closed + delivered
        return super().traffic()

    def add_details(self, info: ConnectionInfo) -> None:
        super().add_details(info)
        info.channel_count = len(self._channels)
        info.heartbeat_ms = 1000 * self._heartbeat_s
        if self._phase is not _ConnectionPhase.RUNNING:
            info.state = "closing" if self._phase is _ConnectionPhase.CLOSING else "starting"
        elif self._blocked_channels:
            info.state = "blocked"

    def channels(self) -> Iterable[ChannelInfo]:
        return [self._channels[number].describe() for number in sorted(self._channels)]

    def held_messages(self) -> int:
        return sum(consuming.held_messages for consuming in self._consuming_sides())

    def consumers(self) -> Iterator[ConsumerState]:
        for number in sorted(self._channels):
            if (consuming := self._channels[number].used_consuming) is not None:
                yield from consuming.consumers()

    def _consuming_sides(self) -> Iterator[ChannelConsuming]:
        return filter(None, (channel.used_consuming for channel in self._channels.values()))

    # --- input

    def advance(self) -> None:
        intake = self.intake
        if self._phase is _ConnectionPhase.HEADER:
            self._take_protocol_header()
        try:
            if self._phase is not _ConnectionPhase.HEADER and self._input.advance(intake):
                intake.yield_turn()
        except InputTooLarge as failure:
            intake.discard()
            self.fail(AmqpError(ReplyCode.RESOURCE_ERROR, str(failure)))
        except Exception as failure:
            intake.discard()
            self.fail(error_of(failure))
        if self.is_lost and not intake.is_paused:
            intake.discard()
            self._begin_closing()
        intake.settle()

    def _take_protocol_header(self) -> None:
        if (header := self._input.protocol_header()) is None:
            return
        if header in _PROTOCOL_HEADERS:
            self._phase = _ConnectionPhase.STARTING
            self._send(handshake.start_method(self.server.node, handshake.mechanisms(self.login)))
            return
        self.log_closing(f"it began with {header!r}, which is not AMQP 0-9-1")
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
            self.fail(unexpected_frame(f"type {kind} on channel {number}"))
            return
        try:
            method = decode_method(payload)
            self.parts.counted.count(method.NAME)
            if number:
                self._open_channel(number, method)
            else:
                self._execute(method)
        except Exception as failure:
            self.fail(error_of(failure), method_ids(payload))

    def _open_channel(self, number: int, method: AmqpMethod) -> None:
        if not isinstance(method, m.ChannelOpen):
            raise AmqpError(ReplyCode.CHANNEL_ERROR, "expected 'channel.open'")
        if (count := len(self._channels)) >= self._channels_max:
            limit = f"the negotiated channel_max ({self._channels_max})"
            raise not_allowed(f"number of channels opened ({count}) has reached {limit}")
        if not self._shared.channels.fits(self.account):
            raise not_allowed(f"the node has reached its limit of {NODE_CHANNELS_MAX} channels")
        self._shared.channels.add(self.account, 1)
        channel = self._channels[number] = self._input.channels[number] = AmqpChannel(self, number)
        channel.send_method(m.ChannelOpenOk())

    # --- the methods of channel 0

    def _execute(self, method: AmqpMethod) -> None:
        phase = self._phase
        if isinstance(method, m.ConnectionClose):
            self._closing.owes_close_ok = True
            self._begin_closing()
        elif isinstance(method, m.ConnectionCloseOk) and self.ending and self.ending.has_hung_up:
            self._begin_closing()
        elif isinstance(method, m.ConnectionStartOk) and phase is _ConnectionPhase.STARTING:
            self.capabilities = handshake.capabilities_of(method)
            self.activity.name, self.activity.library = handshake.client_of(method)
            self._run_control(self._log_in, method)
        elif isinstance(method, m.ConnectionTuneOk) and phase is _ConnectionPhase.TUNING:
            handshake.check_tuning(method)
            self.frame_max = self._input.payload_bytes_max = method.frame_max
            self._channels_max = method.channel_max
            self._phase = _ConnectionPhase.OPENING
            self._heartbeat_s = method.heartbeat
            if method.heartbeat:
                HeartbeatTimer(self, HEARTBEAT, method.heartbeat).start()
                self.allow_silence(2 * method.heartbeat)
        elif isinstance(method, m.ConnectionOpen) and phase is _ConnectionPhase.OPENING:
            self._open(method)
        elif isinstance(method, m.ConnectionUpdateSecret) and phase is _ConnectionPhase.RUNNING:
            self._run_control(self._update_secret, method)
        else:
            text = f"unexpected method in connection state {phase.name.lower()}"
            raise AmqpError(ReplyCode.CHANNEL_ERROR, text)

    def _run_control(self, serve: Callable[[Any], Awaitable[None]], method: AmqpMethod) -> None:
        """Runs a method of channel 0 in a task, and takes no further frame until it has ended."""

        async def run() -> None:
            try:
                await serve(method)
            except Exception as failure:
                self.fail(error_of(failure), method.IDS)
            self._control = None
            self.intake.resume(_CONTROL)

        if not self.is_lost:
            self.intake.pause(_CONTROL)
            self._control = self.parts.tasks.start(run(), name="login")

    async def _log_in(self, method: m.ConnectionStartOk) -> None:
        await handshake.log_in(self.login, method.mechanism, method.response)
        if self._phase is _ConnectionPhase.STARTING:
            self._phase = _ConnectionPhase.TUNING
            self._send(handshake.TUNE)

    async def _update_secret(self, method: m.ConnectionUpdateSecret) -> None:
        try:
            await self.login.renew(method.new_secret.decode(errors="replace"))
        except RequestRefused as refused:
            raise not_allowed(f"New secret was refused: {refused.error.message}") from None
        self._send(m.ConnectionUpdateSecretOk())

    def _open(self, method: m.ConnectionOpen) -> None:
        vhost = method.virtual_host
        if self.server.is_stopping:
            raise AmqpError(ReplyCode.CONNECTION_FORCED, SHUTDOWN)
        listed = self.server.node.config.amqp_virtual_hosts  # If it is empty, any is allowed.
        if not vhost or (listed and vhost not in listed):
            raise not_allowed(f"vhost {vhost} not found")
        hosts = self.parts.api.virtual_hosts
        namespace = namespace_of(vhost)
        if hosts.is_certain(namespace) and hosts.connections_max(namespace) is None:
            self._finish_opening(vhost)
        else:
            self._run_control(self._open_after_checks, method)

    async def _open_after_checks(self, method: m.ConnectionOpen) -> None:
        vhost = method.virtual_host
        hosts = self.parts.api.virtual_hosts
        namespace = namespace_of(vhost)
        try:
            if not await virtual_hosts.may_open(self.server.node, vhost, self.new_context()):
                raise not_allowed(f"vhost {vhost} not found")
            async with hosts.opening(namespace, self.new_context()):
                if self._phase is _ConnectionPhase.OPENING:
                    self._finish_opening(vhost)
        except RequestRefused as refused:
            text = f"access to vhost '{vhost}' refused for user '{self.user}'"
            raise not_allowed(f"{text}: {refused.error.message}") from None

    def _finish_opening(self, vhost: str) -> None:
        self._namespace = self.context.namespace = namespace_of(vhost)
        self._phase = _ConnectionPhase.RUNNING
        self.clear_deadline()
        self.server.listener.mark_busy(self.transport)
        self._send(m.ConnectionOpenOk())

    # --- closing

    def fail(self, error: AmqpError, ids: tuple[int, int] = (0, 0)) -> None:
        if self.has_failed or self._closing.is_released:
            return
        self.has_failed = True
        self.report(error, "the connection")
        is_announced = self._phase is not _ConnectionPhase.HEADER and (
            error.code is not ReplyCode.ACCESS_REFUSED
            or "authentication_failure_close" in self.capabilities
        )
        if is_announced:
            self._closing.announce(m.ConnectionClose(**error.close_fields(ids)))
        self._begin_closing()

    @property
    def takes_input(self) -> bool:
        return super().takes_input and not self._closing.owes_close_ok

    def shut_down(self, why: str, within_s: float) -> None:
        """Closes the connection, and gives its channels only this long to finish."""
        self._closing.hurry(within_s)
        if self._phase is not _ConnectionPhase.CLOSING:
            self.fail(self._forced(why))

    def say_goodbye(self, why: str) -> None:
        if self._phase is not _ConnectionPhase.CLOSING:
            error = self._forced(why)
            self.report(error, "the connection")
            self._send(m.ConnectionClose(**error.close_fields((0, 0))))

    def _forced(self, why: str) -> AmqpError:
        return AmqpError(ReplyCode.CONNECTION_FORCED, SHUTDOWN if self.server.is_stopping else why)

    def close(self, why: str) -> None:
        self.fail(AmqpError(ReplyCode.CONNECTION_FORCED, why))

    async def evict(self, why: str) -> None:
        self._closing.hurry(_EVICTION_STEP_S)
        self.close(why)
        if self._finishing is not None:
            await asyncio.wait([self._finishing])

    def abort(self, why: str = "") -> None:
        self._closing.hurry(0.0)
        super().abort(why)

    def on_lost(self) -> None:
        self.intake.stop_pausing()
        if self._phase is not _ConnectionPhase.RUNNING:
            self.intake.discard()
        self.advance()
        self._release_if_ended()

    def _begin_closing(self) -> None:
        if self._phase is _ConnectionPhase.CLOSING:
            return
        self._phase = _ConnectionPhase.CLOSING
        self._input.channels.clear()
        self.intake.stop_pausing()
        self.output.stop_deliveries()
        self._finishing = self.parts.tasks.start(self._finish(), name="closing")

    async def _finish(self) -> None:
        """Finishes the channels' backlogs, releases everything, and sends close or close-ok."""
        if self._control is not None:
            self._control.cancel()
        channels = list(self._channels.values())
        if not await self._closing.execute_backlogs(channels) and self._closing.owes_close_ok:
            self.close("the connection's last commands could not be completed")
        for channel in channels:
            channel.abandon()
            self.remove_channel(channel)
        await self._closing.release(self._queue_owner)
        self.login.end()
        if not self.is_lost:
            if self.ending is None or self._closing.owes_close_ok:
                self.set_deadline(CLOSE_OK_S_MAX, self.abort)
            else:  # While the node waits for close-ok, it discards what the client publishes.
                self.set_deadline(LINGER_S, self.output.close)
            self._closing.say_goodbye()
        self._release_if_ended()

    def _release_if_ended(self) -> None:
        if self.is_lost and self._closing.is_released:
            self.release()
            self._queue_owner = None

    def _send(self, method: AmqpMethod) -> None:
        self.output.send(method_frame(0, method))


class ClosingSequence:
    """Sends connection.close or close-ok only when the connection has released everything.

    The connection calls `execute_backlogs`, `release` and `say_goodbye`, in that order.
    `owes_close_ok` means that the client has sent connection.close.
    """

    def __init__(self, output: Output) -> None:
        self.is_released = False
        self.owes_close_ok = False
        self._output = output
        self._failure: m.ConnectionClose | None = None
        self._timeout: asyncio.Timeout | None = None
        self._finish_s = FINISH_S_MAX

    def announce(self, failure: m.ConnectionClose) -> None:
        """A client that has asked to close gets no close-ok, which it would take for success."""
        self._failure = failure
        self.owes_close_ok = False

    def hurry(self, within_s: float) -> None:
        """Limits the time for each remaining step."""
        self._finish_s = min(self._finish_s, within_s)
        if self._timeout is not None and not self._timeout.expired():
            self._timeout.reschedule(asyncio.get_running_loop().time() + self._finish_s)

    async def execute_backlogs(self, channels: Sequence[AmqpChannel]) -> bool:
        """Returns whether all channels have finished in time."""
        for channel in channels:
            channel.end()
        if tasks := [channel.task for channel in channels if channel.task is not None]:
            await self._within_limit(asyncio.wait(tasks))
        return not any(channel.task for channel in channels)

    async def release(self, owner: QueueOwner | None) -> None:
        """Deletes the connection's exclusive queues."""
        if owner is not None:
            await quietly(owner.close)
            await self._within_limit(quietly(owner.released))
        self.is_released = True

    def say_goodbye(self) -> None:
        if self._failure is not None:
            self._send(self._failure)
        # The receiver of close-ok closes the socket. Some clients fail if the node is first.
        if self.owes_close_ok:
            self._send(m.ConnectionCloseOk())
        elif self._failure is None:
            self._output.close()

    def take(self, ids: tuple[int, int]) -> None:
        """Takes a method of channel 0."""
        if ids == m.ConnectionClose.IDS and not self.owes_close_ok:
            self.owes_close_ok = True
            if self.is_released:
                self._send(m.ConnectionCloseOk())
        elif ids == m.ConnectionCloseOk.IDS and self.is_released:
            self._output.close()

    async def _within_limit(self, step: Awaitable[object]) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(self._finish_s) as self._timeout:
                await step
        self._timeout = None

    def _send(self, method: AmqpMethod) -> None:
        self._output.send(method_frame(0, method))
