"""Answers the calls that read many shared topics at once, for a backup or a mirror.

Small instances are exported whole. The caller captures the others one by one.

A response may fill up before it has all requested topics. Its `count` says how many it covers, and
the caller asks again for the rest.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from contextlib import closing, suppress
from itertools import islice

from cluster.api import Cluster
from cluster.interfaces import CorruptRow, EngineSnapshot
from node.base.rpc.call import Call, Deadline
from node.base.rpc.errors import bad_request
from node.base.work.pace import paced, pause_if_due
from node.messaging.backup.captures import (
    BATCHES_MAX,
    PAGE_BYTES,
    Capture,
    StoredInstances,
    add_batch,
    add_gap,
    unrestored_records,
)
from node.messaging.backup.places import routed
from node.partition.imports import pack_segments
from node.partition.machine import PartitionMachine
from node.store.metadata.catalog_access import CatalogAccess
from node.store.metadata.catalog_codec import CATALOG_CODEC
from node.store.metadata.objects.model import QUEUE_KIND
from node.store.metadata.partition_router import LeaderNotReady, PartitionRouter
from node.store.metadata.topics.model import Topic
from node.store.replica.erasure import Erasure
from node.store.replica.instance_index import InstanceIndex
from node.store.replica.local import LocalReplica
from node.store.replica.rows import row_bytes, row_columns
from node.store.replica.shared_store import SharedStore
from node.store.replica.transfers import above
from node.store.storage.checkpoints import CheckpointStore
from node.store.storage.record_index import RecordRow
from node.v1 import backup_pb2 as pb

TOPICS_MAX = 2_000  # in one request or response
SMALL_BYTES_MAX = 256 << 10  # A larger instance is captured like any partition.
_TOPICS_PER_SIZE_CHECK = 100  # Each check measures the whole response.


class SharedExporter:
    """Keeps no state between calls. A `host` is the local replica of a shared group."""

    def __init__(self, cluster: Cluster, router: PartitionRouter, access: CatalogAccess) -> None:
        self._cluster = cluster
        self._access = access
        self._catalog = access.catalog
        self._holds = router.settlement_holds
        self.export_instances = routed(router, access, "instances", self._instances)
        self.list_transfers = routed(router, access, "transfers", self._transfers)

    async def list_shared_topics(
        self, request: pb.ListSharedTopicsRequest, call: Call
    ) -> pb.ListSharedTopicsResponse:
        await self._access.current(Deadline.of(call))
        response = pb.ListSharedTopicsResponse(next_topic=self._catalog.numbers.next_topic)
        numbers = list(islice(self._catalog.shared.numbers(request.after), TOPICS_MAX))
        async for count, number in paced(enumerate(numbers, 1)):
            if (topic := self._catalog.topic(number)) is not None:
                response.topics.add(
                    number=number,
                    topic_id=topic.topic_id,
                    name=topic.name,
                    group_ids=topic.group_ids,
                    created_at_ms=topic.created_at_ms,
                    restored_by=topic.restored_by,
                    is_hidden=topic.is_hidden,
                    is_shared=True,
                )
            checks_size = count % _TOPICS_PER_SIZE_CHECK == 0
            if count == TOPICS_MAX or (checks_size and response.ByteSize() >= PAGE_BYTES):
                response.next_after = number
                break
        return response

    async def export_topics(
        self, request: pb.ExportTopicsRequest, call: Call
    ) -> pb.ExportTopicsResponse:
        _check_count(len(request.numbers) + len(request.names))
        keys: list[int | str] = [*request.numbers, *request.names]
        await self._access.current(Deadline.of(call))
        catalog = self._catalog
        response = pb.ExportTopicsResponse()
        size = 0
        async for key in paced(keys):
            if isinstance(key, int):
                topic = catalog.topic(key)
            else:
                topic = catalog.topic_by_name(key) or catalog.hidden_topic(key)
            response.count += 1
            if topic is not None and not topic.is_internal:
                rows = self._rows_of(topic)
                response.rows.MergeFrom(rows)
                size += rows.ByteSize()
                if size >= PAGE_BYTES:
                    break
        return response

    def _rows_of(self, topic: Topic) -> pb.BackupCatalog:
        objects = self._catalog.objects_of_topic(topic.topic_id)
        message_of = CATALOG_CODEC.message_of
        return pb.BackupCatalog(
            topics=[message_of(topic)],
            subscriptions=map(message_of, self._catalog.subscriptions_of(topic.number)),
            objects=(message_of(row) for row in objects if row.kind == QUEUE_KIND),
        )

    async def _transfers(
        self, host: LocalReplica, request: pb.ListTransfersRequest
    ) -> pb.ListTransfersResponse:
        """Lists the instances that have recently received records or ended transactions."""
        await host.raft.confirm_read()  # It must not wait for acknowledgements that are held.
        store = shared_store_of(host)
        recent = store.transfers
        index = host.group.applied_index
        written = store.recent.written_by_last(max(0, index - request.after))
        return pb.ListTransfersResponse(
            index=index,
            is_complete=recent.floor <= request.after <= index and written is not None,
            written=written,
            letters=dict(above(recent.letters, request.after)),
            transactions=dict(above(recent.transactions, request.after)),
        )

    async def _instances(
        self, host: LocalReplica, request: pb.ExportInstancesRequest
    ) -> pb.ExportInstancesResponse:
        """Exports instances from a capture of their whole group, which lasts for this call."""
        _check_count(len(request.numbers))
        shared_store_of(host)  # This raises unless the group is shared.
        response = pb.ExportInstancesResponse()

        def describe(_records: EngineSnapshot) -> None:
            response.index = host.raft.applied_index
            response.settlement_holds.extend(self._holds.tokens_covering(host))

        with closing(Capture()) as capture:
            if not await capture.take_snapshots(self._cluster, self._holds, host, describe):
                raise LeaderNotReady("the checkpoint was interrupted")
            assert capture.checkpoint is not None
            assert capture.records is not None
            checkpoints = CheckpointStore(self._cluster.platform.engine, host.group_id)
            stored = StoredInstances(host, checkpoints, capture.checkpoint)
            await self._export(stored, capture.records, request, response)
        return response

    async def _export(
        self,
        stored: StoredInstances,
        records: EngineSnapshot,
        request: pb.ExportInstancesRequest,
        response: pb.ExportInstancesResponse,
    ) -> None:
        """Adds the small instances to the response, and lists the others in `large`."""
        pack = pb.BackupInstances()
        size = 0
        async for number in paced(request.numbers):
            response.count += 1
            instance = None
            with suppress(CorruptRow):  # Reading it as a partition will have it repaired.
                instance = await self._export_if_small(stored, records, number, response)
            if instance is None:
                response.large.append(number)
            else:
                pack.instances.append(instance)
                size += instance.ByteSize()
                if size >= PAGE_BYTES:
                    break
        response.instances = pack.SerializeToString()

    async def _export_if_small(
        self,
        stored: StoredInstances,
        records: EngineSnapshot,
        number: int,
        response: pb.ExportInstancesResponse,
    ) -> pb.BackupInstance | None:
        """Returns an instance's state and records, or None if it has to be captured by itself. It
        also updates `has_transactions` and `instance_indexes` of the response."""
        head = stored.head(number)
        if head is None:
            topic = self._catalog.topic(number)
            if topic and not topic.is_shared:
                return None  # It has moved to a group of its own.
        if (segments := _collect_unless_large(stored.segments(number, head))) is None:
            return None
        machine = PartitionMachine.restored(0, segments)
        response.has_transactions |= machine.transactions.last_ended() is not None
        if (batches := await _few_batches(machine, stored.index(number, records))) is None:
            return None
        response.instance_indexes[number] = head.applied_index if head else 0
        live_offset_count = sum(end - first for first, end in machine.live_ranges())
        return pb.BackupInstance(
            number=number,
            state=pack_segments(segments),
            batches=batches,
            records=live_offset_count - unrestored_records(machine),
        )


def shared_store_of(host: LocalReplica) -> SharedStore:
    if not isinstance(host.store, SharedStore):
        raise bad_request("place", "is not a shared group")
    return host.store


def _check_count(count: int) -> None:
    if count > TOPICS_MAX:
        raise bad_request("numbers", f"at most {TOPICS_MAX} topics are allowed at a time")


def _collect_unless_large(
    segments: Iterator[tuple[bytes, bytes]],
) -> list[tuple[bytes, bytes]] | None:
    collected = []
    size = 0
    for name, data in segments:
        collected.append((name, data))
        size += len(data)
        if size > SMALL_BYTES_MAX:
            return None
    return collected


async def _few_batches(machine: PartitionMachine, index: InstanceIndex) -> pb.BackupBatches | None:
    """Returns an instance's batches, or None if they are too many or need corrected times."""
    if machine.time_corrections:
        return None
    # The first live record may lie within a batch, so the scan begins before it.
    rows = deque(islice(index.rows(0), BATCHES_MAX + 1))
    size = sum(row_bytes(row) + len(row.columns) for row in rows)
    if len(rows) > BATCHES_MAX or size > SMALL_BYTES_MAX:
        return None
    return await _live_batches(machine, index, rows)


