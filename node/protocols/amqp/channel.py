"""Runs the methods of one channel in order, and closes it.

A channel normally executes each command as it arrives, without a task. Only while a handler waits
does it have a task, and a backlog of the commands that arrive meanwhile.

A *command* is a method, together with its content if it is basic.publish. A handler returns
`Waiting`: None if it has finished, or else an awaitable. Commands that wait and incomplete messages
are *held* in the connection's `Intake`, which pauses reading when they take too much memory.
"""

from __future__ import annotations

import asyncio
import struct
from collections import deque
from collections.abc import Callable
from enum import IntEnum, auto
from typing import NamedTuple, Protocol

from cluster.buffers import Buffer
from node.api.queues.consuming import Disposition
from node.protocols.amqp import methods as m
from node.protocols.amqp.consuming import ChannelConsuming
from node.protocols.amqp.content import PartialMessage, unexpected_frame
from node.protocols.amqp.declarations import stripped
from node.protocols.amqp.errors import (
    AmqpError,
    ReplyCode,
    error_of,
    not_implemented,
    precondition_failed,
)
from node.protocols.amqp.frames import HEADER_FRAME, METHOD_FRAME
from node.protocols.amqp.method_codec import (
    AmqpMethod,
    decode_method,
    encode_method,
    method_frame,
    method_ids,
)
from node.protocols.amqp.options import MESSAGE_BYTES_MAX
from node.protocols.amqp.parts import AmqpParts, ChannelLink, ConnectionLink, Waiting
from node.protocols.amqp.publishing import ChannelPublishing
from node.protocols.amqp.topology import TopologyMethods
from node.protocols.connection.intake import Intake
from node.protocols.connection.output import Output
from node.protocols.connection.reservations import LARGE_BODY_BYTES
from quorumq.v1.connections_pb2 import ChannelInfo

# A method frame's payload begins with its class id and method id.
PUBLISH = struct.pack(">HH", *m.BasicPublish.IDS)
_ACK, _NACK, _REJECT, _CLOSE = (
    struct.pack(">HH", *method.IDS)
    for method in (m.BasicAck, m.BasicNack, m.BasicReject, m.ChannelClose)
)
_CLOSE_OK = encode_method(m.ChannelCloseOk())
_SETTLEMENT = struct.Struct(">4sQB")  # basic.ack, nack or reject: the ids, the tag and the flags
_COMMAND_OVERHEAD_BYTES = 160
# The task yields after this many commands. Large tables count as additional commands.
_COMMANDS_PER_TURN = 256
_TABLE_BYTES_PER_COMMAND = 128
_COSTLY_COMMAND_BYTES = 8 << 10  # Such a command takes turns with the input of all connections.

_CONSUMING = (m.BasicQos, m.BasicConsume, m.BasicCancel, m.BasicRecover, m.BasicRecoverAsync)
_PUBLISHING = (m.ConfirmSelect, m.TxSelect, m.TxCommit, m.TxRollback)

# The encoded method, properties and body. Only basic.publish has the last two. A body above the
# size limit is replaced by its size.
_Command = tuple[bytes, bytes, Buffer | int]


class AmqpModules(NamedTuple):
    """Provides the handlers of a channel's methods."""

    publishing: Callable[[ChannelLink], ChannelPublishing]
    consuming: Callable[[ChannelLink], ChannelConsuming]
    topology: TopologyMethods


class ChannelHost(ConnectionLink, Protocol):
    """Describes a connection to its channels."""

    parts: AmqpParts
    modules: AmqpModules
    intake: Intake
    output: Output
    has_failed: bool

    def remove_channel(self, channel: AmqpChannel) -> None: ...

    def report(self, error: AmqpError, what: str) -> None:
        """Counts and logs an error."""


class _ChannelPhase(IntEnum):
    """A channel only moves down this list, and may skip phases."""

    OPEN = auto()
    DRAINING = auto()  # Its connection is closing. It still executes its backlog.
    FAILED = auto()  # It executes no further method, but still confirms earlier publishes.
    RELEASED = auto()  # Its consumers and publisher are closed, and their output is discarded.
    CLOSE_SENT = auto()  # It ignores all frames except channel.close and close-ok.


# Globals are much faster to read than the members of an enum.
_OPEN, _DRAINING, _FAILED, _RELEASED, _CLOSE_SENT = _ChannelPhase


