"""Passes the messages of a connection to the model, and answers them."""

from __future__ import annotations

from collections.abc import Awaitable
from functools import partial

from node.protocols.activemq.destinations.client import Client, SendListener
from node.protocols.activemq.destinations.errors import DestinationError
from node.protocols.activemq.destinations.message import Message
from node.protocols.activemq.openwire import commands as c
from node.protocols.activemq.openwire.addresses import destination_of
from node.protocols.activemq.openwire.bodies import INFLATED_BYTES_MAX, set_body
from node.protocols.activemq.openwire.command_codec import encode_frame, response_frame
from node.protocols.activemq.openwire.errors import (
    JmsError,
    MalformedFrame,
    bad_destination,
    bad_message,
    error_of,
    over_limit,
    unsupported,
)
from node.protocols.activemq.openwire.frame_input import BYTES_PER_WORK, MESSAGE_FRAME_BYTES_MAX
from node.protocols.activemq.openwire.link import Asked, Link, Peer
from node.protocols.activemq.openwire.message_codec import (
    HeadCache,
    MessageHead,
    read_message,
    read_message_head,
)
from node.protocols.activemq.openwire.primitive_maps import read_map
from node.protocols.activemq.openwire.transactions import OpenTransaction, Transactions

WINDOWED_PRODUCERS_MAX = 10_000
# In its window, the client counts this for a message in addition to the content and properties.
_MESSAGE_OVERHEAD_BYTES = 1_024
_PROPERTY_BYTES_PER_WORK = 16


class Producing:
    """Remembers only the producers that have a window, as a message names all else."""

    def __init__(self, link: Link, client: Client, peer: Peer, transactions: Transactions) -> None:
        self._link, self._client, self._transactions = link, client, transactions
        self._fails_over = peer.fails_over
        self._heads = HeadCache(read_message_head)
        self._windowed: dict[c.ProducerId | None, None] = {}

    def add(self, info: c.ProducerInfo, asked: Asked) -> None:
        if info.window_bytes > 0 and len(self._windowed) >= WINDOWED_PRODUCERS_MAX:
            text = f"a connection may have {WINDOWED_PRODUCERS_MAX} producers with a window"
            raise over_limit(text)
        self._link.run_alone(asked, partial(self._prepare, info))

    async def _prepare(self, info: c.ProducerInfo) -> None:
        if (destination := destination_of(info.destination)) is not None:
            await self._client.prepare_producer(destination)
        if info.window_bytes > 0:
            self._windowed[info.producer] = None

    def remove(self, producer: c.ProducerId) -> None:
        self._windowed.pop(producer, None)

    def remove_session(self, session: int) -> None:
        for producer in [one for one in self._windowed if one and one.session == session]:
            self.remove(producer)

    def send(self, frame: bytes, asked: Asked) -> None:
        """Raises MalformedFrame."""
        head, at = self._heads.read(frame)
        size, transaction = len(frame), None
        try:
            if head.transaction is not None:
                transaction = self._transactions.find(head.transaction)
            if head.destination is None:
                raise bad_destination("the message has no destination")
            if frame[0] == c.BlobMessage.TYPE:
                raise unsupported("blob messages")
            message, content, properties, is_compressed = read_message(
                frame, head, at, head.destination
            )
            size = len(content or b"") + len(properties or b"")
            self._fill(message, content, properties, is_compressed)
        except JmsError as error:
            self._conclude(head, size, asked, transaction, error)
            return
        done: SendListener
        if asked is not None and transaction is None:
            done = partial(self._respond, asked)
        else:
            done = partial(self._conclude, head, size, asked, transaction)
        may_be_repeated = self._fails_over and transaction is None
        may_be_repeated &= asked is not None or message.is_persistent
        waiting = self._client.send(
            message, done, transaction=transaction, may_be_repeated=may_be_repeated
        )
        if waiting is not None:
            self._wait_for(waiting)

    def refuse_large(self, beginning: bytes, size: int, asked: Asked) -> None:
        """Raises MalformedFrame."""
        head, _ = self._heads.read(beginning)
        error = bad_message(f"the message has {size} bytes, more than {MESSAGE_FRAME_BYTES_MAX}")
        transaction = None
        try:
            if head.transaction is not None:
                transaction = self._transactions.find(head.transaction)
        except JmsError as other:
            error = other
        self._conclude(head, size, asked, transaction, error)

    def _fill(
        self, message: Message, content: bytes | None, properties: bytes | None, is_compressed: bool
    ) -> None:
        if properties:
            self._link.charge(len(properties) // _PROPERTY_BYTES_PER_WORK)
            try:
                message.properties = read_map(properties)
            except MalformedFrame as failure:
                raise bad_message(f"the properties are invalid: {failure}") from None
        if content is not None:
            if is_compressed:  # Deflate shrinks data by a factor of about 1,000 at most.
                self._link.charge(min(len(content), INFLATED_BYTES_MAX // BYTES_PER_WORK))
            set_body(message, content, is_compressed)

    def _wait_for(self, waiting: Awaitable[None]) -> None:
        self._link.run_alone(None, lambda: waiting)

    def _respond(self, asked: int, failure: DestinationError | None) -> None:
        if failure is None:
            self._link.output.send(response_frame(asked))
        else:
            self._link.fail(asked, error_of(failure))

    def _conclude(
        self,
        head: MessageHead,
        size: int,
        asked: Asked,
        transaction: OpenTransaction | None,
        failure: DestinationError | JmsError | None,
    ) -> None:
        if asked is not None:
            self._link.answer(asked, None if failure is None else error_of(failure))
            return
        if failure is not None:
            if transaction is None:
                self._link.answer(None, error_of(failure))
            else:  # The application learns of it when it commits.
                transaction.failure = transaction.failure or failure.text
        if self._windowed and head.producer in self._windowed:
            freed = c.ProducerAck(head.producer, size + _MESSAGE_OVERHEAD_BYTES)
            self._link.output.send(encode_frame(freed))