async def _live_batches(
    machine: PartitionMachine, index: InstanceIndex, rows: deque[RecordRow]
) -> pb.BackupBatches | None:
    """Returns the batches of the rows that overlap the undeleted ranges, with a gap for offsets
    that have no row. Returns None if the gaps make them too many."""
    page = pb.BackupBatches()
    offset = 0  # Everything below it has been added or is deleted.
    for first, end in machine.live_ranges():
        offset = max(offset, first)
        while rows and rows[0].base_offset < end:
            row = rows.popleft()
            if row.next_offset > offset:
                _add_missing(page, machine, offset, row.base_offset)
                add_batch(page, row, _batch(machine, index, row), row_columns(row))
                offset = row.next_offset
                await pause_if_due()
        _add_missing(page, machine, offset, end)
    return page if len(page.batches) <= BATCHES_MAX else None


def _add_missing(page: pb.BackupBatches, machine: PartitionMachine, first: int, end: int) -> None:
    """Adds a gap for offsets without rows. Raises CorruptRow unless their records were aborted."""
    if first < end:
        if machine.compacted.skip(first) < end:
            raise CorruptRow(f"an instance lacks the record at offset {first}")
        add_gap(page, first, end, page.batches[-1].append_time_ms if page.batches else 0)


def _batch(machine: PartitionMachine, index: InstanceIndex, row: RecordRow) -> bytes:
    """Returns a row's live records, or an empty string if none is left. Raises CorruptRow."""
    erasure = Erasure.of(machine)
    if erasure.covers(row):
        return b""
    try:
        if (data := index.command_of(row)) is None:
            raise ValueError("it is missing")
    except ValueError as error:
        raise CorruptRow(f"an instance's batch at offset {row.base_offset}: {error}") from error
    return erasure.batch(row, data)
