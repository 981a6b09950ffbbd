"""Stores the messages that a mirror drains from another broker in an ordinary queue.

The mirror's driver asks how many of its messages are `fitting`, passes those to `store`, and only
then removes them at the source. Messages that would overflow the queue stay at the source.
"""

from __future__ import annotations

import secrets
from collections import defaultdict
from collections.abc import Sequence
from itertools import count, groupby
from typing import NamedTuple

from cluster.controller.model import number_of
from node.api.auth.permissions import Principal
from node.api.broker import BrokerApi
from node.api.context import DEFAULT_NAMESPACE, RequestContext
from node.api.queues.calls import Queue
from node.base.records.batches import batch_of
from node.base.rpc.errors import RequestRefused
from node.base.rpc.produce_request import ReceivedProduce
from node.log.produce.overflow import overflow_of
from node.messaging.mirrors.run import MirrorRun, SourceError
from node.messaging.policies.arrivals import Backlog
from node.store.metadata.catalog_access import shown
from node.store.metadata.policies.queues import settings_with_policies
from node.store.metadata.topics.model import Topic
from node.store.metadata.topics.subscription_settings import QueueRules
from node.store.metadata.topics.topic_settings import settings_of
from node.v1 import wire_pb2 as wire
from node.v1.command_pb2 import RememberIds
from quorumq.v1.admin_pb2 import DescribeSubscriptionRequest
from quorumq.v1.queues_pb2 import QUEUE_OVERFLOW_REJECT_PUBLISH, GetQueueRequest
from quorumq.v1.records_pb2 import Record

_BATCH_BYTES_MAX = 1 << 20  # unless one record is larger
_BAD_CONTENT = ("RECORD_TOO_LARGE", "BATCH_TOO_LARGE", "MALFORMED_BATCH", "FEATURE_NOT_ENABLED")
_FULL = "the queue here is full, so the rest waits at the source until consumers make room"


class UnstorableMessage(Exception):
    """No retry can move the next message of a queue."""


class SourceHistory(NamedTuple):
    """Holds what the source knows about a message, apart from its record.

    The producer's `dedup_id` is kept out of the record. An id may validly recur after the source's
    deduplication window, and a backlog is copied so fast that both uses could fall into one window.
    """

    dedup_id: str = ""
    dead_letter_source: str = ""  # the queue that gave it up


class _Room(NamedTuple):
    """What a queue can take before it overflows."""

    records: int | None  # None means any number.
    body_bytes: float  # It can be infinite.


def own_context(run: MirrorRun) -> RequestContext:
    """Returns the context of a call that the cluster makes for a mirror. It has all rights."""
    namespace = run.config.target_namespace or DEFAULT_NAMESPACE
    return RequestContext(Principal(f"mirror:{run.row.name}"), namespace)


def refuse_own_cluster(run: MirrorRun, cluster_id: object) -> None:
    """Raises SourceError if the cluster id that the source has reported is this cluster's."""
    if cluster_id == shown(run.context.catalog.cluster_id):
        raise SourceError("the address leads to this cluster, which cannot drain itself")


