"""Fails a transaction whose output is addressed to a queue that does not exist.

A direct or consistent-hash exchange hands work to a queue, so a message without one would be lost
while its input is acknowledged. The other kinds broadcast, and may well have no subscriber, so
their messages need a queue only if the publisher has marked them as mandatory.

A *reply* needs no queue either, because a requester that has left takes its queue along. It is a
message to the reply address of one of the transaction's inputs. Nobody keeps the inputs after their
delivery, so they are read again, but only once a queue has been found missing.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Container, Iterator, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from itertools import chain, islice

from node.api.access.reply_topics import reply_names
from node.api.admin.partitions import AdminPartitions
from node.api.auth import server_named
from node.api.context import RequestContext
from node.api.exchanges.publishing import Route, RoutedMessage
from node.api.queues.ledger import TransactionInputs
from node.base.rpc.errors import RequestRefused, ignoring
from node.base.work.pace import pause_if_due
from node.delivery.queue.receipts import subscription_of, without_receipts
from node.log.read.request import MESSAGE_BYTES_MAX
from node.messaging.queues.following.readers import TopicCursor
from node.messaging.queues.transient.directory import REPLY_PREFIX, TEMPORARY_SCHEMES
from node.messaging.queues.transient.memory_queue import InMemoryQueue
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.routing.model import DEFAULT_EXCHANGE, ExchangeKind
from quorumq.v1.admin_pb2 import GetRecordRequest
from quorumq.v1.messaging_pb2 import Settlement

_ADDRESSING_KINDS = (ExchangeKind.DIRECT, ExchangeKind.CONSISTENT_HASH)
# Nobody can declare a queue with such a name again, so it would be useless to wait for one.
_GENERATED_PREFIXES = (server_named.PREFIX, REPLY_PREFIX.removesuffix("."), *TEMPORARY_SCHEMES)
_READ_INPUTS_MAX = 10_000  # Each takes a request to its leader.


@dataclass(eq=False, repr=False)
class MissingQueues:
    """Applies the rule to the transactions of all protocols. It checks no rights."""

    catalog: TopicCatalog
    partitions: AdminPartitions

    async def check(
        self,
        messages: Sequence[RoutedMessage],
        inputs: TransactionInputs,
        context: RequestContext,
        mandatory: Container[Route] = (),
    ) -> Sequence[RoutedMessage]:
        """Returns the messages to commit, or raises RequestRefused. `mandatory` has the routes of
        mandatory messages."""
        routes = dict.fromkeys(message.route for message in messages)
        unrouted = [one for one in routes if not one.is_routed and _needs_queue(one, mandatory)]
        deleted = set(filter(self._is_deleted, routes))
        if not (unrouted or deleted):
            return messages
        others = await self._without_replies({*unrouted, *deleted}, inputs, context)
        for route in unrouted:
            if route in others:
                raise _no_queue(route)
        late_replies = deleted - others  # Planning the commit refuses the other deleted queues.
        return [message for message in messages if message.route not in late_replies]

    def _is_deleted(self, route: Route) -> bool:
        """Returns whether the only queue of a message has been deleted since it was routed."""
        if not route.is_single_topic or route.is_provisional:
            return False
        return self.catalog.topic_by_id(route.topic_ids[0]) is None

    async def _without_replies(
        self, routes: set[Route], inputs: TransactionInputs, context: RequestContext
    ) -> set[Route]:
        by_address: dict[str, list[Route]] = {}
        for route in routes:
            by_address.setdefault(route.key, []).append(route)
            by_address.setdefault(f"{route.exchange.name}/{route.key}", []).append(route)
        async with aclosing(self._records(inputs, context)) as records:
            async for record in records:
                for name in reply_names(record):
                    # RabbitMQ's Java client puts the type of the exchange in front.
                    routes.difference_update(by_address.get(name.split("://", 1)[-1], ()))
                if not routes:
                    break
                await pause_if_due()
        return routes

    async def _records(
        self, inputs: TransactionInputs, context: RequestContext
    ) -> AsyncGenerator[bytes]:
        """Yields the inputs that still exist, as serialized records."""
        for source, receipts in inputs.consumed:
            if isinstance(source, InMemoryQueue):
                for receipt in receipts:
                    yield await source.reread(receipt) or b""
        for topic, partition, offset in islice(_stored_inputs(inputs), _READ_INPUTS_MAX):
            request = GetRecordRequest(
                topic=topic, partition=partition, offset=offset, max_message_bytes=MESSAGE_BYTES_MAX
            )
            with ignoring("OFFSET_OUT_OF_RANGE", "RECORD_NOT_FOUND"):
                response = await self.partitions.get_record(request, context)
                yield response.record.SerializeToString()


def _needs_queue(route: Route, mandatory: Container[Route]) -> bool:
    is_addressed = route.exchange.kind in _ADDRESSING_KINDS or route in mandatory
    return is_addressed and not route.key.startswith(_GENERATED_PREFIXES)


def _stored_inputs(inputs: TransactionInputs) -> Iterator[tuple[str, int, int]]:
    """Yields the topic, partition and offset of the inputs that are not in a node's memory."""
    for acks in inputs.acks:
        for settlement in chain.from_iterable(map(_with_ranges, acks.settlements)):
            for span in settlement.ranges:
                for offset in range(span.first, span.last + 1):
                    yield acks.topic, settlement.partition, offset
    for commit in inputs.positions:
        for one in commit.positions:
            if one.position:  # Only the last record before a position is known to be an input.
                yield commit.topic, one.partition, one.position - 1
    for source, receipts in inputs.consumed:
        if isinstance(source, TopicCursor):
            for partition, offset in map(source.partition_and_offset, receipts):
                yield source.topic.name, partition, offset


def _with_ranges(settlement: Settlement) -> Sequence[Settlement]:
    if not settlement.receipts:
        return [settlement]
    field = "acks.settlements"
    return without_receipts(settlement, subscription_of(settlement.receipts[0], field), field)


def _no_queue(route: Route) -> RequestRefused:
    text = f"the exchange '{route.exchange.name}' has no queue for the key '{route.key}'"
    if route.exchange.name == DEFAULT_EXCHANGE:
        text = f"there is no queue '{route.key}'"
    return RequestRefused("TOPIC_NOT_FOUND", text)
