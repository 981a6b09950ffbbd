"""Runs one AMQP 1.0 connection.

[SASL header -> login] -> AMQP header -> open -> frames of sessions -> close

However a connection ends, its links first finish the messages and outcomes that have arrived.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from node.api.admin.connections.calls import ConsumerState, client_text
from node.api.context import RequestContext
from node.api.queues.named_queues import QueueOwner
from node.base.rpc.errors import RequestRefused
from node.base.shares import UserShares
from node.base.work.pace import paced
from node.protocols.activemq.destinations.errors import DestinationError
from node.protocols.amqp.connection import FINISH_S_MAX
from node.protocols.amqp.deliveries import NodeDeliveries
from node.protocols.amqp.options import (
    FRAME_BYTES_MAX,
    HEARTBEAT_S,
    MESSAGE_BYTES_MAX,
    NODE_CHANNELS_MAX,
)
from node.protocols.amqp.parts import AmqpParts
from node.protocols.amqp10 import frames, negotiation
from node.protocols.amqp10 import performatives as p
from node.protocols.amqp10.codec import WORK, Decoder, decode
from node.protocols.amqp10.composites import Composite, composite_of
from node.protocols.amqp10.errors import Amqp10Error, Condition, SessionFailure, error_of
from node.protocols.amqp10.frames import WORK_PER_FRAME, WORK_PER_TURN, frame, framing_error
from node.protocols.amqp10.incoming import IncomingLink
from node.protocols.amqp10.link import ATTACHED
from node.protocols.amqp10.released import ReleasedMessages
from node.protocols.amqp10.session import NODE_LINK_BYTES_MAX, LinkRegistry, Session
from node.protocols.amqp10.termini import Peer, Resolver, Transaction, fail_transaction
from node.protocols.connection.heartbeats import HeartbeatTimer
from node.protocols.connection.phased import GOODBYE_S, Phase, PhasedConnection
from node.protocols.connection.reservations import LARGE_BODY_BYTES
from node.protocols.connection.server import SHUTDOWN, ProtocolServer
from quorumq.v1.connections_pb2 import ChannelInfo, ConnectionInfo

logger = logging.getLogger(__name__)

FRAME_VALUES_MAX = 2_000
_VALUE_BYTES = 64  # A decoded value takes about this much memory.
_EMPTY_FRAME = frame(0, b"")
_DISPOSITION = bytes([p.Disposition.CODE])
_TRANSFER = bytes([p.Transfer.CODE])
_CATCH_UP_S_MAX = 2.0


@dataclass(slots=True)
class Amqp10Shared:
    """Holds what all connections of a node share. Sessions count as channels of AMQP 0-9-1."""

    parts: AmqpParts
    channels: UserShares
    deliveries: NodeDeliveries
    new_resolvers: Callable[[Peer], list[Resolver]]
    link_bytes: UserShares = field(default_factory=lambda: UserShares(NODE_LINK_BYTES_MAX))
    released: ReleasedMessages = field(default_factory=ReleasedMessages)


class Amqp10Connection(PhasedConnection):
    """Negotiates the connection, passes frames to its sessions, and closes it.

    `Host` and `Peer` document the methods that sessions, links and termini call.
    """

    answers_max = 1  # Link credit bounds the answers instead.
    unread_bytes_max = 4 << 20
    open: p.Open
    is_qpid_jms: bool
    _links: LinkRegistry

    def __init__(self, server: ProtocolServer, shared: Amqp10Shared) -> None:
        self._input = frames.FrameInput(self._take_header, self._take_frame)
        super().__init__(server, self._input, "AmqpConnect")
        self.parts = shared.parts
        self.node_deliveries = shared.deliveries
        self.released = shared.released
        self.frame_bytes_max = frames.FRAME_BYTES_MIN
        self.resolvers: list[Resolver] = []
        self.transactions: dict[bytes, Transaction] = {}
        self._shared = shared
        self._count = server.counted.count
        self._reply: p.Open | None = None  # once it has been sent
        self._namespace = ""  # until it is open
        self._sessions: dict[int, Session] = {}
        self._disposing: Session | None = None  # It has yet to apply its last dispositions.
        self._queue_owner: QueueOwner | None = None
        self._partial_bytes = 0  # of incomplete messages on all links
        self._has_close = False  # The client has sent a close.
        self._work_left = WORK_PER_TURN
        self._error: Amqp10Error | None = None
        self._step_s = FINISH_S_MAX  # the timeout of each `closing_step`
        self._step_timeouts: dict[asyncio.Timeout, None] = {}

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._negotiation = negotiation.Negotiation(self.login, self._input, self.output)

    # --- what sessions, links and termini use

    @property
    def context(self) -> RequestContext:
        return self.login.context

    @property
    def has_failed(self) -> bool:
        return self._phase is not Phase.TAKING and not self._has_close

    def new_context(self) -> RequestContext:
        return self.login.new_context()

    def queue_owner(self) -> QueueOwner:
        if self._queue_owner is None:
            self._queue_owner = self.parts.api.queues.new_owner(self.close)
        return self._queue_owner

    def block(self, work: Awaitable[None], size: int, fail: Callable[[Exception], None]) -> None:
        self._block(work, size, fail)

    def hold_partial(self, size: int) -> None:
        self._partial_bytes += size
        if self._partial_bytes > LARGE_BODY_BYTES:  # No message announces its size.
            self.intake.expect(max(MESSAGE_BYTES_MAX, self._partial_bytes), is_known=False)
        elif self.intake.expected_bytes:
            self.intake.expect(0)
        self.intake.hold_partial(size)

    async def pass_backlogs(self) -> None:
        if tasks := self._backlog_tasks():
            await asyncio.wait(tasks)

    def _backlog_tasks(self) -> list[asyncio.Task[None]]:
        links = self._links.sizes
        return [link.passing for link in links if isinstance(link, IncomingLink) and link.passing]

    def is_receiving(self, transaction: bytes) -> bool:
        links = self._links.sizes
        return any(
            isinstance(link, IncomingLink) and link.is_receiving(transaction) for link in links
        )

    async def catch_up(self) -> None:
        """The wait is short, because a client must be able to delete the queue that blocks it."""
        with suppress(TimeoutError, RequestRefused, Amqp10Error, DestinationError):
            async with asyncio.timeout(_CATCH_UP_S_MAX):
                for link in list(self._links.sizes):
                    flushing = link.terminus.flush() if link.phase is ATTACHED else None
                    if flushing is not None:
                        await flushing

    def resume_output(self) -> None:
        """Begins with another session each time, since the first may take all the room."""
        if sessions := list(self._sessions.values()):
            first = sessions[0].wire.channel
            self._sessions[first] = self._sessions.pop(first)
        for session in sessions:
            session.resume()

    def report(self, error: Amqp10Error, what: str) -> None:
        errors = self.parts.counted.errors
        errors[error.condition.value] = errors.get(error.condition.value, 0) + 1
        self.log_closing(f"{error.condition}: {p.Error.of(error).description}", what)

    def log_closing(self, why: str, what: str = "the connection") -> None:
        level = self.server.log_level()
        logger.log(level, "closing %s of the AMQP 1.0 client at %s: %r", what, self.peer[0], why)

    # --- what operators see

    @property
    def namespace(self) -> str:
        return self._namespace

    def add_details(self, info: ConnectionInfo) -> None:
        super().add_details(info)
        info.protocol_version = "1.0"
        info.channel_count = len(self._sessions)
        if self._reply is None:
            info.state = "starting"
            return
        info.container_id = client_text(self.open.container_id)
        info.heartbeat_ms = self.open.idle_time_out or 0
        if self._phase is Phase.TAKING and self._backlog_tasks():
            info.state = "blocked"

    def channels(self) -> Iterable[ChannelInfo]:
        return [self._sessions[channel].describe() for channel in sorted(self._sessions)]

    def held_messages(self) -> int:
        return sum(len(session.ledger.outstanding) for session in self._sessions.values())

    def consumers(self) -> Iterator[ConsumerState]:
        for channel in sorted(self._sessions):
            for link in self._sessions[channel].outgoing_links():
                yield from link.terminus.consumers()

    # --- input

    def _awaits_answers(self, count: int) -> bool:
        return False

    def _start_next(self) -> bool:
        try:
            return self._input.advance(self.intake)
        finally:
            self._apply_dispositions()

    def _apply_dispositions(self) -> None:
        if self._disposing is not None:
            self._disposing.apply_dispositions()
            self._disposing = None

    def _take_header(self, header: bytes) -> None:
        if (waiting := self._negotiation.take_header(header)) is not None:
            self._block(waiting, 0, self.fail)

    def _take_frame(self, kind: int, channel: int, body: bytes) -> bool:
        """Handles a frame, and returns whether the next one may follow at once.

        The three frequent kinds have quick parsers. All other frames go to `_take_any`.
        """
        work_before = WORK.values
        session = self._sessions.get(channel)
        code = body[2:3]  # of the performative, if its descriptor has the usual encoding
        try:
            if session is None or kind != frames.AMQP_FRAME or not session.wire.is_open:
                self._take_any(kind, channel, body)
            elif code == _DISPOSITION and (disposition := frames.quick_disposition(body)):
                self._count(p.Disposition.NAME)
                if self._disposing is not session:
                    self._apply_dispositions()
                    self._disposing = session
                session.take_disposition(*disposition)
            elif code == _TRANSFER and (transfer := frames.quick_transfer(body)):
                self._count(p.Transfer.NAME)
                if self._disposing is not None:
                    self._apply_dispositions()
                session.take_transfer(*transfer)
            elif flow := frames.quick_flow(body):
                self._count(p.Flow.NAME)
                self._apply_dispositions()
                session.take_flow(flow)
            else:
                self._take_any(kind, channel, body)
        except SessionFailure as failure:
            self._sessions[channel].fail(failure)
        self._work_left -= WORK_PER_FRAME + WORK.values - work_before
        if self._work_left <= 0:  # The count spans reads, of which a turn can have many.
            self._work_left = WORK_PER_TURN
            self.intake.yield_turn()
        return self._blocking is None

    def _take_any(self, kind: int, channel: int, body: bytes) -> None:
        self._apply_dispositions()
        if kind != (frames.AMQP_FRAME if self._negotiation.is_complete else frames.SASL_FRAME):
            raise framing_error(f"a frame of type {kind} is not expected")
        if kind == frames.SASL_FRAME:
            waiting = self._negotiation.take_sasl(composite_of(decode(body, FRAME_VALUES_MAX)))
            if waiting is not None:
                self._block(waiting, len(body), self.fail)
        elif body:
            decoder = Decoder(body, 0, FRAME_VALUES_MAX)
            performative = composite_of(decoder.read())
            if not p.Open.CODE <= performative.CODE <= p.Close.CODE:
                raise framing_error(f"{performative.NAME} is not a performative")
            self._count(performative.NAME)
            WORK.values += 4 * WORK_PER_FRAME
            size = len(body) + _VALUE_BYTES * decoder.values
            self._execute(channel, performative, body[decoder.at :], size)

    def _execute(self, channel: int, body: Composite, payload: bytes, size: int) -> None:
        if self._reply is None:
            if not isinstance(body, p.Open) or channel:
                raise framing_error("the first frame must be an open on channel 0")
            self._block(self._open(body), size, self.fail)
        elif channel > self._reply.channel_max:
            raise framing_error(f"the channel {channel} exceeds {self._reply.channel_max}")
        elif isinstance(body, p.Open):
            raise Amqp10Error(Condition.ILLEGAL_STATE, "the connection is open already")
        elif isinstance(body, p.Close):
            self._has_close = True
            self.end_input()
        elif isinstance(body, p.Begin):
            self._begin(channel, body)
        elif (session := self._sessions.get(channel)) is None:
            raise framing_error(f"the channel {channel} has no session")
        elif isinstance(body, p.End):
            self._block(self._end(session), 0, self.fail)
        elif session.wire.is_open:
            session.take(body, payload, size)
        elif isinstance(body, p.Transfer | p.Disposition):
            fail_transaction(self, body.state, "a session has failed during the transaction")

    async def _open(self, wanted: p.Open) -> None:
        node = self.server.node
        self.open = wanted
        self.is_qpid_jms = wanted.properties.get("product") == "QpidJMS"
        self.activity.name, self.activity.library = negotiation.client_of(wanted)
        if self.server.is_stopping:
            raise Amqp10Error(Condition.CONNECTION_FORCED, SHUTDOWN)
        reply = negotiation.answer_to(wanted, node)
        namespace = await negotiation.namespace_for(wanted, node, self.new_context())
        async with node.api.virtual_hosts.opening(namespace, self.new_context()):
            self._namespace = self.context.namespace = namespace
        self.on_logged_in()
        self.frame_bytes_max = reply.max_frame_size
        self._input.frame_bytes_max = FRAME_BYTES_MAX
        self._links = LinkRegistry(self._shared.link_bytes, self.account)
        self.resolvers = self._shared.new_resolvers(self)
        for resolver in self.resolvers:
            await resolver.open(reply)
        answer = frame(0, reply.encode())
        while len(answer) > self.frame_bytes_max:
            reply.properties.popitem()
            answer = frame(0, reply.encode())
        self._reply = reply
        self.output.send(answer)
        HeartbeatTimer(self, _EMPTY_FRAME, HEARTBEAT_S, sends=False).start()
        if wanted.idle_time_out:
            HeartbeatTimer(self, _EMPTY_FRAME, wanted.idle_time_out / 1000, watches=False).start()

    def _begin(self, channel: int, begin: p.Begin) -> None:
        if channel in self._sessions or begin.remote_channel is not None:
            raise framing_error(f"a session cannot begin on channel {channel}")
        if not self._shared.channels.fits(self.account):
            text = f"the node has reached its limit of {NODE_CHANNELS_MAX} sessions and channels"
            raise Amqp10Error(Condition.RESOURCE_LIMIT_EXCEEDED, text)
        self._shared.channels.add(self.account, 1)
        self._sessions[channel] = Session(self, channel, begin, self._links)

    async def _end(self, session: Session) -> None:
        await asyncio.wait([session.end(p.End())])
        del self._sessions[session.wire.channel]
        self._shared.channels.add(self.account, -1)

    # --- closing

    def fail(self, failure: Exception) -> None:
        error = error_of(failure)
        if self._error is None and self._phase is not Phase.CLOSED:
            self._error = error
            self.report(error, "the connection")
        self.end_input()

    def close(self, why: str) -> None:
        self.fail(Amqp10Error(Condition.CONNECTION_FORCED, why))

    def on_silence(self, why: str) -> None:
        self.fail(Amqp10Error(Condition.RESOURCE_LIMIT_EXCEEDED, why))

    def on_revoked(self, why: str) -> None:
        self.fail(Amqp10Error(Condition.UNAUTHORIZED_ACCESS, why))

    def shut_down(self, why: str, within_s: float) -> None:
        if self._phase is Phase.TAKING:
            self.close(why)
        self._give_up_in(2 * within_s)

    def say_goodbye(self, why: str) -> None:
        error = self._error or Amqp10Error(Condition.CONNECTION_FORCED, why)
        if self._error is None:
            self.report(error, "the connection")
        self.output.send(frame(0, p.Close(error=p.Error.of(error)).encode()))

    async def evict(self, why: str) -> None:
        await super().evict(why)
        await asyncio.wait([self.closed], timeout=self.eviction_s + GOODBYE_S)

    def _give_up(self) -> None:
        """Keeps the socket for a moment, to send the reason."""
        self.end_input()
        self._stop_waiting()
        self.set_deadline(GOODBYE_S, self.abort)

    def _stop_waiting(self) -> None:
        super()._stop_waiting()
        self._step_s = 0.0
        for timeout in self._step_timeouts:
            if not timeout.expired():
                timeout.reschedule(0)

    async def closing_step(self, step: Callable[[], Awaitable[Any] | None]) -> Amqp10Error | None:
        timeout = asyncio.timeout(self._step_s)
        try:
            if (waiting := step()) is not None:
                async with timeout:
                    self._step_timeouts[timeout] = None
                    await waiting
        except TimeoutError:
            text = "the last messages or outcomes could not be completed"
            return Amqp10Error(Condition.INTERNAL_ERROR, text)
        except Exception as failure:
            return error_of(failure)
        finally:
            self._step_timeouts.pop(timeout, None)
        return None

    async def _finish(self) -> None:
        sessions = list(self._sessions.values())
        running = [session for session in sessions if session.wire.is_open]
        if tasks := [one.end(None) async for one in paced(sessions)]:
            await asyncio.wait(tasks)
        self._shared.channels.add(self.account, -len(sessions))
        self._sessions.clear()
        for session in running:  # No end has told the client of their last errors.
            self._error = self._error or session.error
        for resolver in self.resolvers:
            await self.closing_step(resolver.close)
        if self._queue_owner is not None:
            await self.closing_step(self._queue_owner.close)
            await self.closing_step(self._queue_owner.released)
        self.login.end()
        if self._negotiation.is_complete:
            if self._reply is None:
                self.output.send(frame(0, negotiation.refusing_answer(self.server.node).encode()))
            close = p.Close(error=p.Error.of(self._error) if self._error else None)
            self.output.send(frame(0, close.encode()))
        self.output.flush()
        self.output.end()  # Not even a heartbeat may follow a close.
        self._give_up_in(GOODBYE_S)
        await self._linger(GOODBYE_S)
