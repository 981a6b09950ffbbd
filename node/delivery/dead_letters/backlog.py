"""Finds and copies the records that a move takes from a queue's backlog.

A move sees a queue as `record browse` does, so it takes nothing that the queue's filter excludes or
that is addressed to another queue. redrive_sources.py chooses among what it finds.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from node.base.rpc.errors import RequestRefused
from node.delivery.queue.coverage import PacedFilter
from node.partition.queues.queue import Queue
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.policies.exemptions import is_mqtt_queue
from node.store.metadata.policies.queues import settings_with_policies
from node.store.replica.local import LocalReplica
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1.records_pb2 import Record

# This is `browse` of subscriptions/browsing.py, a package that depends on this one.
Browse = Callable[
    [LocalReplica, Queue, PacedFilter, pb.BrowseRecordsRequest], Awaitable[pb.BrowseRecordsResponse]
]

_STATES = (pb.RECORD_STATE_WAITING, pb.RECORD_STATE_DELAYED, pb.RECORD_STATE_LEASED)


class Backlog:
    """Lists the records of one queue in a partition that this node leads."""

    def __init__(
        self, catalog: TopicCatalog, local: LocalReplica, subscription: str, browse: Browse
    ) -> None:
        """Raises RequestRefused if there is no such queue, or its records cannot be moved."""
        row = catalog.subscription_by_name(local.topic, subscription)
        queue = None if row is None else local.store.machine.queues.get(row.subscription_id)
        if row is None or queue is None:
            raise RequestRefused("SUBSCRIPTION_NOT_FOUND", f"there is no queue {subscription}")
        # These lease records by commands of their own, which a transfer does not hold back.
        if queue.group is not None or is_mqtt_queue(catalog, row):
            text = "the messages of a Redis group or of an MQTT client cannot be moved"
            raise RequestRefused("BAD_REQUEST", text)
        self._browse = browse
        self._queue = queue
        self._local = local
        self._filters = PacedFilter(settings_with_policies(catalog, row))

    async def page(self, position: int, size: int) -> pb.BrowseRecordsResponse:
        """Returns the next records, except dead letters. Raises CorruptRow or CorruptEntry."""
        request = pb.BrowseRecordsRequest(states=_STATES, page_size=size, page_token=str(position))
        return await self._browse(self._local, self._queue, self._filters, request)


def fix_times(record: Record, append_time_ms: int) -> None:
    """Makes a delay and a TTL absolute, so that they do not begin again when a copy is stored."""
    if record.delay_ms:
        record.deliver_at_ms = append_time_ms + record.delay_ms
    if record.ttl_ms:
        record.expires_at_ms = append_time_ms + record.ttl_ms
