"""Executes basic.publish, and the methods that select confirms or transactions.

A message is parsed into an *envelope*, routed, and added to the batch of the channel's
`ExchangePublisher`, which stores it and reports to `_answer`. A channel has one of three modes:
- By default, the client hears only of failures, through basic.return or a channel error.
- After confirm.select, `_confirms` is set, and messages get a basic.ack or basic.nack.
- After tx.select, `_transaction` is set, and buffers the messages until tx.commit.

A method that returns `Waiting` gives None if it has finished, and otherwise an awaitable.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from cluster.buffers import Buffer
from node.api.exchanges.publishing import ExchangePublisher, RefusedByQueue, Route, RoutedMessage
from node.api.transactions.buffer import BufferFull, TransactionBudget, TransactionBuffer
from node.base.records.wire_fields import JOINED_BYTES_MIN, field_head
from node.base.rpc.errors import RequestRefused
from node.protocols.amqp import methods as m
from node.protocols.amqp.confirms import ConfirmSequence
from node.protocols.amqp.envelopes import PublishEnvelope, open_envelope
from node.protocols.amqp.errors import AmqpError, ReplyCode, not_found, precondition_failed
from node.protocols.amqp.frames import METHOD_FRAME, content_frames, frame
from node.protocols.amqp.method_codec import AmqpMethod
from node.protocols.amqp.parts import AmqpParts, ChannelLink, ConnectionLink, Waiting
from quorumq.v1.connections_pb2 import ChannelInfo
from quorumq.v1.records_pb2 import Record

_REMEMBERED_PROPERTIES_BYTES_MAX = 256
# These are the class and method ids, the reply code and the reply text of basic.return.
_NO_ROUTE = b"\x00\x3c\x00\x32" + ReplyCode.NO_ROUTE.to_bytes(2) + b"\x08NO_ROUTE"
# Sending the message again cannot help, so these close the channel instead of causing a nack.
_CLIENT_ERRORS = frozenset(
    {
        "PERMISSION_DENIED",
        "UNAUTHENTICATED",
        "RECORD_TOO_LARGE",
        "BATCH_TOO_LARGE",
        "MALFORMED_BATCH",
        "READ_ONLY",
    }
)


# A message's tag is its number in confirm mode. Otherwise a mandatory message has the function that
# encodes its basic.return, which is sent if a queue refuses the message.
_Tag = int | Callable[[], bytes] | None

# Shorter waits are ordinary flow control, about which clients need not hear.
BLOCKED_AFTER_S = 1.0


class _Return(NamedTuple):
    """Holds the basic.return of a transaction's mandatory message, which has no queue."""

    route: Route
    frames: bytes


