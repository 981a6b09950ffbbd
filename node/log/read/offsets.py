"""Finds where partitions begin and end, and which offset belongs to a time.

The leader answers after a ReadIndex, so a result includes every record that was acknowledged to any
client before the query.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial

from cachetools import FIFOCache

from node.base.records.batches import first_created, records_of
from node.base.records.ingest import NUMBER_MAX
from node.base.records.sparse import surviving
from node.base.records.timestamps import APPEND_TIMED
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused, bad_request, not_enabled
from node.base.rpc.fan_out import ask_all
from node.base.rpc.field_masks import refuse_unknown_fields
from node.base.work.pace import paced
from node.partition.offset_bits import range_bits
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.topics.model import Topic
from node.store.replica.fetching import Fetcher
from node.store.replica.local import LocalReplica
from node.store.replica.records import StoredBatch
from node.store.replica.rows import row_features
from node.store.replica.store import PartitionStore
from node.store.tiering.errors import NotCached
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import messaging_pb2 as pb
from quorumq.v1.records_pb2 import Record

_SEARCHES_MAX = 64  # So many searches by creation time can be resumed.


class Offsets:
    """Sends offset queries to partition leaders, and serves them on this node."""

    def __init__(self, router: PartitionRouter) -> None:
        self._router = router
        self._find = router.offer(
            "partition.find_offsets",
            self._find_here,
        )
        # By group and time: all records below this offset were created earlier. That stays true, so
        # a long search can resume where an earlier one timed out.
        self._searched = FIFOCache[tuple[int, int], int](_SEARCHES_MAX)

    async def of_partition(
        self,
        group_id: int,
        queries: Sequence[admin.OffsetQuery],
        by: pb.TimeBy,
        deadline: Deadline,
    ) -> list[admin.OffsetResult]:
        """Returns one result for each validated query of one partition. All results describe the
        same moment, after the call began. Raises RequestRefused."""
        request = admin.ListOffsetsRequest(queries=queries, by=by)
        response = await self._router.ask(group_id, self._find, request, deadline)
        return list(response.results)

    async def resolve(
        self,
        topic: Topic,
        queries: Sequence[admin.OffsetQuery],
        deadline: Deadline,
        by: pb.TimeBy = pb.TIME_BY_APPENDED,
    ) -> list[admin.OffsetResult]:
        """Is like `of_topic`, but raises the first partition's error."""
        results = await self.of_topic(topic, queries, by, deadline)
        for result in results:
            if result.HasField("error"):
                raise RequestRefused.from_error(result.error)
        return results

    async def of_topic(
        self,
        topic: Topic,
        queries: Sequence[admin.OffsetQuery],
        by: pb.TimeBy,
        deadline: Deadline,
    ) -> list[admin.OffsetResult]:
        """Returns a result for each validated query, in order, with its partition's error if
        any."""
        indexes_by_partition: dict[int, list[int]] = {}
        for index, query in enumerate(queries):
            indexes_by_partition.setdefault(query.partition, []).append(index)

        async def ask(partition: int) -> list[admin.OffsetResult]:
            current_topic = await self._router.with_partition(topic, partition, deadline)
            group_id = self._router.group_id(current_topic, partition)
            wanted = [queries[index] for index in indexes_by_partition[partition]]
            return await self.of_partition(group_id, wanted, by, deadline)

        results: dict[int, admin.OffsetResult] = {}
        answers = await ask_all(
            list(indexes_by_partition), ask, comes_last=partial(self._router.lacks_leader, topic)
        )
        for (partition, indexes), answer in zip(indexes_by_partition.items(), answers, strict=True):
            for number, index in enumerate(indexes):
                if isinstance(answer, RequestRefused):
                    results[index] = admin.OffsetResult(partition=partition, error=answer.error)
                else:
                    results[index] = answer[number]
        return [results[index] for index in range(len(queries))]

    # --- on the leader ---------------------------------------------------------------------------

    async def _find_here(
        self, local: LocalReplica, request: admin.ListOffsetsRequest
    ) -> admin.ListOffsetsResponse:
        term = local.group.term
        await local.group.read_index()
        response = admin.ListOffsetsResponse()
        by_created = request.by == pb.TIME_BY_CREATED
        # The bounds are read before the next await, so that all results describe one moment.
        machine = local.store.machine
        times = _RecordTimes(local.store, by_created=by_created)
        first_offset = machine.first_offset
        next_offset = machine.visible_end
        stable_offset = machine.stable_offset
        fetcher = Fetcher()
        local_offset = machine.local_offset if machine.local_offset > first_offset else None
        async for query in paced(request.queries):
            start = query.start
            end = next_offset if query.include_uncommitted else stable_offset
            match start.WhichOneof("at"):
                case "offset" if start.offset > next_offset:
                    refused = out_of_range(
                        local.partition, start.offset, earliest=first_offset, latest=next_offset
                    )
                    response.results.add(partition=local.partition, error=refused.error)
                    continue
                case "offset":
                    offset = machine.live_offset(start.offset)
                case "earliest":
                    offset = first_offset
                case "time_ms" if by_created:
                    offset = await self._created_at(local, start.time_ms, end)
                case "time_ms":
                    offset = await fetcher.read(local.store.offset_appended_at, start.time_ms)
                    offset = min(offset, end)
                case _:  # "latest", or no start at all
                    offset = end
            live = machine.live_offset(offset)
            may_fetch = not start.HasField("earliest")
            time_ms = await times.at(live, may_fetch=may_fetch) if offset < end else None
            response.results.add(
                partition=local.partition,
                offset=offset,
                time_ms=time_ms,
                leader_epoch=term,
                local_offset=local_offset,
            )
        return response

    async def _created_at(self, local: LocalReplica, time_ms: int, end: int) -> int:
        """Returns the first offset of a record created at or after the time, or at most `end`."""
        store = local.store
        key = (local.group_id, time_ms)
        offset = self._searched.get(key, 0)
        fetcher = Fetcher()
        while offset < end:
            search = await fetcher.read(store.search_created, time_ms, from_offset=offset)
            if search.row is not None:
                # The first records of the row may have been trimmed.
                first = max(store.machine.first_offset, search.row.base_offset)
                found = await fetcher.read(_first_created, store, first, time_ms)
                if found is not None:
                    self._searched.pop(key, None)
                    return min(found, end)
            offset = end if search.resume_offset is None else search.resume_offset
            self._searched[key] = min(offset, end)
            await asyncio.sleep(0)  # The search has scanned up to 1,000 rows.
        return end


