"""Searches a partition for the records with a key or a dedup id.

Nothing indexes these, because every produce would pay for it. The search therefore reads the
batches, beginning with the newest, until it reaches a limit of the request or its time is up. The
response says which offsets it has covered, so that the next request can continue below them.
"""

from __future__ import annotations

from node.api.admin.scans import BATCH_COST_BYTES, STEP_S
from node.base.records.batches import records_of
from node.base.records.ingest import FEATURES
from node.base.rpc.call import Deadline
from node.base.work.pace import pause_if_due
from node.partition.machine import PartitionMachine
from node.store.replica.fetching import Fetcher
from node.store.replica.local import LocalReplica
from node.store.replica.rows import row_features
from node.store.storage.record_index import RecordRow
from node.v1 import monitoring_pb2 as own
from quorumq.v1 import records_pb2


async def search(local: LocalReplica, request: own.ScanRequest) -> own.ScanResponse:
    """Returns the newest matches below `position`. Raises CorruptRow or CorruptEntry."""
    if request.window_only:
        return _look_up_dedup_id(local, request)
    return await _BackwardScan(local, request).run()


def _look_up_dedup_id(local: LocalReplica, request: own.ScanRequest) -> own.ScanResponse:
    """Reads no batch. Only the ids that the partition remembers for deduplication count."""
    response = own.ScanResponse()
    response.range.partition = local.partition
    machine = local.store.machine
    now_ms = local.store.stamp().log_time_ms
    remembered = machine.dedup.find(request.dedup_id.encode(), machine.settings, now_ms)
    if remembered:
        response.offsets.append(remembered.base_offset)
    return response


class _BackwardScan:
    """Answers one request, and counts its work in the response."""

    def __init__(self, local: LocalReplica, request: own.ScanRequest) -> None:
        self._store = local.store
        self._request = request
        self._is_by_key = request.HasField("key")
        self._wanted = request.key if self._is_by_key else request.dedup_id.encode()
        self._deadline = Deadline(STEP_S)
        self._fetcher = Fetcher()
        self._response = own.ScanResponse()
        self._response.range.partition = local.partition

    async def run(self) -> own.ScanResponse:
        store = self._store
        scanned = self._response.range
        visible_end = store.machine.visible_end
        scanned.end_offset = min(self._request.position or visible_end, visible_end)
        scanned.first_offset = scanned.end_offset  # It moves down, a batch at a time.
        while (last := store.machine.last_stored_before(scanned.first_offset)) is not None:
            row = await self._fetcher.read(store.find, last)
            if row is None:
                break
            first = await self._scan_batch(row, last)
            compacted_records = store.machine.compacted.count(first, last + 1)
            scanned.scanned_records += last + 1 - first - compacted_records
            scanned.first_offset = first
            if self._has_reached_limit():
                break
            await pause_if_due()
        scanned.remaining_records = store.machine.count_records(0, scanned.first_offset)
        return self._response

    async def _scan_batch(self, row: RecordRow, last: int) -> int:
        """Examines a batch from the offset `last` downwards. Returns the lowest that it reached."""
        first = max(row.base_offset, self._store.machine.first_offset)
        self._response.scanned_bytes += BATCH_COST_BYTES
        # The index shows which batches have dedup ids, so the others need not be read.
        may_match = self._is_by_key or row_features(row) & FEATURES["dedup_id"]
        if not may_match:
            return first
        batch = await self._fetcher.read(self._store.batch, row)
        bodies = records_of(batch)
        machine = self._store.machine
        for offset in range(last, first - 1, -1):
            body = bodies[offset - row.base_offset]
            self._response.scanned_bytes += len(body)
            if self._is_match(machine, offset, body):
                self._response.offsets.append(offset)
                if self._has_enough_matches():
                    return offset
            await pause_if_due()
        return first

    def _is_match(self, machine: PartitionMachine, offset: int, body: bytes) -> bool:
        if self._wanted not in body:  # This is cheaper than decoding the record.
            return False
        if not machine.redrives.present(offset, 1):
            return False  # It was redriven or purged.
        if not machine.stored_bits(offset, 1):
            return False  # It was removed in another way.
        record = records_pb2.Record.FromString(body)
        if self._is_by_key:
            return record.HasField("key") and record.key == self._wanted
        return record.dedup_id == self._request.dedup_id

    def _has_enough_matches(self) -> bool:
        return len(self._response.offsets) >= self._request.matches_max

    def _has_reached_limit(self) -> bool:
        return (
            self._has_enough_matches()
            or self._response.range.scanned_records >= self._request.records_max
            or self._response.scanned_bytes >= self._request.bytes_max
            or not self._deadline.left_s()
        )
