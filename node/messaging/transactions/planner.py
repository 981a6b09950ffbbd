"""Resolves the names in a step of a native transaction, and assigns its work to partitions.

A *step* is one Transact request. It may carry records, routed messages, acknowledgements and stream
positions. A routed message becomes one record, a *copy*, for each queue on its route.

A step can be large, so the loops here yield to the event loop between their items.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice

from cluster.api import RandomSource
from node.base.key_hash_text import unknown_hash_text
from node.base.records.batches import RECORD_OVERHEAD_BYTES, SPLIT_RECORDS_MAX, batch_of
from node.base.records.ingest import BatchRefused, ingest_lone, ingest_steps
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused, bad_request, refused_of
from node.base.work.pace import in_turns, pause_if_due
from node.base.work.steps import Steps
from node.delivery.queue.session.settlement_plan import acks_by_partition
from node.log.read.positions import PositionService, commit_of
from node.messaging.queues.refused_copies import RefusedCopies
from node.messaging.routing.copies import CopySender
from node.messaging.routing.refusals import MayName, explained
from node.messaging.routing.router import Route
from node.messaging.routing.slices import COPY_OVERHEAD_BYTES
from node.messaging.routing.submission import RoutedMessage, deleted_while_cut_off
from node.messaging.transactions.work import (
    BATCH_BYTES_MAX,
    BATCH_RECORDS_MAX,
    PlannedBatch,
    StepWork,
)
from node.partition.coordinator.rows import TRANSACTION_BYTES_MAX
from node.store.metadata.catalog_access import CatalogAccess
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.routing.model import DEFAULT_EXCHANGE
from node.store.metadata.stored_keys import StoredKeys
from node.store.metadata.topics.model import Topic
from node.store.metadata.topics.topic_settings import settings_of
from quorumq.v1 import messaging_pb2 as messaging
from quorumq.v1 import transactions_pb2 as pb
from quorumq.v1.admin_pb2 import KEY_HASH_UNKNOWN, KEY_HASH_UNSPECIFIED, KeyHash
from quorumq.v1.records_pb2 import RecordBatch

_EXPANDED_BYTES_MAX = 256 << 20

_Refusals = dict[int, list[tuple[Topic, RequestRefused]]]  # by the index of the message
# (index of the message, record), by topic id and by the partition that a route names
_Copies = dict[tuple[str, int | None], list[tuple[int, bytes]]]


@dataclass(eq=False)
class StepPlanner:
    """Builds a StepWork without side effects. Its methods raise RequestRefused or BatchRefused."""

    router: PartitionRouter
    access: CatalogAccess
    positions: PositionService
    refused: RefusedCopies
    random: RandomSource
    copies: CopySender
    stored_keys: StoredKeys

    async def plan(
        self,
        step: pb.TransactRequest,
        messages: Sequence[RoutedMessage],
        deadline: Deadline,
        *,
        drops_deleted: bool,
        may_name: MayName,
    ) -> StepWork:
        """Plans a step, whose `publishes` the caller has routed into `messages`. With
        `drops_deleted`, it is no error if the queues of a message have been deleted since.
        `may_name` decides whether an error names the queue that refuses a message."""
        work = StepWork(self.random)
        for number, records in enumerate(step.records):
            if number:
                await asyncio.sleep(0)
            await self._add_records(work, records, f"records[{number}]", deadline)
            # Dividing a batch among partitions decompresses it.
            if work.size > _EXPANDED_BYTES_MAX:
                text = f"the batches of a step may have {_EXPANDED_BYTES_MAX} bytes decompressed"
                raise RequestRefused("BATCH_TOO_LARGE", text)
        if messages:
            refusals = await self._add_messages(work, messages, drops_deleted=drops_deleted)
            await self._redrive(work, messages, refusals)
            self._check_refusals(messages, refusals, may_name)
        for number, acks in enumerate(step.acks):
            if number:
                await asyncio.sleep(0)
            await self._add_acks(work, acks, deadline)
        for positions in step.positions:
            await self._add_positions(work, positions, deadline)
        return work

    async def replan(self, stale: Sequence[PlannedBatch], deadline: Deadline) -> StepWork:
        """Divides batches again whose topics have gained partitions."""
        work = StepWork(self.random)
        for batch in stale:
            try:
                topic = await self.router.next_epoch(batch.topic, deadline)
            except RequestRefused as refused:
                if batch.is_copy and refused.reason == "TOPIC_NOT_FOUND":
                    continue
                raise
            await work.split(topic, batch.data, is_copy=batch.is_copy, key_hash=batch.key_hash)
        return work

    async def _add_records(
        self, work: StepWork, records: pb.TransactionRecords, field: str, deadline: Deadline
    ) -> None:
        if not records.HasField("batch"):
            raise bad_request(f"{field}.batch", "is required")
        topic = await self.router.topic(records.topic, records.topic_id or None, deadline)
        data = records.batch.SerializeToString()
        if records.HasField("partition"):
            topic = await self.router.with_partition(topic, records.partition, deadline)
            self.router.group_id(topic, records.partition)  # This raises if it does not exist.
            work.add(PlannedBatch(topic, records.partition, data, is_keyed=False))
        else:
            key_hash = await self._key_hash(topic, records.batch, deadline)
            await work.split(topic, data, key_hash=key_hash)

    async def _key_hash(self, topic: Topic, batch: RecordBatch, deadline: Deadline) -> KeyHash:
        """Chooses the hash as the producer of a client library does. If none fits, only a tombstone
        is refused, because it would delete nothing in another partition."""
        if topic.partitions == 1:
            return KEY_HASH_UNSPECIFIED
        records = batch.records.records[:SPLIT_RECORDS_MAX]
        if not (batch.compressed or any(record.HasField("key") for record in records)):
            return KEY_HASH_UNSPECIFIED
        key_hash = await self.stored_keys.choose_hash(topic.name, KEY_HASH_UNSPECIFIED, deadline)
        tombstones = (record.HasField("key") and not record.HasField("value") for record in records)
        if key_hash == KEY_HASH_UNKNOWN and any(tombstones):
            raise RequestRefused("BAD_REQUEST", unknown_hash_text(topic.name))
        return key_hash

    async def _add_acks(
        self, work: StepWork, acks: messaging.AckRequest, deadline: Deadline
    ) -> None:
        topic = await self.router.topic(acks.topic, acks.topic_id or None, deadline)
        subscription = await self.access.known_subscription(
            topic, acks.subscription, acks.subscription_id or None, deadline
        )
        try:
            by_partition = acks_by_partition(self.router, topic, subscription, acks.settlements)
        except RequestRefused as refused:
            if refused.reason != "PARTITION_NOT_FOUND":
                raise
            topic = await self.router.latest(topic)
            by_partition = acks_by_partition(self.router, topic, subscription, acks.settlements)
        for partition, of_queue in by_partition.items():
            work.of(self.router.group_id(topic, partition)).acks.append(of_queue)

    async def _add_positions(
        self, work: StepWork, request: messaging.CommitRequest, deadline: Deadline
    ) -> None:
        topic, subscription = await self.positions.check_commit(request, deadline)
        for position in request.positions:
            commit = commit_of(subscription.subscription_id, position)
            work.of(self.router.group_id(topic, position.partition)).positions.append(commit)

    async def _add_messages(
        self, work: StepWork, messages: Sequence[RoutedMessage], *, drops_deleted: bool
    ) -> _Refusals:
        """Adds a copy of each message for every queue on its route, and returns the refusals."""
        copies: _Copies = {}
        size = 0
        required: dict[str, Route] = {}  # The deletion of these topics fails the step.
        for index, (route, data, has_dedup_id) in enumerate(messages):
            if route.is_provisional or not drops_deleted:
                required |= dict.fromkeys(self._required_topics(route), route)
            if has_dedup_id:
                raise bad_request("dedup_id", "cannot be used in a transaction")
            size += len(data) * len(route.destinations) + COPY_OVERHEAD_BYTES * route.extra_copies
            if size > TRANSACTION_BYTES_MAX:
                text = f"the copies of a transaction may have {TRANSACTION_BYTES_MAX} bytes"
                limit = "transaction_bytes", TRANSACTION_BYTES_MAX
                raise RequestRefused("QUOTA", text, limit=limit)
            if route.transient_queues:  # These are transient queues, which have no partition.
                work.transient.append(RoutedMessage(route, data))
            if route.is_plain:
                _add_record(copies, index, route, data + route.exchange_header)
            else:
                await in_turns(self._add_forms(copies, index, route, data))
            await pause_if_due()
        return await self._add_copies(work, copies, required)

    def _required_topics(self, route: Route) -> Sequence[str]:
        """Returns the queues that the publisher has named, or else the last that the message has.
        One subscriber of several may leave without aborting the transaction."""
        if route.exchange.name == DEFAULT_EXCHANGE:
            return route.topic_ids
        remaining = list(islice(filter(self.router.catalog.topic_by_id, route.topic_ids), 2))
        if len(remaining) > 1 or route.transient_queues:
            return ()
        return remaining or route.topic_ids

    def _add_forms(self, copies: _Copies, index: int, route: Route, data: bytes) -> Steps[None]:
        yield from self.copies.statistics.count_missing_queues(route)
        message = self.copies.forms.of(data, route.exchange.name)
        for form, queues in route.by_form().items():
            record = yield from message.record(form)
            _add_record(copies, index, queues, record)
            yield

    async def _redrive(
        self, work: StepWork, messages: Sequence[RoutedMessage], refusals: _Refusals
    ) -> None:
        """Adds the refused copies of SNS subscriptions to their dead-letter queues. Those that are
        accepted there leave `refusals`."""
        for index, by_topic in list(refusals.items()):
            route, data, _ = messages[index]
            for topic, refusal in list(by_topic):
                if (queue := route.subscribers.get(topic.topic_id)) is None:
                    continue
                copies: _Copies = {}
                await in_turns(self._add_forms(copies, index, route.redriven([queue]), data))
                if copies and not await self._add_copies(work, copies, {}):
                    self.refused.add(topic.topic_id, topic.name, refusal)
                    by_topic.remove((topic, refusal))
                else:
                    self.copies.statistics.unroutable.for_subscriber(route.exchange, queue.name)
            if not by_topic:
                del refusals[index]

    async def _add_copies(
        self, work: StepWork, copies: _Copies, required: Mapping[str, Route]
    ) -> _Refusals:
        """Adds the copies in batches. If a topic refuses a batch, its records are tried singly.
        The copies for a deleted topic are dropped without an error, unless it is `required`."""
        refusals: _Refusals = {}
        shared: dict[tuple[bytes, ...], bytes] = {}  # Queues with the same copies share batches.
        valid: set[tuple[bytes, bytes]] = set()  # batches, with the settings that accept them
        for (topic_id, partition), topic_copies in copies.items():
            is_copy = topic_id not in required
            if (topic := self.router.catalog.topic_by_id(topic_id)) is None:
                if is_copy:
                    continue
                raise _queue_deleted(required[topic_id], topic_id)
            for batch_copies in _split_into_batches(
                topic_copies, settings_of(topic).limits.batch_bytes_max
            ):
                records = tuple(record for _, record in batch_copies)
                batch = shared.get(records) or shared.setdefault(records, batch_of(records))
                if (batch, topic.settings) in valid or await _refusal(topic, batch) is None:
                    valid.add((batch, topic.settings))
                    await work.split(
                        topic, batch, is_copy=is_copy, partition=partition, records=records
                    )
                else:
                    for index, record in batch_copies:
                        single = batch_of([record])
                        if (refused := await _refusal(topic, single)) is None:
                            await work.split(topic, single, is_copy=is_copy, partition=partition)
                        else:
                            refusals.setdefault(index, []).append((topic, refused))
                await pause_if_due()
        return refusals

    def _check_refusals(
        self, messages: Sequence[RoutedMessage], refusals: _Refusals, may_name: MayName
    ) -> None:
        """Counts the refusals of bound queues, and raises the first refusal of any queue."""
        for index, by_topic in refusals.items():
            if messages[index].route.exchange.name != DEFAULT_EXCHANGE:
                for topic, refused in by_topic:
                    self.refused.add(topic.topic_id, topic.name, refused)
        for index, by_topic in refusals.items():
            topic, refused = by_topic[0]
            raise explained(refused, messages[index].route, topic.topic_id, may_name)


def _queue_deleted(route: Route, topic_id: str) -> RequestRefused:
    if route.is_provisional:  # This node has found it in a catalog that may be outdated.
        return deleted_while_cut_off()
    # The publisher may have no right to learn the name of a bound queue.
    which = f"the queue behind the exchange '{route.exchange.name}'"
    if route.exchange.name == DEFAULT_EXCHANGE:
        name = next(one.name for one in route.destinations if one.topic_id == topic_id)
        which = f"the queue '{name}'"
    return RequestRefused("TOPIC_NOT_FOUND", f"{which} was deleted before the commit")


def _add_record(copies: _Copies, index: int, route: Route, record: bytes) -> None:
    for topic_id in route.topic_ids:
        copies.setdefault((topic_id, route.partition), []).append((index, record))


def _split_into_batches(
    copies: list[tuple[int, bytes]], bytes_max: int
) -> Iterator[list[tuple[int, bytes]]]:
    """Divides the copies for one topic into batches within the limits."""
    first = 0
    size = 0
    for index, (_, record) in enumerate(copies):
        size += len(record) + RECORD_OVERHEAD_BYTES
        is_full = size > min(bytes_max, BATCH_BYTES_MAX) or index - first == BATCH_RECORDS_MAX
        if is_full and index > first:
            yield copies[first:index]
            first = index
            size = len(record) + RECORD_OVERHEAD_BYTES
    yield copies[first:]


async def _refusal(topic: Topic, batch: bytes) -> RequestRefused | None:
    """Returns why the topic's limits refuse the batch, or None if they accept it."""
    limits = settings_of(topic).limits
    try:
        if ingest_lone(batch, limits) is None:
            await in_turns(ingest_steps(batch, limits, has_producer=False))
    except BatchRefused as error:
        return refused_of(error)
    return None
