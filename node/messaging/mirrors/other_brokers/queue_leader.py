"""Stores the history of messages that a mirror *drains*, or moves here, from another broker.

The history says that a message is a dead letter, or which dedup id its producer gave it. Clients
may not write that, so it does not take the ordinary produce path.
"""

from __future__ import annotations

from dataclasses import replace

from node.base.records.batches import batch_of
from node.base.records.ingest import ingest_steps
from node.base.records.timestamps import APPEND_TIMED, mark_batch
from node.base.work.pace import in_turns
from node.delivery.dead_letters.letters import encoded
from node.delivery.dead_letters.targets import address_of
from node.messaging.mirrors.context import MirrorContext
from node.partition.commands import RememberIds
from node.store.metadata.partition_router import propose, topic_deleted
from node.store.metadata.topics.key_hashes import partition_of_key
from node.store.metadata.topics.model import Topic, namespace_of
from node.store.metadata.topics.topic_settings import settings_of
from node.store.replica.local import LocalReplica
from node.v1 import command_pb2
from node.v1 import mirror_feed_pb2 as pb
from quorumq.v1.records_pb2 import Record

_REASON = "given up before the move"


class DrainedQueueLeader:
    """Sends its requests to the leader of a partition, and serves them there. They may be repeated,
    and raise RequestRefused."""

    def __init__(self, context: MirrorContext) -> None:
        self._context = context
        self._router = router = context.router
        self._store = router.offer("mirror.dead_letter", self._store_here, changes=True)
        self._remember = router.offer("mirror.dedup_ids", self._remember_here, changes=True)

    async def store_letter(self, topic: Topic, record: Record, source_queue: str) -> None:
        """Stores a record as a dead letter of the queue with this name, so that a redrive returns
        it there. It never had an offset in that queue."""
        source = address_of(self._router.catalog, namespace_of(topic.name), source_queue)
        now_ms = self._context.now_ms()
        headers: list[tuple[str, str | int]] = [
            ("reason", _REASON),
            ("topic", source.topic),
            ("partition", 0),
            ("subscription", source.subscription),
            ("attempts", 0),
            ("first-at-ms", now_ms),
            ("last-at-ms", now_ms),
        ]
        request = pb.DrainedLetter(
            record=record.SerializeToString() + encoded(headers),
            partition_epoch=topic.partition_epoch,
        )
        group_id = self._router.group_id(topic, partition_of_key(topic, record.key))
        await self._context.ask(group_id, self._store, request)

    async def remember(self, topic: Topic, partition: int, ids: command_pb2.RememberIds) -> None:
        """Adds dedup ids to a partition's deduplication window."""
        group_id = self._router.group_id(topic, partition)
        await self._context.ask(group_id, self._remember, ids)

    async def _store_here(self, local: LocalReplica, request: pb.DrainedLetter) -> pb.MirrorWritten:
        if (topic := self._router.catalog.topic(local.topic)) is None:
            raise topic_deleted()
        self._router.refuse_if_full(local, disk_full=self._context.disk.full)
        settings = settings_of(topic)
        limits = replace(settings.limits, checks_headers=False)
        steps = ingest_steps(batch_of([request.record]), limits, has_producer=False)
        append, dedup_ids = await in_turns(steps)
        if dedup_ids:
            append.dedup_id = dedup_ids[0]
        if settings.uses_append_time:
            mark_batch(append, APPEND_TIMED)
        append.partition_epoch = request.partition_epoch
        append.stamp = local.store.stamp()
        await propose(local, append)
        return pb.MirrorWritten()

    async def _remember_here(
        self, local: LocalReplica, request: command_pb2.RememberIds
    ) -> pb.MirrorWritten:
        columns = tuple(request.ids), tuple(request.offsets), tuple(request.sent_at_ms)
        await propose(local, RememberIds(local.store.stamp(), *columns))
        return pb.MirrorWritten()
