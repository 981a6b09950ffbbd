"""Where partitions begin and end, and what offset belongs to a time.

Asked from the leader, after a ReadIndex: what was acknowledged to anybody before the question is
counted in the answer (house §4.17).
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial

from node.metadata.partition_router import PartitionRouter
from node.metadata.topics.model import Topic
from node.partition.offset_bits import run_bits
from node.records.batches import first_created, records_of
from node.records.ingest import BYTES_LIMIT, NUMBER_MAX
from node.records.sparse import surviving
from node.replica.local import LocalReplica
from node.replica.store import PartitionStore, StoredBatch
from node.rpc.call import Deadline
from node.rpc.errors import RequestRefused, bad_request, not_enabled
from node.rpc.fan_out import ask_all
from node.rpc.field_masks import refuse_unknown_fields
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import messaging_pb2 as pb
from quorumq.v1.records_pb2 import Record

_SEARCHES_MAX = 64


class Offsets:
    """One per node."""

    def __init__(self, router: PartitionRouter) -> None:
        self._router = router
        self._find = router.offer(
            "partition.find_offsets",
            admin.ListOffsetsRequest,
            admin.ListOffsetsResponse,
            self._find_here,
        )
        # (group, time): no record below this offset was created then or later. Stays true for ever,
        # so a long search goes on where an earlier one ran out of time.
        self._searched: dict[tuple[int, int], int] = {}

    async def of_partition(
        self,
        group_id: int,
        queries: Sequence[admin.OffsetQuery],
        by: pb.TimeBy,
        deadline: Deadline,
    ) -> list[admin.OffsetResult]:
        """One result a query, all as of one moment after the call. `queries` are of this partition
        and checked. Raises RequestRefused."""
        request = admin.ListOffsetsRequest(queries=queries, by=by)
        response = await self._router.ask(group_id, self._find, request, deadline)
        return list(response.results)

    async def of_topic(
        self,
        topic: Topic,
        queries: Sequence[admin.OffsetQuery],
        by: pb.TimeBy,
        deadline: Deadline,
    ) -> list[admin.OffsetResult]:
        """The same for queries of any partitions, checked, in their order: a partition that cannot
        answer has its error in its results."""
        places_of: dict[int, list[int]] = {}
        for place, query in enumerate(queries):
            places_of.setdefault(query.partition, []).append(place)

        async def ask(partition: int) -> list[admin.OffsetResult]:
            known = await self._router.with_partition(topic, partition, deadline)
            group_id = self._router.group_id(known, partition)
            wanted = [queries[place] for place in places_of[partition]]
            return await self.of_partition(group_id, wanted, by, deadline)

        results: dict[int, admin.OffsetResult] = {}
        answers = await ask_all(
            list(places_of), ask, comes_last=partial(self._router.lacks_leader, topic)
        )
        for (partition, places), answer in zip(places_of.items(), answers, strict=True):
            for number, place in enumerate(places):
                if isinstance(answer, RequestRefused):
                    results[place] = admin.OffsetResult(partition=partition, error=answer.error)
                else:
                    results[place] = answer[number]
        return [results[place] for place in range(len(queries))]

    # --- where the partition is led --------------------------------------------------------------

    async def _find_here(
        self, local: LocalReplica, request: admin.ListOffsetsRequest
    ) -> admin.ListOffsetsResponse:
        term = local.group.term
        await local.group.read_index()
        response = admin.ListOffsetsResponse()
        by_created = request.by == pb.TIME_BY_CREATED
        # Before anything suspends again: all results are of one moment.
        machine, times = local.store.machine, _RecordTimes(local.store, by_created=by_created)
        first_offset, next_offset = machine.first_offset, machine.next_offset
        for query in request.queries:
            start = query.start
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
                    offset = await self._created_at(local, start.time_ms, next_offset)
                case "time_ms":
                    offset = min(local.store.offset_appended_at(start.time_ms), next_offset)
                case _:
                    offset = next_offset
            response.results.add(
                partition=local.partition,
                offset=offset,
                time_ms=await times.at(machine.live_offset(offset))
                if offset < next_offset
                else None,
                leader_epoch=term,
            )
        return response

    async def _created_at(self, local: LocalReplica, time_ms: int, end: int) -> int:
        """The first offset below `end` of a record created at that time or later, else `end`."""
        store, key = local.store, (local.group_id, time_ms)
        offset = self._searched.pop(key, 0)
        while offset < end:
            search = store.search_created(time_ms, from_offset=offset)
            if search.row is not None:
                # The row may have been trimmed up to somewhere within it.
                first = max(store.machine.first_offset, search.row.base_offset)
                found = _first_created(store, first, time_ms)
                if found is not None:
                    return min(found, end)
            offset = end if search.resume_offset is None else search.resume_offset
            self._note_searched(key, min(offset, end))
            await asyncio.sleep(0)  # up to 1000 rows were looked at
        return end

    def _note_searched(self, key: tuple[int, int], offset: int) -> None:
        self._searched.pop(key, None)
        self._searched[key] = offset
        if len(self._searched) > _SEARCHES_MAX:
            del self._searched[next(iter(self._searched))]


def check_queries(queries: Sequence[admin.OffsetQuery], by: int) -> None:
    """What is wrong with them whatever the partitions hold. Raises RequestRefused."""
    check_time_by(by)
    for number, query in enumerate(queries):
        if query.HasField("start"):
            check_start(f"queries[{number}].start", query.start)


def check_start(field: str, start: pb.StartPosition) -> None:
    """Raises RequestRefused."""
    match start.WhichOneof("at"):
        case None:
            refuse_unknown_fields(start, field)
            raise bad_request(field, "names no place: offset, time_ms, earliest or latest")
        case "offset" if start.offset > NUMBER_MAX:
            raise bad_request(f"{field}.offset", f"{start.offset} is above 2^53-1")
        case "time_ms" if not 0 <= start.time_ms <= NUMBER_MAX:
            raise bad_request(f"{field}.time_ms", f"{start.time_ms} is not within 0 to 2^53-1")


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
    """When records were appended or created. To look into a batch takes as long as the batch is
    large: the last one stays open, and others get their turn before the next."""

    def __init__(self, store: PartitionStore, *, by_created: bool) -> None:
        self._store = store
        self._by_created = by_created
        self._opened: tuple[int, Sequence[bytes]] = 0, ()  # its base offset, its records

    async def at(self, offset: int) -> int | None:
        """None if it was trimmed meanwhile."""
        row = self._store.find(offset)
        if row is None or not self._by_created:
            return None if row is None else row.append_time_ms
        base_offset, records = self._opened
        if not records or row.base_offset != base_offset:
            await asyncio.sleep(0)
            if not self._store.find(offset) or (stored := _stored(self._store, offset)) is None:
                return None
            row = stored.row
            records = records_of(stored.batch, uncompressed_bytes_max=BYTES_LIMIT)
            self._opened = row.base_offset, records
        record = Record.FromString(records[offset - row.base_offset])
        return record.timestamp_ms if record.HasField("timestamp_ms") else row.append_time_ms


def _first_created(store: PartitionStore, first_offset: int, time_ms: int) -> int | None:
    """The first offset at or after `first_offset`, in the batch that holds it, of a record created
    at that time or later."""
    stored = _stored(store, first_offset)
    if stored is None:
        return None
    row, batch = stored.row, stored.batch
    skipped: int | None = 0
    omitted = store.machine.compacted.bits(row.base_offset, row.record_count)
    if omitted := omitted | run_bits(0, first_offset - row.base_offset):
        skipped, batch = surviving(batch, omitted)
    if skipped is None:
        return None
    place = first_created(
        batch, time_ms, append_time_ms=row.append_time_ms, uncompressed_bytes_max=BYTES_LIMIT
    )
    return None if place is None else row.base_offset + skipped + place


def _stored(store: PartitionStore, offset: int) -> StoredBatch | None:
    """The batch that holds the offset, None if it was trimmed."""
    found = store.read(offset, bytes_max=0)
    return found[0] if found and found[0].row.base_offset <= offset else None