class ChannelPublishing:
    """Routes each message as it arrives, and submits the messages of a turn together."""

    def __init__(self, parts: AmqpParts, channel: ChannelLink, budget: TransactionBudget) -> None:
        self._api = parts.api
        self._channel = channel
        self._client = channel.connection.context.client
        self._budget = budget.of(channel.connection.context.principal)
        self._publisher: ExchangePublisher | None = None
        self._confirms: ConfirmSequence | None = None
        self._confirm_number = 0  # of the latest message in confirm mode
        self._transaction: TransactionBuffer | None = None
        self._returns: list[_Return] = []  # to send when the transaction commits
        # Many publishers repeat their method and properties, so the last ones are kept parsed.
        self._last_parsed: tuple[bytes, bytes, PublishEnvelope | None] = b"", b"", None

    def publish(self, method: bytes, properties: bytes, body: Buffer) -> Waiting:
        """Takes a message whose method and properties have not been checked.

        `method` is the whole payload of the method frame, so the exchange's length is at index 6.
        `properties` starts with the property flags.
        """
        last_method, last_properties, envelope = self._last_parsed
        if envelope is None or method != last_method or properties != last_properties:
            envelope = self._parse(method, properties)
        publisher = self._publisher
        # Room is needed only to begin a batch.
        if publisher is not None and (publisher.batch or publisher.has_room):
            record = partial(envelope.record, body)
            route = publisher.route(
                envelope.exchange, envelope.routing_keys, envelope.headers, record
            )
            if route is not None:
                self._accept(route, envelope, method, body)
                return None
        return self._publish_after_waiting(envelope, method, body)

    def handle(self, method: AmqpMethod) -> Waiting:
        """Executes and answers confirm.select, tx.select, tx.commit or tx.rollback."""
        if isinstance(method, m.ConfirmSelect):
            self._select_confirms(method)
        elif isinstance(method, m.TxSelect):
            self._select_transactions()
        elif self._transaction is None:
            raise precondition_failed("channel is not transactional")
        elif isinstance(method, m.TxCommit):
            return self._commit(self._transaction)
        else:
            self._end_transaction(self._transaction)
            self._channel.consuming.rollback()
            self._channel.send_method(m.TxRollbackOk())
        return None

    def stored(self) -> Waiting:
        """Waits, if necessary, until each earlier publish has been stored or has failed."""
        if self._publisher is None:
            return None
        self._publisher.flush()
        return self._publisher.progress.so_far()

    def close(self) -> None:
        """Releases the channel's state. It is the last call, and normally follows `stored`."""
        if self._transaction is not None:
            self._end_transaction(self._transaction)
        if self._publisher is not None:
            self._publisher.close()

    def describe(self, info: ChannelInfo) -> None:
        info.is_confirming = self._confirms is not None
        info.is_transactional = self._transaction is not None

    def _parse(self, method: bytes, properties: bytes) -> PublishEnvelope:
        channel = self._channel
        envelope = open_envelope(
            method,
            properties,
            user=channel.connection.user,
            reply_address=lambda: channel.consuming.reply_address,
            seal_keys=self._api.routing.seal_keys,
        )
        is_small = len(properties) <= _REMEMBERED_PROPERTIES_BYTES_MAX
        if is_small and not envelope.asks_for_direct_reply:
            self._last_parsed = method, properties, envelope
        return envelope

    async def _publish_after_waiting(
        self, envelope: PublishEnvelope, method: bytes, body: Buffer
    ) -> None:
        """The slow path of `publish`: waits for the publisher, for room and for the route."""
        connection = self._channel.connection
        publisher = await self._open_publisher()
        await self._wait_for_room(publisher)
        record = partial(envelope.record, body)
        address = envelope.exchange, envelope.routing_keys, envelope.headers, record
        try:
            if (route := publisher.route(*address)) is None:
                route = await _wait_as_blocked(connection, publisher.resolve(*address))
        except RequestRefused as refused:
            if refused.reason != "EXCHANGE_NOT_FOUND":
                raise
            raise not_found("exchange", envelope.exchange, connection.context.namespace) from None
        self._accept(route, envelope, method, body)

    async def _open_publisher(self) -> ExchangePublisher:
        if self._publisher is None:
            context = self._channel.connection.new_context()
            self._publisher = await self._api.routing.open_publisher(context)
            self._publisher.on_answers = self._answer
            self._publisher.set_answered(self._confirms is not None)
        return self._publisher

    async def _wait_for_room(self, publisher: ExchangePublisher) -> None:
        if not publisher.has_room:
            await _wait_as_blocked(self._channel.connection, publisher.room())

    def _accept(self, route: Route, envelope: PublishEnvelope, method: bytes, body: Buffer) -> None:
        """Encodes a routed message, and adds it to the transaction or the publisher's batch."""
        # Serialized messages merge by concatenation.
        if len(body) < JOINED_BYTES_MIN:
            data = Record(value=bytes(body)).SerializeToString() + envelope.record_fields
        else:
            head = field_head(Record.VALUE_FIELD_NUMBER, len(body))
            data = b"".join((head, body, envelope.record_fields))
        message = RoutedMessage(route, data)
        return_frames = b""
        if envelope.is_mandatory and not route.is_routed:
            return_frames = self._return_frames(method, envelope.properties, body)
        if self._transaction is not None:
            self._buffer(self._transaction, message, return_frames)
            return
        if return_frames:
            self._channel.send(return_frames)
        tag: _Tag = None
        self._client.sends_unconfirmed |= self._confirms is None
        if self._confirms is not None:
            self._confirm_number += 1
            tag = self._confirm_number
        elif envelope.is_mandatory and envelope.exchange and not return_frames:
            tag = partial(self._return_frames, method, envelope.properties, body)
        self._client.published += 1
        assert self._publisher is not None
        self._publisher.add((message,), tag)

    def _return_frames(self, method: bytes, properties: bytes, body: Buffer) -> bytes:
        number = self._channel.number
        exchange_and_key = method[6:-1]  # without the ids, the ticket and the flags
        content = content_frames(number, properties, body, self._channel.connection.frame_max)
        return frame(METHOD_FRAME, number, _NO_ROUTE + exchange_and_key) + content

    def _answer(self, tags: list[_Tag], refusals: list[RequestRefused | None]) -> None:
        """Confirms or returns the messages of one batch, or closes the channel."""
        first_number = tags[0] if isinstance(tags[0], int) else None
        if first_number is not None and self._confirms is not None:
            self._channel.send(
                self._confirms.frames(first_number, list(map(_confirmation, refusals)))
            )
        if not any(refusals):
            return
        for tag, refusal in zip(tags, refusals, strict=True):
            if callable(tag) and isinstance(refusal, RefusedByQueue):
                self._channel.send(tag())
        for refused in _publisher_refusals(refusals):
            # Without confirms, only an error can show the publisher that a message was lost.
            is_silent_loss = first_number is None and not is_overflow(refused)
            if refused.reason in _CLIENT_ERRORS or is_silent_loss:
                self._channel.fail(refused, m.BasicPublish)
                break

    def _select_confirms(self, method: m.ConfirmSelect) -> None:
        if self._transaction is not None:
            raise precondition_failed("cannot switch from tx to confirm mode")
        if self._publisher is not None:
            self._publisher.flush()  # A batch must not mix messages with and without numbers.
            self._publisher.set_answered(True)
        self._confirms = self._confirms or ConfirmSequence(self._channel.number)
        if not method.nowait:
            self._channel.send_method(m.ConfirmSelectOk())

    def _select_transactions(self) -> None:
        if self._confirms is not None:
            raise precondition_failed("cannot switch from confirm to tx mode")
        if self._transaction is None:
            self._transaction = TransactionBuffer(self._budget)
            self._channel.consuming.make_transactional()
        self._channel.send_method(m.TxSelectOk())

    def _buffer(
        self, buffer: TransactionBuffer, message: RoutedMessage, return_frames: bytes
    ) -> None:
        try:
            buffer.add((message,), len(return_frames))
        except BufferFull as full:
            code = ReplyCode.RESOURCE_ERROR if full.is_shared else ReplyCode.PRECONDITION_FAILED
            raise AmqpError(code, str(full)) from None
        if return_frames:
            self._returns.append(_Return(message.route, return_frames))

    def _end_transaction(
        self, buffer: TransactionBuffer
    ) -> tuple[list[RoutedMessage], list[_Return]]:
        """Returns the messages and their returns, and begins the next transaction."""
        returns, self._returns = self._returns, []
        return buffer.clear(), returns

    async def _commit(self, transaction: TransactionBuffer) -> None:
        if self._publisher is not None and transaction.messages:
            await self._publisher.progress.wait()  # Messages from before tx.select come first.
            room = self._publisher.room_to_commit(transaction.messages)
            await _wait_as_blocked(self._channel.connection, room)
        messages, returns = self._end_transaction(transaction)
        self._client.published += len(messages)
        await self._commit_atomically(messages, returns)
        self._channel.send_method(m.TxCommitOk())

    async def _commit_atomically(
        self, messages: list[RoutedMessage], returns: list[_Return]
    ) -> None:
        consuming = self._channel.consuming
        commit = self._api.transactions.commit_buffered
        mandatory = {one.route for one in returns}
        try:
            async with consuming.committing() as inputs:
                if messages or inputs.acks:
                    publisher = await self._open_publisher()
                    context = self._channel.connection.new_context()
                    await commit(publisher, messages, inputs, context, mandatory=mandatory)
                if returns:
                    self._channel.send(b"".join(one.frames for one in returns))
        except RequestRefused as refused:
            raise _failed_commit(refused) from None
        if (settling := consuming.settled()) is not None:
            with suppress(RequestRefused):  # It has committed, and the requeues are retried.
                await settling