class AmqpChannel:
    """Assembles frames into commands, and passes them to the publishing, consuming or topology
    handlers. It implements `ChannelLink`, through which those handlers reply."""

    def __init__(self, connection: ChannelHost, number: int) -> None:
        self.connection = connection
        self.number = number
        self._phase = _OPEN
        # While this is true, nothing is pending, so a whole message may go straight to `publish`.
        self.is_direct = True
        self.last_queue = ""
        self.task: asyncio.Task[None] | None = None
        self._publishing: ChannelPublishing | None = None
        self.used_consuming: ChannelConsuming | None = None  # `consuming` creates it.
        self._partial: PartialMessage | None = None
        self._backlog: deque[_Command] | None = None
        self._current_method = b""  # This is the method for which the task waits.
        self._current_bytes = 0  # Its command counts as part of the backlog.
        self._waiting: Waiting = None  # the handler's awaitable, until the task takes it
        self._failure: m.ChannelClose | None = None  # sent once the channel has been released

    @property
    def has_failed(self) -> bool:
        return self._phase >= _FAILED

    @property
    def publishing(self) -> ChannelPublishing:
        if self._publishing is None:
            self._publishing = self.connection.modules.publishing(self)
        return self._publishing

    @property
    def consuming(self) -> ChannelConsuming:
        if self.used_consuming is None:
            self.used_consuming = self.connection.modules.consuming(self)
        return self.used_consuming

    def describe(self) -> ChannelInfo:
        info = ChannelInfo(number=self.number)
        for side in (self._publishing, self.used_consuming):
            if side is not None:
                side.describe(info)
        return info

    def send(self, frames: bytes) -> None:
        if self._phase < _RELEASED:
            self.connection.output.send(frames)

    def send_method(self, method: AmqpMethod) -> None:
        self.send(method_frame(self.number, method))

    def queue_name(self, given: str) -> str:
        """Resolves a method's queue name. An empty one means the queue that was declared last."""
        if not (given or self.last_queue):
            raise AmqpError(ReplyCode.NOT_FOUND, "no previously declared queue")
        return stripped(given) or given or self.last_queue

    def resume_deliveries(self) -> None:
        if self.used_consuming is not None and self._phase < _RELEASED:
            self.used_consuming.resume()

    async def catch_up(self, counted_queue: str = "") -> None:
        """Waits until the earlier publishes and acknowledgements have taken effect, or only those
        that can change the count of `counted_queue`."""
        storing = None if self._publishing is None else self._publishing.stored()
        if storing is not None:
            await storing
        consuming = self.used_consuming
        settling = None if consuming is None else consuming.settled(counted_queue)
        if settling is not None:
            await settling

    # --- input

    def take(self, kind: int, payload: bytes) -> None:
        """Takes a frame. Raises AmqpError if the frames are out of order."""
        if self._phase is _CLOSE_SENT:
            self._take_while_closing(kind, payload)
        elif self._partial is not None:
            self._add_content(self._partial, kind, payload)
        elif kind != METHOD_FRAME:
            raise unexpected_frame("expected method frame, got non method frame instead")
        elif payload.startswith(PUBLISH):
            self._partial = PartialMessage(payload)
            self.is_direct = False
            self.connection.intake.hold_partial(len(payload))
        else:
            self._submit((payload, b"", b""))

    def publish(self, method: bytes, properties: bytes, body: Buffer) -> None:
        """Takes a whole message while `is_direct` is true."""
        try:
            waiting = (self._publishing or self.publishing).publish(method, properties, body)
        except Exception as failure:
            self.fail(failure, m.BasicPublish)
        else:
            if waiting is not None:
                self._continue_in_task(waiting, method)
                self._hold_current(_size_of((method, properties, body)))

    def _add_content(self, message: PartialMessage, kind: int, payload: bytes) -> None:
        before = message.held_bytes
        message.add(kind, payload)
        intake = self.connection.intake
        if kind == HEADER_FRAME and _is_large(message):
            intake.expect(intake.expected_bytes + message.body_size)
        intake.hold_partial(message.held_bytes - before)
        if not message.missing_bytes and self._partial is message:
            self._partial = None
            self.is_direct = self.task is None and self._phase < _RELEASED
            body = message.body_size if message.is_too_large else message.whole_body()
            self._submit((message.method, message.properties, body))
            # A body that has to wait is counted first, so that its memory stays reserved.
            self._release_partial(message)

    def _drop_partial(self) -> None:
        message, self._partial = self._partial, None
        if message is not None:
            self._release_partial(message)

    def _release_partial(self, message: PartialMessage) -> None:
        intake = self.connection.intake
        intake.hold_partial(-message.held_bytes)
        if _is_large(message):
            intake.expect(intake.expected_bytes - message.body_size)

    def _take_while_closing(self, kind: int, payload: bytes) -> None:
        if kind == METHOD_FRAME and payload.startswith(_CLOSE):
            self._send_in_any_phase(m.ChannelCloseOk())
        elif kind == METHOD_FRAME and payload == _CLOSE_OK:
            self.connection.remove_channel(self)

    def _submit(self, command: _Command) -> None:
        if self._backlog is not None:
            self._backlog.append(command)
            self.connection.intake.hold_command(_size_of(command))
        elif self._phase < _RELEASED:
            waiting = self._execute_or_fail(command)
            if waiting is not None:
                method, _, _ = command
                self._continue_in_task(waiting, method)
                self._hold_current(_size_of(command))

    def _hold_current(self, size: int) -> None:
        self._current_bytes = size
        self.connection.intake.hold_command(size)

    def _release_current(self) -> None:
        size, self._current_bytes = self._current_bytes, 0
        if size:
            self.connection.intake.release_command(size)

    # --- execution

    def _execute_or_fail(self, command: _Command) -> Waiting:
        try:
            return self._execute(*command)
        except Exception as failure:
            self._fail(failure, method_ids(command[0]))
            return None

    def _execute(self, payload: bytes, properties: bytes, body: Buffer | int) -> Waiting:
        count = self.connection.parts.counted.count
        if properties:  # Only basic.publish has them.
            count("basic.publish")
            if isinstance(body, int):
                limit = f"configured max size {MESSAGE_BYTES_MAX}"
                raise precondition_failed(f"message size {body} is larger than {limit}")
            return self.publishing.publish(payload, properties, body)
        if len(payload) == _SETTLEMENT.size:  # These are too frequent for the general decoder.
            ids, tag, bits = _SETTLEMENT.unpack(payload)
            if ids == _ACK:
                count("basic.ack")
                return self.consuming.settle(tag, bool(bits & 1), Disposition.ACKNOWLEDGE)
            if ids in (_NACK, _REJECT):
                count("basic.nack" if ids == _NACK else "basic.reject")
                # basic.nack has the flags `multiple` and `requeue`, and basic.reject only the last.
                multiple, requeue = (bits & 1, bits & 2) if ids == _NACK else (0, bits & 1)
                disposition = Disposition.REQUEUE if requeue else Disposition.REJECT
                return self.consuming.settle(tag, bool(multiple), disposition)
        method = decode_method(payload)
        count(method.NAME)
        return self._dispatch(method)

    def _dispatch(self, method: AmqpMethod) -> Waiting:
        waiting: Waiting = None
        if isinstance(method, m.BasicConsume | m.BasicGet) and self.connection.is_lost:
            pass  # Nobody could receive the messages.
        elif isinstance(method, m.BasicGet):
            waiting = self._get(method)
        elif isinstance(method, _CONSUMING):
            waiting = self.consuming.handle(method)
        elif isinstance(method, _PUBLISHING):
            waiting = self.publishing.handle(method)
        elif self.connection.modules.topology.handles(method):
            waiting = self.connection.modules.topology.handle(self, method)
        elif isinstance(method, m.ChannelClose):
            waiting = self._close_for_client()
        elif isinstance(method, m.ChannelFlow):
            if not method.active:
                raise not_implemented("active=false")
            self.send_method(m.ChannelFlowOk(active=True))
        elif isinstance(method, m.AccessRequest):
            self.send_method(m.AccessRequestOk(ticket=1))
        elif isinstance(method, m.ChannelOpen):
            raise AmqpError(ReplyCode.CHANNEL_ERROR, "second 'channel.open' seen")
        elif not isinstance(method, m.BasicCancelOk):  # Some clients answer the server's cancel.
            raise AmqpError(ReplyCode.COMMAND_INVALID, "unimplemented method")
        return waiting

    async def _get(self, method: m.BasicGet) -> None:
        """Executes basic.get after the channel's own publishes, so that it can find them."""
        storing = None if self._publishing is None else self._publishing.stored()
        if storing is not None:
            await storing
        getting = self.consuming.handle(method) if self._phase < _FAILED else None
        if getting is not None:
            await getting

    def _continue_in_task(self, waiting: Waiting, method: bytes) -> None:
        """Starts the task. If the handler has called `fail`, the task exists already."""
        self._current_method = method
        self._waiting = waiting
        if self.task is None:
            self.is_direct = False
            self._backlog = deque()
            self.task = self.connection.parts.tasks.start(self._work(self._backlog), name="channel")

    async def _work(self, backlog: deque[_Command]) -> None:
        """Awaits the current handler and executes the backlog. If the channel has failed or its
        connection is closing, it then releases the channel."""
        executed = 0
        while True:
            waiting, self._waiting = self._waiting, None
            if waiting is not None:
                try:
                    await waiting
                except Exception as failure:
                    self._fail(failure, method_ids(self._current_method))
            self._release_current()
            if backlog and executed >= _COMMANDS_PER_TURN:
                executed = 0
                await asyncio.sleep(0)
            if self._phase >= _FAILED or not backlog:
                break
            method, properties = backlog[0][:2]
            executed += 1 + (len(method) + len(properties)) // _TABLE_BYTES_PER_COMMAND
            size = _size_of(backlog[0])
            if size < _COSTLY_COMMAND_BYTES:
                self._current_method = method
                self._current_bytes = size
                self._waiting = self._execute_or_fail(backlog.popleft())
            else:
                await self.connection.parts.node.turns.call(self._execute_costly)
        if self._phase in (_DRAINING, _FAILED):
            await self._release()
        if self._failure is not None:
            self._send_failure(self._failure, backlog)
        self._drop_backlog()
        self.task = None
        self.is_direct = self._phase < _RELEASED and self._partial is None

    def _execute_costly(self) -> None:
        """Executes the next command, unless the channel has ended while it awaited its turn."""
        if self._backlog and self._phase < _FAILED:
            command = self._backlog.popleft()
            self._current_method, _, _ = command
            self._current_bytes = _size_of(command)
            self._waiting = self._execute_or_fail(command)

    def _drop_backlog(self) -> None:
        backlog, self._backlog = self._backlog, None
        self._release_current()
        while backlog:
            self.connection.intake.release_command(_size_of(backlog.popleft()))

    # --- closing

    def fail(self, failure: BaseException, method: type[AmqpMethod] | None = None) -> None:
        self._fail(failure, (0, 0) if method is None else method.IDS)

    def _fail(self, failure: BaseException, ids: tuple[int, int]) -> None:
        error = error_of(failure)
        if self.has_failed:
            return
        self._phase = _FAILED
        # The task releases the channel.
        self._continue_in_task(self._waiting, self._current_method)
        if error.closes_connection:
            self.connection.fail(error, ids)
            return
        self.connection.report(error, f"channel {self.number}")
        self._failure = m.ChannelClose(**error.close_fields(ids))

    def _send_failure(self, close: m.ChannelClose, backlog: deque[_Command]) -> None:
        """Sends channel.close, and answers the client's own close if the backlog has one."""
        self._phase = _CLOSE_SENT
        self._drop_partial()
        self._send_in_any_phase(close)
        if any(method.startswith(_CLOSE) for method, _, _ in backlog):
            self._send_in_any_phase(m.ChannelCloseOk())

    async def _close_for_client(self) -> None:
        await self._release()
        if self._failure is not None:
            # A publish has failed meanwhile, and the client must learn of it.
            self._send_failure(self._failure, deque([(_CLOSE, b"", b"")]))
            self._failure = None
        elif not self.connection.has_failed:
            self._drop_partial()
            self.connection.remove_channel(self)
            self._send_in_any_phase(m.ChannelCloseOk())

    def end(self) -> None:
        """Executes the backlog and releases the channel, because its connection is closing."""
        self._phase = max(self._phase, _DRAINING)
        self._drop_partial()
        if self._phase < _RELEASED and (self._publishing or self.used_consuming or self.task):
            self._continue_in_task(self._waiting, self._current_method)

    def abandon(self) -> None:
        """Releases the channel without waiting for anything."""
        self._drop_partial()
        self._drop_backlog()
        if self.task is not None:
            self.task.cancel()
        if asyncio.iscoroutine(self._waiting):
            self._waiting.close()
        if self._phase < _RELEASED and (self._publishing or self.used_consuming):
            self.connection.parts.tasks.start(self._close_handlers(), name="channel end")
        self._phase = max(self._phase, _RELEASED)

    async def _release(self) -> None:
        if self._publishing is not None:
            await quietly(self._publishing.stored)
        await self._close_handlers()

    async def _close_handlers(self) -> None:
        self._phase = _RELEASED
        self.is_direct = False
        if self._publishing is not None:
            await quietly(self._publishing.close)
        if self.used_consuming is not None:
            await quietly(self.used_consuming.close)

    def _send_in_any_phase(self, method: AmqpMethod) -> None:
        self.connection.output.send(method_frame(self.number, method))


async def quietly(step: Callable[[], Waiting]) -> None:
    """Runs a step of closing, whose failure can no longer be reported to the client."""
    try:
        if (waiting := step()) is not None:
            await waiting
    except Exception as failure:
        error_of(failure)  # This logs a bug.


def _is_large(message: PartialMessage) -> bool:
    return message.body_size > LARGE_BODY_BYTES and not message.is_too_large


def _size_of(command: _Command) -> int:
    method, properties, body = command
    body_size = 0 if isinstance(body, int) else len(body)
    return _COMMAND_OVERHEAD_BYTES + len(method) + len(properties) + body_size
