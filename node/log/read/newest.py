"""Finds the highest creation time among the records of a partition.

The record index has an upper bound for each batch and each remote block, so only those with the
highest bounds are read.
"""

from __future__ import annotations

import asyncio
import heapq
from itertools import islice
from operator import attrgetter

from node.base.records.timestamps import APPEND_TIMED
from node.base.rpc.call import Call, Deadline
from node.log.read.local import Cursor, LocalSource
from node.partition.commands import RemoteBlock
from node.store.metadata.partition_router import PartitionRouter
from node.store.replica.fetching import Fetcher, remote_blocks
from node.store.replica.local import LocalReplica
from node.store.replica.rows import row_features
from node.store.storage.record_index import RecordRow
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1.records_pb2 import RecordBatch

_STEP_ROWS = 1_000
_CANDIDATES_MAX = 256

_created_max_ms = attrgetter("created_max_ms")


class NewestRecords:
    """Asks the leader, which scans the record index."""

    def __init__(self, router: PartitionRouter) -> None:
        self._router = router
        self._find = router.offer("partition.newest_created", _find_here)

    async def newest_created(
        self, request: admin.GetRecordRequest, call: Call
    ) -> admin.OffsetResult:
        """Returns only `time_ms`, which is absent without records. `request.offset` is unused."""
        deadline = Deadline.of(call)
        topic = await self._router.topic(request.topic, None, deadline)
        group_id = self._router.group_id(topic, request.partition)
        return await self._router.ask(group_id, self._find, admin.OffsetQuery(), deadline)


async def _find_here(local: LocalReplica, _request: admin.OffsetQuery) -> admin.OffsetResult:
    """Searches the local records, and then the remote blocks that may have a newer one."""
    await local.group.read_index()
    store = local.store
    machine = local.store.machine
    offset = machine.first_offset
    boundary = machine.local_offset
    newest_ms = await _newest_between(local, boundary, machine.stable_offset, -1)
    blocks: list[RemoteBlock] = []
    while offset < boundary:
        page = list(islice(remote_blocks(store, offset), _STEP_ROWS))
        if not page:
            break
        blocks = heapq.nlargest(_CANDIDATES_MAX, [*blocks, *page], key=_created_max_ms)
        offset = page[-1].next_offset
        await asyncio.sleep(0)
    for block in blocks:
        if block.created_max_ms > newest_ms:
            first = max(block.base_offset, machine.first_offset)
            newest_ms = await _newest_between(local, first, block.next_offset, newest_ms)
    return admin.OffsetResult(time_ms=newest_ms if newest_ms >= 0 else None)


async def _newest_between(local: LocalReplica, offset: int, end: int, newest_ms: int) -> int:
    """Returns the highest creation time in a range of offsets, or `newest_ms` if that is higher.

    An index row's time may be that of a removed record, so the best batches are also read.
    """
    candidates = list[RecordRow]()
    fetcher = Fetcher()
    while offset < end:
        rows = await fetcher.rows(local.store, offset, _STEP_ROWS)
        if not rows:
            break
        offset = rows[-1].next_offset
        stable = (row for row in [*candidates, *rows] if row.base_offset < end)
        candidates = heapq.nlargest(_CANDIDATES_MAX, stable, key=_created_max_ms)
        await asyncio.sleep(0)
    for row in candidates:
        if row.created_max_ms > newest_ms:
            newest_ms = max(newest_ms, await fetcher.read(_newest_in, local, row))
            await asyncio.sleep(0)
    return newest_ms


def _newest_in(local: LocalReplica, row: RecordRow) -> int:
    cursor = Cursor(local.partition, local.group_id, row.base_offset, until=row.next_offset)
    uses_record_times = not row_features(row) & APPEND_TIMED
    times_ms = (
        record.timestamp_ms
        if uses_record_times and record.HasField("timestamp_ms")
        else row.append_time_ms
        for response in LocalSource(cursor, local, topic_id="").take()
        for record in RecordBatch.FromString(response.delivery.batch).records.records
    )
    return max(times_ms, default=-1)