def _confirmation(refused: RequestRefused | None) -> bool | None:
    """Returns True for an ack, False for a nack, and None if the channel closes instead.

    A client that got a nack first would report only that, and not the reason for the closing.
    """
    if refused is None:
        return True
    closes_channel = refused.reason in _CLIENT_ERRORS and not isinstance(refused, RefusedByQueue)
    return None if closes_channel else False


def _publisher_refusals(refusals: list[RequestRefused | None]) -> list[RequestRefused]:
    """Returns the refusals except those caused by subscribers, which must not close the channel."""
    return [why for why in filter(None, refusals) if not isinstance(why, RefusedByQueue)]


def is_overflow(refused: RequestRefused) -> bool:
    """Returns whether a queue refused the message because it is full."""
    return refused.error.limit.name.startswith(("queue_", "transient_"))


async def _wait_as_blocked[T](connection: ConnectionLink, step: Awaitable[T]) -> T:
    """Awaits the step, and sends connection.blocked if it takes long."""
    is_blocked = False

    def block() -> None:
        nonlocal is_blocked
        is_blocked = True
        connection.count_blocked(1)

    timer = asyncio.get_running_loop().call_later(BLOCKED_AFTER_S, block)
    try:
        return await step
    finally:
        timer.cancel()
        if is_blocked:
            connection.count_blocked(-1)


def _failed_commit(refused: RequestRefused) -> AmqpError:
    """Returns the channel error for a commit. The manual promises how its text begins."""
    outcome = "tx aborted" if refused.error.outcome_known else "tx outcome unknown"
    why = refused.error.message.removeprefix("the transaction was aborted: ")
    return precondition_failed(f"{outcome}: {why}")
