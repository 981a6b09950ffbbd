"""Finds the highest creation time among the records of a partition."""

from __future__ import annotations

import asyncio
import heapq
from itertools import islice

from node.base.rpc.call import Call, Deadline
from node.log.read.local import Cursor, LocalSource
from node.store.metadata.partition_router import PartitionRouter
from node.store.replica.local import LocalReplica
from node.store.storage.record_index import RecordRow
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1.records_pb2 import RecordBatch

_STEP_ROWS = 1_000
_CANDIDATES_MAX = 256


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
    """A row's time may be that of a removed record, so the best rows are opened."""
    await local.group.read_index()
    store, newest_ms = local.store, -1
    candidates: list[RecordRow] = []
    offset, end = store.machine.first_offset, store.machine.stable_offset
    while offset < end and (rows := list(islice(store.live_rows(offset), _STEP_ROWS))):
        rows, offset = [*candidates, *rows], rows[-1].next_offset
        stable = (row for row in rows if row.base_offset < end)
        candidates = heapq.nlargest(_CANDIDATES_MAX, stable, key=lambda row: row.created_max_ms)
        await asyncio.sleep(0)
    for row in candidates:
        if row.created_max_ms > newest_ms:
            newest_ms = max(newest_ms, _newest_in(local, row))
            await asyncio.sleep(0)
    return admin.OffsetResult(time_ms=newest_ms if newest_ms >= 0 else None)


def _newest_in(local: LocalReplica, row: RecordRow) -> int:
    cursor = Cursor(local.partition, local.group_id, row.base_offset, until=row.next_offset)
    times_ms = (
        record.timestamp_ms if record.HasField("timestamp_ms") else row.append_time_ms
        for response in LocalSource(cursor, local, topic_id="").take()
        for record in RecordBatch.FromString(response.delivery.batch).records.records
    )
    return max(times_ms, default=-1)
