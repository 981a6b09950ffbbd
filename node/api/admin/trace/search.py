"""Searches one partition backwards for records with a key or dedup id."""

from __future__ import annotations

import asyncio

from node.api.admin.scans import BATCH_COST_BYTES, STEP_S
from node.base.records.batches import records_of
from node.base.records.ingest import BYTES_LIMIT, FEATURES
from node.base.rpc.call import Deadline
from node.partition.machine import PartitionMachine
from node.store.replica.fetching import Fetcher
from node.store.replica.local import LocalReplica
from node.store.replica.store import row_features
from node.v1 import monitoring_pb2 as own
from quorumq.v1 import records_pb2

_RECORDS_PER_TURN = 2_000
_BYTES_PER_TURN = 256 << 10


async def search(local: LocalReplica, request: own.ScanRequest) -> own.ScanResponse:
    """Returns the newest matches below `position`. Raises CorruptRow or CorruptEntry."""
    store, response, within = local.store, own.ScanResponse(), Deadline(STEP_S)
    scanned = response.range
    scanned.partition = local.partition
    if request.window_only:
        machine, now_ms = store.machine, store.stamp().log_time_ms
        if known := machine.dedup.find(request.dedup_id.encode(), machine.settings, now_ms):
            response.offsets.append(known.base_offset)
        return response
    end = min(request.position or store.machine.visible_end, store.machine.visible_end)
    scanned.end_offset, yielded_at = end, 0
    fetcher = Fetcher()
    while (last := _last_before(store.machine, end)) is not None:
        if (row := await fetcher.read(store.find, last)) is None:
            break
        end = max(row.base_offset, store.machine.first_offset)
        response.scanned_bytes += BATCH_COST_BYTES
        if request.HasField("key") or row_features(row) & FEATURES["dedup_id"]:
            batch = await fetcher.read(store.batch, row)
            end = await _search_batch(local, request, response, batch, row.base_offset, end, last)
        scanned.scanned_records += last + 1 - end - store.machine.compacted.count(end, last + 1)
        if (
            len(response.offsets) >= request.matches_max
            or scanned.scanned_records >= request.records_max
            or response.scanned_bytes >= request.bytes_max
            or not within.left_s()
        ):
            break
        if response.scanned_bytes - yielded_at >= _BYTES_PER_TURN:
            yielded_at = response.scanned_bytes
            await asyncio.sleep(0)
    scanned.first_offset, scanned.remaining_records = end, store.machine.count_records(0, end)
    return response


async def _search_batch(
    local: LocalReplica,
    request: own.ScanRequest,
    response: own.ScanResponse,
    batch: bytes,
    base_offset: int,
    first: int,
    last: int,
) -> int:
    """Examines the offsets from `last` down to `first`, and returns the lowest one it reached."""
    bodies = records_of(batch, uncompressed_bytes_max=BYTES_LIMIT)
    machine, by_key = local.store.machine, request.HasField("key")
    wanted = request.key if by_key else request.dedup_id.encode()
    for offset in range(last, first - 1, -1):
        body = bodies[offset - base_offset]
        response.scanned_bytes += len(body)
        if (
            wanted in body
            and machine.redrives.present(offset, 1)
            and machine.stored_bits(offset, 1)
        ):
            record = records_pb2.Record.FromString(body)
            has_key = record.HasField("key") and record.key == wanted
            if has_key if by_key else record.dedup_id == request.dedup_id:
                response.offsets.append(offset)
                if len(response.offsets) >= request.matches_max:
                    return offset
        if offset % _RECORDS_PER_TURN == 0:
            await asyncio.sleep(0)
    return first


def _last_before(machine: PartitionMachine, end: int) -> int | None:
    """Returns the highest offset below `end` whose record is stored."""
    last = machine.compacted.skip_back(end - 1)
    while holes := machine.holes.within(last, last + 1):
        last = machine.compacted.skip_back(holes[0].first_offset - 1)
    return last if last >= machine.first_offset else None
