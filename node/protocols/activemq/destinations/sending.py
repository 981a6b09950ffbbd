"""Encodes the messages of one connection, and passes them to its publisher or a transaction.

A message has one *copy* for each queue or topic that its destination stands for.

A copy becomes a record for the publisher or, if the message asks for later delivery, possibly a
schedule. A delayed record may first wait in a *holding queue*; see `scheduling`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from node.api.broker import BrokerApi
from node.api.exchanges.publishing import (
    ExchangePublisher,
    Route,
    RoutedMessage,
    is_by_queue,
    naming_queue,
)
from node.api.queues.ledger import TransactionInputs
from node.api.transactions.calls import would_fail_again
from node.base.progress import Progress
from node.base.rpc.errors import RequestRefused
from node.protocols.activemq.destinations.destination import Destination, ExchangeAddress
from node.protocols.activemq.destinations.errors import (
    DestinationError,
    Problem,
    TemporaryDeleted,
    error_of,
)
from node.protocols.activemq.destinations.exchanges import MISSING_EXCHANGE, routable_record
from node.protocols.activemq.destinations.existing_queues import with_queue_ttl
from node.protocols.activemq.destinations.ignored_settings import SettingsReporter
from node.protocols.activemq.destinations.message import Message
from node.protocols.activemq.destinations.parts import ClientParts, as_errors
from node.protocols.activemq.destinations.records import record_of, short_id
from node.protocols.activemq.destinations.scheduling import (
    delay_target,
    is_scheduled,
    lacks_holding_queue,
    scheduled_copy,
)
from node.protocols.activemq.destinations.targets import Copy, SendTargets
from node.protocols.activemq.destinations.transactions import Transaction
from quorumq.v1.queues_pb2 import QueueConfig
from quorumq.v1.records_pb2 import Record
from quorumq.v1.schedules_pb2 import CreateScheduleRequest

SendListener = Callable[[DestinationError | None], None]

# One turn of the event loop encodes copies of about this total size. The next two constants express
# the fixed cost of a copy and of a property in bytes.
_COPIED_BYTES_MAX = 4 << 20
_COPY_BYTES = 16 << 10
_PROPERTY_BYTES = 1 << 10


class Send(NamedTuple):
    """Holds the arguments of `Client.send`."""

    message: Message
    done: SendListener
    within: Transaction | None = None  # the transaction that it belongs to
    is_repeatable: bool = False  # The client may send it again, so duplicates are detected.

    def fail(self, error: DestinationError) -> None:
        if self.within is not None:  # Clients do not wait for such sends, so the commit reports it.
            self.within.failure = self.within.failure or error
        self.done(error)


class _AllCopies:
    """Answers a message when each of its copies has been answered, with the first failure."""

    def __init__(self, count: int, done: SendListener) -> None:
        self._missing = count
        self._done = done
        self._failure: DestinationError | None = None

    def __call__(self, failure: DestinationError | None) -> None:
        self._failure = self._failure or failure
        self._missing -= 1
        if not self._missing:
            self._done(self._failure)


class Sender:
    """Sends the messages of one `Client`.

    `send` is synchronous if the destinations exist and the publisher has room. Otherwise it returns
    `_send_slowly`, which creates them and waits. Both paths end in `_accept`.
    """

    def __init__(
        self, parts: ClientParts, targets: SendTargets, reporter: SettingsReporter
    ) -> None:
        # Tracks the messages that are being stored. It is a placeholder until the publisher opens.
        self.progress = Progress()
        self._reporter = reporter
        self._parts = parts
        self._targets = targets
        self._context = parts.new_context()
        self._activity = self._context.client
        self._publisher: ExchangePublisher | None = None

    def send(self, send: Send) -> Awaitable[None] | None:
        """The caller must await a result that is not None before its next message."""
        publisher = self._publisher
        message = send.message
        if publisher is None or not (publisher.batch or publisher.has_room):
            return self._send_slowly(send)
        if message.exchange is not None:
            return self._route(send, message.exchange, publisher)
        try:
            copies = self._targets.known(message.destination, self._context)
        except DestinationError, RequestRefused:
            copies = None  # The slow path tries again, and reports the error.
        if not copies or not all(publisher.may_send(copy.target.route) for copy in copies):
            return self._send_slowly(send)
        if message.properties and is_scheduled(message) and lacks_holding_queue(message, copies):
            return self._send_slowly(send)
        return self._accept(send, copies)

    async def prepare(
        self, destination: Destination, new_queue: QueueConfig | None = None
    ) -> tuple[Copy, ...]:
        """Returns the destination's copies once they can be sent. Raises DestinationError."""
        with as_errors():
            publisher = await self.publisher()
            copies = await self._parts.retrying(partial(self._targets.open, destination, new_queue))
            for copy in copies:
                await publisher.admit(copy.target.route)
        return copies

    async def commit(self, transaction: Transaction, inputs: TransactionInputs) -> None:
        """Stores a transaction's messages, schedules and acknowledgements, or none of them."""
        if (failure := transaction.failure) is not None:
            if failure.refusal is None or would_fail_again(failure.refusal):
                inputs.postpone()
            raise DestinationError(Problem.ROLLED_BACK, failure.text, failure.refusal)
        parts = self._parts
        messages = transaction.buffer.messages
        if not (messages or inputs.acks or transaction.schedules):
            return
        publisher = await self.publisher()
        if messages:
            await self.progress.wait()
            await publisher.room_to_commit(messages)
        api = parts.api.transactions
        context = parts.new_context()
        if transaction.schedules:
            session = api.new_creating_session()
            pending = parts.api.schedules.pending(session)
            async with pending.committing(transaction.schedules, parts.retrying):
                await api.commit_buffered(publisher, messages, inputs, context, session)
        else:
            await api.commit_buffered(publisher, messages, inputs, context)

    async def publisher(self) -> ExchangePublisher:
        """Returns the connection's publisher, which the first call opens. Raises RequestRefused."""
        if self._publisher is None:
            opened = await self._parts.api.routing.open_publisher(self._parts.new_context())
            # During the wait, another call may have opened one, or the connection may have closed.
            if self._publisher is not None or self._parts.owner.is_closed:
                opened.close()
            self._publisher = self._publisher or opened
            self._publisher.on_answers = _answer
            self.progress = self._publisher.progress
        return self._publisher

    def close(self) -> None:
        if self._publisher is not None:
            self._publisher.close()

    async def _send_slowly(self, send: Send) -> None:
        message = send.message
        try:
            with as_errors():
                publisher = await self.publisher()
                if not publisher.has_room:
                    await publisher.room()
            if message.exchange is not None:
                await self._route_slowly(send, message.exchange, publisher)
                return
            copies = await publisher.await_disk(
                lambda: self.prepare(message.destination, message.new_queue),
                lambda prepared: (copy.target.route for copy in prepared),
            )
            members = message.destination.parts()
            if not copies and any(member.is_pattern and not member.is_topic for member in members):
                # ActiveMQ and RabbitMQ keep such a message, so it must not be dropped silently.
                text = f"no queue matches {message.destination}"
                raise DestinationError(Problem.INVALID_DESTINATION, text)
            if is_scheduled(message) and lacks_holding_queue(message, copies):
                with as_errors():
                    await self._parts.retrying(partial(self._targets.open_holding_queues, copies))
                copies = await self.prepare(message.destination, message.new_queue)
        except DestinationError as error:
            is_late = isinstance(error, TemporaryDeleted) and len(message.destination.parts()) == 1
            if is_late and send.within is not None:
                send.done(None)  # A requester that has left must not fail its server's commit.
            else:
                send.fail(error)
            return
        if (waiting := self._accept(send, copies)) is not None:
            await waiting

    def _accept(
        self, send: Send, copies: tuple[Copy, ...], indexes: range | None = None
    ) -> Awaitable[None] | None:
        """Encodes the copies, or only those at `indexes`, and stores, buffers or schedules them.

        A new message comes without `indexes`. If its copies are too much work for one turn of the
        event loop, `_accept_in_turns` calls this again for one range of them at a time.
        """
        message, done, within, _ = send
        if indexes is None:
            if message.new_queue is not None or message.ignored:
                self._reporter.of_message(message, copies)
            if len(copies) > 1:
                per_turn = _copies_per_turn(message)
                if per_turn < len(copies):
                    return self._accept_in_turns(send, copies, per_turn)
            indexes = range(len(copies))
        try:
            routed, schedules = _encoded(message, copies, indexes, _dedup_id(send), self._parts.api)
            if within is not None:
                within.add(routed, schedules)
            elif len(copies) == len(indexes) > 1:
                self._check_members(routed)
        except DestinationError as error:
            send.fail(error)
            return None
        if within is not None or not copies:
            done(None)
            return None
        if indexes.start == 0:  # A message counts once, however many turns it takes.
            self._activity.published += 1
        if len(indexes) > 1:
            done = _AllCopies(len(indexes), done)
        assert self._publisher is not None
        for routed_copy in routed:
            listener = partial(_answer_member, routed_copy.route, done) if len(copies) > 1 else done
            self._publisher.add((routed_copy,), listener)
        return self._schedule_all(schedules, done) if schedules else None

    async def _accept_in_turns(self, send: Send, copies: tuple[Copy, ...], per_turn: int) -> None:
        """Encodes further copies only when the earlier ones are stored, which bounds the memory."""
        turns = [range(len(copies))[at : at + per_turn] for at in range(0, len(copies), per_turn)]
        try:
            if send.within is None:
                await self._check_in_turns(send, copies, turns)
        except DestinationError as error:
            send.fail(error)
            return
        send = send._replace(done=_AllCopies(len(turns), send.done))
        for indexes in turns:
            await asyncio.sleep(0)
            if indexes.start:
                await self.progress.wait()
            waiting = self._accept(send, copies, indexes)
            if waiting is not None:
                await waiting

    async def _check_in_turns(
        self, send: Send, copies: tuple[Copy, ...], turns: list[range]
    ) -> None:
        for indexes in turns:
            await asyncio.sleep(0)
            routed, _ = _encoded(send.message, copies, indexes, _dedup_id(send), self._parts.api)
            self._check_members(routed)

    def _check_members(self, routed: list[RoutedMessage]) -> None:
        """Raises DestinationError if a member of a composite destination is certain to refuse."""
        assert self._publisher is not None
        if (found := self._publisher.certain_refusal(routed)) is not None:
            raise error_of(naming_queue(found.refusal, found.route.destinations[0]))

    async def _schedule_all(
        self, requests: list[CreateScheduleRequest], done: SendListener
    ) -> None:
        create = self._parts.api.schedules.create_schedule
        for request in requests:
            try:
                await self._parts.retrying(partial(create, request))
            except RequestRefused as refused:
                done(error_of(refused))
            else:
                done(None)

    # --- exchanges -------------------------------------------------------------------------------

    def _route(
        self, send: Send, address: ExchangeAddress, publisher: ExchangePublisher
    ) -> Awaitable[None] | None:
        try:
            record = routable_record(send.message, address)
            route = publisher.route(
                address.name, (address.key,), lambda: record.headers, lambda: record
            )
            if route is None:
                return self._send_slowly(send)
            self._accept_routed(send, route, record, publisher)
        except DestinationError as error:
            send.fail(error)
        return None

    async def _route_slowly(
        self, send: Send, address: ExchangeAddress, publisher: ExchangePublisher
    ) -> None:
        """Raises DestinationError."""
        message = send.message
        record = routable_record(message, address)
        try:
            route = await publisher.resolve(
                address.name, (address.key,), lambda: record.headers, lambda: record
            )
        except RequestRefused as refused:
            if refused.reason != "EXCHANGE_NOT_FOUND":
                raise error_of(refused) from None
            message = replace(message, exchange=None, ignored=(*message.ignored, MISSING_EXCHANGE))
            await self._send_slowly(send._replace(message=message))
        else:
            self._accept_routed(send, route, record, publisher)

    def _accept_routed(
        self, send: Send, route: Route, record: Record, publisher: ExchangePublisher
    ) -> None:
        """Raises DestinationError."""
        message = send.message
        if is_scheduled(message):
            message = replace(message, ignored=(*message.ignored, "AMQ_SCHEDULED_*"))
        if message.ignored:
            self._reporter.of_message(message, ())
        routed = [RoutedMessage(route, record.SerializeToString())]
        if send.within is None:
            self._activity.published += 1
            publisher.add(routed, send.done)
        else:
            send.within.add(routed, ())
            send.done(None)