class QueueSink:
    """Appends to one queue. Its methods raise RequestRefused if a later attempt may succeed, and
    SourceError if the queue is missing.

    It sends whole batches, which a partition stores or refuses as one. The publisher of the
    listeners would store the records behind a refused one, and so change their order.
    """

    def __init__(self, api: BrokerApi, run: MirrorRun, name: str) -> None:
        self._api = api
        self._leader = api.mirrors.drained_queues
        self._run = run
        self._name = name
        # These two make up the dedup ids that `store` assigns.
        self._id_prefix = secrets.token_hex(8)
        self._id_numbers = count()
        # No leader reports the bytes of a backlog, so this counts those appended since the queue
        # was empty. It is None if unknown, as after another producer has moved `_next_offset`.
        self._backlog_bytes: int | None = None
        self._next_offset = 0
        self._has_letters = False  # Dead letters were stored, which bypass the length limit.
        self._kept_id = ""  # the subscription that this sink has protected from expiry

    async def has_limit(self) -> bool:
        return self._rules(await self._queue()).has_length_limit

    async def require_no_loss(self, backlog: Backlog) -> None:
        """Refuses a queue that would delete what the source keeps, unless the mirror allows it."""
        run = self._run
        if run.config.allow_data_loss or not run.config.HasField("allow_data_loss"):
            return
        backlogs = [backlog._replace(name=self._name)]
        impact = await run.context.arrivals.of_backlogs(own_context(run).namespace, backlogs)
        if impact.may_delete_data:
            settings = " and ".join(impact.resources[0].settings)
            reason = f"the {settings} here would delete messages, so they wait at the source"
            remedy = f"change that, or run `quorumq mirror alter {run.row.name} --allow-data-loss`"
            raise RequestRefused(
                "OPERATION_CONFLICT", "; ".join([reason, *impact.warnings, remedy])
            )

    async def require_room(self) -> None:
        await self._room(await self._queue())

    async def fitting(self, records: Sequence[Record]) -> int:
        """Returns how many of the first records make a batch that pushes nothing out of the queue.

        Raises UnstorableMessage.
        """
        queue = await self._queue()
        record_room, body_room = await self._room(queue)
        bytes_max = self._rules(queue).length_bytes_max
        if bytes_max is not None and len(records[0].value) > bytes_max:
            raise UnstorableMessage(f"it exceeds the queue's limit of {bytes_max} bytes")
        fitting = 0
        batch_room = min(_BATCH_BYTES_MAX, queue.topic_config.batch_bytes_max)
        for record in records[:record_room]:
            batch_room -= record.ByteSize()
            body_room -= len(record.value)
            is_batch_full = fitting > 0 and batch_room < 0  # The first record may exceed a batch.
            if body_room < 0 or is_batch_full:
                break
            fitting += 1
        if not fitting:
            raise RequestRefused("QUOTA", _FULL)
        return fitting

    async def store(self, records: Sequence[Record], histories: Sequence[SourceHistory]) -> int:
        """Returns how many of the first records are committed. Raises UnstorableMessage.

        A record without a dedup id gets one, so that a repeated call stores nothing twice.
        """
        queue = await self._queue()
        topic = self._run.context.catalog.topic_by_id(queue.topic_id)
        takes_ids = topic is None or settings_of(topic).machine.dedup_window_count > 0
        for record in records:
            if not takes_ids:
                record.dedup_id = ""
            elif not record.dedup_id:
                record.dedup_id = f"{self._id_prefix}-{next(self._id_numbers)}"
        while True:
            try:
                return await self._append(queue, records, histories)
            except RequestRefused as refused:
                overflow = overflow_of(refused.error)
                if overflow:  # The leader has said how many records fit.
                    retry_count = overflow.fitting
                    if not retry_count:
                        raise RequestRefused("QUOTA", _FULL) from None
                elif refused.reason in _BAD_CONTENT:  # Halving isolates the record at fault.
                    retry_count = len(records) // 2
                else:
                    raise
                if len(records) == 1:
                    raise UnstorableMessage(refused.error.message) from None
                records = records[:retry_count]

    async def _append(
        self, queue: Queue, records: Sequence[Record], histories: Sequence[SourceHistory]
    ) -> int:
        """Stores the first group of dead letters or of other records, and returns its length."""
        catalog = self._run.context.catalog
        topic = catalog.topic_by_id(queue.topic_id)
        if topic is None:
            await self._publish(queue, records)
        elif histories[0].dead_letter_source:
            records = records[: _group_length(histories)]
            self._has_letters = True
            for record, history in zip(records, histories, strict=False):
                await self._leader.store_letter(topic, record, history.dead_letter_source)
        else:
            records = records[: _group_length(histories)]
            response = await self._publish(queue, records)
            await self._remember(topic, records, histories, response)
        if self._backlog_bytes is not None:
            self._backlog_bytes += sum(len(record.value) for record in records)
            self._next_offset += len(records)
        return len(records)

    async def _remember(
        self,
        topic: Topic,
        records: Sequence[Record],
        histories: Sequence[SourceHistory],
        response: wire.ProduceResponse,
    ) -> None:
        """Lets the queue recognize a send that a producer repeats after it has moved here."""
        by_partition = defaultdict[int, RememberIds](RememberIds)
        for record, history, result in zip(records, histories, response.results, strict=False):
            if history.dedup_id:
                ids = by_partition[result.partition]
                ids.ids.append(history.dedup_id.encode())
                ids.offsets.append(result.offset)
                ids.sent_at_ms.append(record.timestamp_ms)
        for partition, ids in by_partition.items():
            await self._leader.remember(topic, partition, ids)

    async def _publish(self, queue: Queue, records: Sequence[Record]) -> wire.ProduceResponse:
        request = wire.ProduceRequest(topic=queue.topic, topic_id=queue.topic_id)
        batch = batch_of([record.SerializeToString() for record in records])
        response = await self._api.publish(ReceivedProduce(request, batch), own_context(self._run))
        if response.HasField("error"):
            raise RequestRefused.from_error(response.error)
        for result in response.results:
            if result.HasField("error"):
                raise RequestRefused.from_error(result.error)
        return response

    async def _queue(self) -> Queue:
        """Looks the queue up, and at its first use keeps it from expiring as idle."""
        if (queue := await self._api.queues.find(self._name, own_context(self._run))) is None:
            raise SourceError("the queue does not exist here, and could not be created")
        if queue.subscription_id != self._kept_id:
            await self._run.keep_drained(number_of(queue.subscription_id))
            # This fails if its leader has already decided to let the queue expire.
            renewal = GetQueueRequest(name=self._name, renew=True)
            await self._api.routing.get_queue(renewal, own_context(self._run))
            self._kept_id = queue.subscription_id
        return queue

    def _rules(self, queue: Queue) -> QueueRules:
        catalog = self._run.context.catalog
        row = catalog.subscription_by_id(queue.subscription_id)
        rules = settings_with_policies(catalog, row).rules if row else None
        return rules or QueueRules()

    async def _room(self, queue: Queue) -> _Room:
        """Returns the room under the queue's length limits, or raises QUOTA if there is none.

        The leader's refusal would come too late for a queue that drops or dead-letters the excess.
        """
        rules = self._rules(queue)
        unlimited = float("inf")
        if not rules.has_length_limit:
            return _Room(None, unlimited)
        backlog = await self._backlog(queue)
        record_room = None if rules.length_max is None else rules.length_max - backlog
        body_room = unlimited
        leader_refuses = rules.overflow == QUEUE_OVERFLOW_REJECT_PUBLISH and not self._has_letters
        if rules.length_bytes_max is not None and not leader_refuses:
            if self._backlog_bytes is None:  # The queue counts as full until it is empty again.
                raise RequestRefused("QUOTA", _FULL)
            body_room = rules.length_bytes_max - self._backlog_bytes
        if (record_room is not None and record_room <= 0) or body_room < 0:
            raise RequestRefused("QUOTA", _FULL)
        return _Room(record_room, body_room)

    async def _backlog(self, queue: Queue) -> int:
        """Returns the number of waiting records, and updates `_backlog_bytes`."""
        request = DescribeSubscriptionRequest(
            topic=queue.topic, name=queue.subscription, refresh=True
        )
        response = await self._api.admin.describe_subscription(request, own_context(self._run))
        backlog = 0
        next_offset = 0
        for partition in response.partitions:
            if partition.HasField("error"):
                raise RequestRefused.from_error(partition.error)
            backlog += partition.backlog_records
            next_offset += partition.next_offset
        if not backlog:
            self._backlog_bytes = 0
        elif next_offset != self._next_offset:  # Another producer has appended records.
            self._backlog_bytes = None
        self._next_offset = next_offset
        return backlog


def _group_length(histories: Sequence[SourceHistory]) -> int:
    """Returns how many messages at the start are all dead letters, or all not."""
    _, first_group = next(groupby(histories, lambda one: bool(one.dead_letter_source)))
    return len(list(first_group))
