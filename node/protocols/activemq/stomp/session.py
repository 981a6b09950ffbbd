"""Executes the frames of a connection that has logged in."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from itertools import count

from node.api.queues.consuming import Disposition
from node.protocols.activemq.destinations.client import Client
from node.protocols.activemq.destinations.destination import Kind
from node.protocols.activemq.destinations.errors import DestinationError, Problem
from node.protocols.activemq.destinations.transactions import Transaction
from node.protocols.activemq.stomp.answers import Answer
from node.protocols.activemq.stomp.consumer import Consumer, ConsumingConnection
from node.protocols.activemq.stomp.frames import (
    FatalError,
    Frame,
    StompError,
    ToleratedError,
    Version,
    quoted,
)
from node.protocols.activemq.stomp.messages import message_of
from node.protocols.activemq.stomp.names import DestinationNames
from node.protocols.activemq.stomp.subscribe_headers import durable_name, options_of, shared_name

_ACK_ID = re.compile(r"([0-9]{1,19})-([0-9]{1,19})")  # the consumer's number and the tag

# No later frame may start until this has been awaited.
Blocking = Awaitable[None] | None


@dataclass(eq=False, repr=False)
class Session:
    """Holds the subscriptions and the transactions of one connection."""

    connection: ConsumingConnection
    client: Client
    connection_id: str
    wall_ms: Callable[[], int]

    def __post_init__(self) -> None:
        # An ACK with a message id needs a linear search for its message. This counts the items
        # searched, which the connection charges to its turn and then resets.
        self.searched = 0
        self._names = DestinationNames(self.connection_id)
        self._consumers: dict[int, Consumer] = {}
        self._transactions: dict[str, Transaction] = {}
        self._consumer_numbers = count(1)
        self._message_numbers = count(1)

    @property
    def held_messages(self) -> int:
        return sum(consumer.subscription.unacknowledged for consumer in self._consumers.values())

    def execute(self, frame: Frame, answer: Answer) -> Blocking:
        """Finishes the answer, now or later, unless it raises StompError or DestinationError."""
        return _HANDLERS[frame.command](self, frame, answer)

    def note_failure(self, frame: Frame) -> None:
        """Keeps a transaction from committing without one of its frames."""
        transaction = self._transactions.get(frame.headers.get("transaction", ""))
        if transaction is not None and frame.command in ("SEND", "ACK", "NACK"):
            failure = DestinationError(Problem.ROLLED_BACK, f"a {frame.command} has failed")
            transaction.failure = transaction.failure or failure

    async def close(self, *, counts_deliveries: bool) -> None:
        while self._consumers:
            _, consumer = self._consumers.popitem()
            consumer.close(counts_deliveries=counts_deliveries)
        await self.client.close()

    def _disconnect(self, _frame: Frame, answer: Answer) -> None:
        answer.finish()

    # --- sending

    def _send(self, frame: Frame, answer: Answer) -> Blocking:
        names = self._names
        transaction = self._transaction_of(frame)
        missing = names.missing_temporaries(frame.require("destination"))
        missing += names.missing_temporaries(frame.headers.get("reply-to", ""))
        if missing:
            return self._create_and_send(frame, answer, missing)
        # ActiveMQ's JMS client parses the id as a connection, a session, a producer and a number.
        message_id = f"{self.connection_id}:-1:1:{next(self._message_numbers)}"
        message = message_of(frame, names, message_id, self.wall_ms())
        return self.client.send(message, answer.finish, transaction=transaction)

    async def _create_and_send(
        self, frame: Frame, answer: Answer, missing: list[tuple[Kind, str]]
    ) -> None:
        await self._names.create(self.client, missing)
        if (blocking := self._send(frame, answer)) is not None:
            await blocking

    # --- subscriptions

    async def _subscribe(self, frame: Frame, answer: Answer) -> None:
        """As in ActiveMQ, several subscriptions may have the same id."""
        names = self._names
        version = self.connection.version
        if version is not Version.V1_0:
            frame.require("id")
        text = frame.require("destination")
        await names.create(self.client, names.missing_temporaries(text))
        options = options_of(frame, names.parse(text), version)
        if not self.client.client_id:  # Nobody could resume a durable subscription, or remove it.
            options = replace(options, durable_name="")
        consumer = Consumer(self.connection, names, next(self._consumer_numbers), frame, options)
        consumer.subscription = await self.client.subscribe(options, consumer)
        self._consumers[consumer.number] = consumer
        if answer.receipt is None:
            consumer.subscription.wake()
        else:  # The receipt precedes the first message.
            answer.then = consumer.subscription.wake
        answer.finish()

    async def _unsubscribe(self, frame: Frame, answer: Answer) -> None:
        is_1_0 = self.connection.version is Version.V1_0
        if not (is_1_0 and "destination" in frame.headers):
            frame.require("id")
        if name := durable_name(frame):
            await self._unsubscribe_durable(name, is_1_0=is_1_0)
        else:
            consumer = self._consumer_to_unsubscribe(frame)
            self._consumers.pop(consumer.number).close()
            destination = consumer.options.destination
            name = shared_name(frame)
            if name and name == consumer.options.shared_name and destination.is_topic:
                await self.client.remove_shared(name, destination.name)
        answer.finish()

    async def _unsubscribe_durable(self, name: str, *, is_1_0: bool) -> None:
        """In STOMP 1.0, ActiveMQ takes a subscription's name for its client id as well."""
        own = [consumer for consumer in self._consumers.values() if consumer.durable_name == name]
        may_be_of_other_client = is_1_0 and not own
        if self.client.client_id or may_be_of_other_client:
            await self.client.remove_durable(name, name if is_1_0 else "")
        else:  # Without a client id, `_subscribe` has made ordinary subscriptions.
            for consumer in own:
                self._consumers.pop(consumer.number).close()

    def _consumer_to_unsubscribe(self, frame: Frame) -> Consumer:
        """Returns the newest consumer that an UNSUBSCRIBE names by its id or destination."""
        consumers = reversed(self._consumers.values())
        if (subscription_id := frame.headers.get("id")) is not None:
            found = (one for one in consumers if one.subscription_id == subscription_id)
        else:
            destination = self._names.parse(frame.headers["destination"])
            found = (one for one in consumers if one.options.destination == destination)
        if (consumer := next(found, None)) is None:
            raise StompError("No subscription matched.")
        return consumer

    # --- acknowledgements

    def _ack(self, frame: Frame, answer: Answer) -> None:
        transaction = self._transaction_of(frame)
        consumer, tag = self._delivery_of(frame)
        subscription = consumer.subscription
        cumulative = consumer.is_cumulative
        if not subscription.settle(tag, cumulative=cumulative, transaction=transaction):
            raise self._unexpected(frame)
        answer.finish()

    def _nack(self, frame: Frame, answer: Answer) -> None:
        """Affects one message in every mode, as in ActiveMQ. `requeue` is RabbitMQ's header."""
        if self.connection.version is Version.V1_0:
            raise StompError("NACK requires STOMP 1.1 or later")
        transaction = self._transaction_of(frame)
        consumer, tag = self._delivery_of(frame)
        if consumer.options.is_browser:
            raise StompError("a browser's message cannot be rejected with NACK")
        if not frame.flag("requeue"):
            settled = consumer.subscription.settle(tag, Disposition.REJECT, transaction=transaction)
        elif transaction is None:
            settled = consumer.subscription.settle(tag, Disposition.REQUEUE)
        else:
            raise StompError("a NACK with requeue:true cannot be part of a transaction")
        if not settled:
            raise self._unexpected(frame)
        answer.finish()

    def _delivery_of(self, frame: Frame) -> tuple[Consumer, int]:
        """Returns the consumer and the tag that an ACK or NACK refers to. Raises StompError.

        As in RabbitMQ, the message's id alone is enough in every version.
        """
        if self.connection.version is Version.V1_2:
            message_id = frame.require("id")
            found = _ACK_ID.fullmatch(message_id)
            consumer = self._consumers.get(int(found[1])) if found else None
            if found and consumer and consumer.subscription.holds(int(found[2])):
                return consumer, int(found[2])
        else:
            message_id = frame.require("message-id")
        subscription_id = frame.headers.get("subscription")
        for consumer in self._consumers.values():
            self.searched += 1
            if subscription_id in (None, consumer.subscription_id):
                self.searched += consumer.subscription.unacknowledged
                tag = consumer.subscription.tag_of(message_id)
                if tag is not None:
                    return consumer, tag
        raise self._unexpected(frame)

    def _unexpected(self, frame: Frame) -> StompError:
        name = frame.headers["id" if self.connection.version is Version.V1_2 else "message-id"]
        return StompError(f"Unexpected {frame.command} received for message-id [{name[:200]}]")

    # --- transactions

    def _begin(self, frame: Frame, answer: Answer) -> None:
        name = frame.name("transaction") or frame.require("transaction")
        if name in self._transactions:
            raise StompError(f"The transaction was already started: {name}")
        self._transactions[name] = self.client.begin(name)
        answer.finish()

    async def _commit(self, frame: Frame, answer: Answer) -> None:
        name = self._transaction_of(frame) or frame.require("transaction")
        has_failed = self._transactions.pop(name).failure is not None
        try:
            await self.client.commit(name)
        except DestinationError:
            if not has_failed:
                raise
            text = f"the transaction {quoted(name)} was rolled back, as a frame failed"
            raise FatalError(text) from None
        answer.finish()

    def _abort(self, frame: Frame, answer: Answer) -> None:
        name = self._transaction_of(frame) or frame.require("transaction")
        del self._transactions[name]
        self.client.rollback(name)
        answer.finish()

    def _transaction_of(self, frame: Frame) -> str | None:
        name = frame.headers.get("transaction")
        if name is not None and name not in self._transactions:
            raise ToleratedError(f"Invalid transaction id: {name[:200]}")
        return name

    def _connect_again(self, _frame: Frame, _answer: Answer) -> None:
        raise StompError("Already connected.")


_HANDLERS: dict[str, Callable[[Session, Frame, Answer], Blocking]] = {
    "SEND": Session._send,
    "SUBSCRIBE": Session._subscribe,
    "UNSUBSCRIBE": Session._unsubscribe,
    "ACK": Session._ack,
    "NACK": Session._nack,
    "BEGIN": Session._begin,
    "COMMIT": Session._commit,
    "ABORT": Session._abort,
    "DISCONNECT": Session._disconnect,
    "CONNECT": Session._connect_again,
    "STOMP": Session._connect_again,
}