def _answer(listeners: list[SendListener], refusals: list[RequestRefused | None]) -> None:
    for done, refused in zip(listeners, refusals, strict=True):
        done(None if refused is None else error_of(refused))


def _answer_member(route: Route, done: SendListener, failure: DestinationError | None) -> None:
    """Says which member of a composite destination has refused a message that others may have."""
    if failure is not None and failure.refusal is not None and is_by_queue(failure.refusal):
        failure = error_of(naming_queue(failure.refusal, route.destinations[0]))
    done(failure)


def _copies_per_turn(message: Message) -> int:
    pairs = (
        *message.properties.items(),
        (message.correlation_id, message.type),
        (message.group_id, message.user_id),
    )
    size = sum(len(value) for pair in pairs for value in pair if isinstance(value, str | bytes))
    size += len(message.body or b"") + _COPY_BYTES + _PROPERTY_BYTES * len(message.properties)
    return max(1, _COPIED_BYTES_MAX // size)


def _dedup_id(send: Send) -> str:
    """A repeated transaction is a new attempt, so its messages must not count as duplicates."""
    return short_id(send.message.message_id) if send.is_repeatable and send.within is None else ""


def _encoded(
    message: Message, copies: tuple[Copy, ...], indexes: range, dedup_id: str, api: BrokerApi
) -> tuple[list[RoutedMessage], list[CreateScheduleRequest]]:
    """Returns the records to publish and the schedules to create for the copies at `indexes`."""
    routed = []
    schedules = []
    is_later = is_scheduled(message)
    for index in indexes:
        copy = copies[index]
        adjusted = message
        if message.rabbitmq_expires_at_ms and copy.is_rabbitmq_queue:
            adjusted = replace(message, expires_at_ms=message.rabbitmq_expires_at_ms)
        if message.new_queue is not None and copy.config is not None:
            adjusted = with_queue_ttl(adjusted, message.new_queue, copy.config.declared)
        record = (
            scheduled_copy(adjusted, copy, index)
            if is_later
            else record_of(adjusted, copy.destination)
        )
        if isinstance(record, CreateScheduleRequest):
            schedules.append(record)
            continue
        if not copy.target.takes_priorities:  # Every message has one, even if its sender set none.
            record.priority = 0
        target = delay_target(record, copy) if is_later and record.delay_ms else copy.target
        has_dedup_id = bool(dedup_id) and target.takes_dedup_ids
        if has_dedup_id:
            # Two parts of a composite destination may share a topic that another protocol has
            # created. Their copies must not count as duplicates of each other.
            record.dedup_id = (
                short_id(f"{dedup_id}/{copy.destination}") if len(copies) > 1 else dedup_id
            )
        routed.append(RoutedMessage(target.route, record.SerializeToString(), has_dedup_id))
    return routed, schedules