def check_queries(queries: Sequence[admin.OffsetQuery], by: int) -> None:
    """Raises RequestRefused if a query is invalid regardless of what the partitions hold."""
    check_time_by(by)
    for number, query in enumerate(queries):
        if query.HasField("start"):
            check_start(f"queries[{number}].start", query.start)


def check_start(field: str, start: pb.StartPosition) -> None:
    match start.WhichOneof("at"):
        case None:
            refuse_unknown_fields(start, field)
            raise bad_request(field, "names no place: offset, time_ms, earliest or latest")
        case "offset":
            check_number(f"{field}.offset", start.offset)
        case "time_ms" if not 0 <= start.time_ms <= NUMBER_MAX:
            raise bad_request(f"{field}.time_ms", f"{start.time_ms} is not within 0 to 2^53-1")


def check_number(field: str, value: int) -> None:
    if value > NUMBER_MAX:
        raise bad_request(field, f"{value} is above 2^53-1")


def out_of_range(partition: int, offset: int, *, earliest: int, latest: int) -> RequestRefused:
    return RequestRefused(
        "OFFSET_OUT_OF_RANGE",
        f"partition {partition} has no record {offset} yet, its next offset is {latest}",
        earliest_offset=earliest,
        latest_offset=latest,
    )


def check_time_by(by: int) -> None:
    if by not in pb.TimeBy.values():
        raise not_enabled(f"time_by_{by}")


class _RecordTimes:
    """Looks up when records were appended or created. Parsing a batch takes time in proportion to
    its size, so this caches the last one and yields to other tasks before the next."""

    def __init__(self, store: PartitionStore, *, by_created: bool) -> None:
        self._store = store
        self._by_created = by_created
        self._fetcher = Fetcher()
        self._opened: tuple[int, Sequence[bytes]] = 0, ()  # a base offset and the records

    async def at(self, offset: int, *, may_fetch: bool) -> int | None:
        """Returns None if the record has been trimmed. The bounds of a partition must be known
        without the remote store, so unless it `may_fetch`, the time may be estimated or missing."""
        while True:
            try:
                return await self._at(offset)
            except NotCached as miss:
                if not may_fetch:
                    return None if self._by_created else self._store.appended_at_ms(offset)
                await self._fetcher.fetch(miss)

    async def _at(self, offset: int) -> int | None:
        row = self._store.find(offset)
        if row is None:
            return None
        if not self._by_created or row_features(row) & APPEND_TIMED:
            return row.append_time_ms
        base_offset, records = self._opened
        if not records or row.base_offset != base_offset:
            await asyncio.sleep(0)
            if not self._store.find(offset):  # It was trimmed meanwhile.
                return None
            stored = _stored(self._store, offset)
            if stored is None:
                return None
            row = stored.row
            records = records_of(stored.batch)
            self._opened = row.base_offset, records
        record = Record.FromString(records[offset - row.base_offset])
        return record.timestamp_ms if record.HasField("timestamp_ms") else row.append_time_ms


def _first_created(store: PartitionStore, first_offset: int, time_ms: int) -> int | None:
    """Returns the first offset of a record created at or after the time. The search begins at
    `first_offset` and ends with its batch."""
    stored = _stored(store, first_offset)
    if stored is None:
        return None
    row = stored.row
    batch = stored.batch
    skipped: int | None = 0  # the records before the first that survives; None if none does
    omitted = store.machine.compacted.bits(row.base_offset, row.record_count)
    omitted |= range_bits(0, first_offset - row.base_offset)
    if omitted:
        skipped, batch = surviving(batch, omitted)
    if skipped is None:
        return None
    if row_features(row) & APPEND_TIMED:
        if row.append_time_ms < time_ms:
            return None
        time_ms = 0  # Every record matches, whatever its own timestamp is.
    delta = first_created(batch, time_ms, append_time_ms=row.append_time_ms)
    return None if delta is None else row.base_offset + skipped + delta


def _stored(store: PartitionStore, offset: int) -> StoredBatch | None:
    """Returns the batch that holds the offset, or None if it was trimmed."""
    found = store.read(offset, bytes_max=0, end_offset=offset + 1)
    return found[0] if found and found[0].row.base_offset <= offset else None
