"""Answers the calls that read the catalog and the partitions for a backup.

Each partition is read from a *capture*, a snapshot on its leader (captures.py). Workers, dead
letters and transactions span partitions. To get a consistent set of captures, a backup can
therefore *hold* (delay) the settlements, the dead letters, here "letters", and the commits.

Without a capture id, a request reads the live partition, and `snapshot` is None.
"""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import Iterator
from contextlib import contextmanager
from copy import deepcopy
from dataclasses import dataclass, field, replace
from math import inf
from typing import Any

from cluster.api import Cluster, NotLeader
from cluster.interfaces import CorruptEntry, CorruptRow, EngineSnapshot
from cluster.tasks import TaskGroup
from node.base.records.compression import decompressed_bytes
from node.base.rpc.call import Call, Deadline
from node.base.rpc.errors import RequestRefused, bad_request
from node.base.rpc.fan_out import ask_each
from node.log.redis_streams.index import row_ids
from node.messaging.backup.captures import (
    BATCHES_MAX,
    PAGE_BYTES,
    Captures,
    add_batch,
    add_gap,
    capture_lost,
    last_transaction,
    letters_digest,
)
from node.messaging.backup.places import routed
from node.messaging.backup.settlement_holds import ClusterSettlementHolds
from node.messaging.backup.shared_exporter import SharedExporter
from node.messaging.schedules.pending import outcome_of
from node.messaging.transactions.service import TransactionService
from node.partition.redis_streams.ids import pack_ranges
from node.store.metadata import kinds
from node.store.metadata.catalog_access import CatalogAccess, shown
from node.store.metadata.catalog_codec import CATALOG_CODEC
from node.store.metadata.listing import scan_topics
from node.store.metadata.mirrors.definitions import exported_scope
from node.store.metadata.objects.group_records import exported_group
from node.store.metadata.objects.model import GROUP_KIND, SCHEDULE_KIND, StoredObject
from node.store.metadata.objects.schedule_sessions import awaited_session
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.topics.model import TOPICS_MAX, Subscription, Topic
from node.store.replica import codec
from node.store.replica.erasure import Erasure
from node.store.replica.fetching import Fetcher
from node.store.replica.local import LocalReplica
from node.store.replica.rows import row_bytes, row_columns
from node.store.storage.record_index import RecordRow
from node.store.tiering.errors import NotCached
from node.v1 import backup_pb2 as pb
from node.v1.schedules_pb2 import StoredSchedule

LETTER_HOLD_S = 30.0
_SLICE_BATCHES = 100  # read in one turn of the event loop
_CATALOG_PAGE_ROWS = 500
_OFFSETS_MAX = 256


@dataclass(slots=True)
class _Page:
    """Holds the batches of one response, which end at `offset`."""

    offset: int
    size: int = 0
    message: pb.BackupBatches = field(default_factory=pb.BackupBatches)


class BackupExporter:
    """Forwards each request about a partition to its leader. A response holds about 1 MiB, so the
    caller sets the pace and a node buffers nothing."""

    def __init__(
        self,
        cluster: Cluster,
        router: PartitionRouter,
        access: CatalogAccess,
        transactions: TransactionService,
        tasks: TaskGroup,
    ) -> None:
        self._transactions = transactions
        self._access = access
        self._captures = Captures(cluster, router.settlement_holds, tasks)
        self.hold_settlements = ClusterSettlementHolds(cluster, router).hold_settlements
        self.shared = SharedExporter(cluster, router, access)
        self.capture_partition = routed(router, access, "capture", self._capture)
        self.export_state = routed(router, access, "state", self._state)
        self.export_records = routed(router, access, "records", self._records)
        self.inspect_partition = routed(router, access, "inspect", self._inspect)
        router.instances.rests.append(self._rest_ms)

    def _rest_ms(self, local: LocalReplica) -> float:
        """Returns 0 if an instance must stay loaded, because it holds letters or is being
        captured."""
        return 0 if local.backup_hold.is_active or self._captures.is_taking(local) else inf

    async def export_catalog(
        self, request: pb.ExportCatalogRequest, call: Call
    ) -> pb.ExportCatalogResponse:
        """Returns one page of a table, in the order of row numbers. `next_after` is 0 in the last
        page. A caller that `omits_shared` topics gets them from `SharedExporter`."""
        if request.table not in kinds.BY_TABLE:
            raise bad_request("table", f"must be one of {', '.join(kinds.BY_TABLE)}")
        await self._access.current(Deadline.of(call))
        catalog = self._access.catalog
        row_type = kinds.BY_TABLE[request.table].row_type
        shared = {} if request.omits_shared else await self._as_dedicated(row_type)
        response = pb.ExportCatalogResponse(
            cluster_id=shown(catalog.cluster_id),
            machine_version=catalog.counters.machine_version,
            active_nodes=catalog.active_machine_count(),
        )
        response.rows.next_producer_id = catalog.numbers.next_producer_id
        rows = {**catalog.rows_of(row_type), **shared}
        if row_type is Topic:
            rows = {number: row for number, row in rows.items() if not row.is_internal}
        if request.omits_shared and (groups := catalog.shared_groups()) is not None:
            response.shared_groups.CopyFrom(CATALOG_CODEC.message_of(groups))
        size = 0
        after = request.after
        for number in heapq.nsmallest(_CATALOG_PAGE_ROWS, (n for n in rows if n > after)):
            message = CATALOG_CODEC.message_of(rows[number])
            size += message.ByteSize()
            if row_type is StoredObject and rows[number].kind == GROUP_KIND:
                message.value = exported_group(message.value)
            elif row_type is StoredObject:
                message.value += exported_scope(self._access.catalog, rows[number])
            getattr(response.rows, request.table).append(message)
            response.next_after = number
            if size >= PAGE_BYTES:
                break
        if response.next_after == max(rows, default=0):
            response.next_after = 0
        await self._conclude_schedules(response.rows, Deadline.of(call))
        return response

    async def _as_dedicated(self, row_type: type[Any]) -> dict[int, Any]:
        """Returns the rows of shared topics by number, as dedicated ones for an older CLI."""
        catalog = self._access.catalog
        found = list[Any]()
        if catalog.shared.counters.topics > TOPICS_MAX:
            text = f"this command cannot back up over {TOPICS_MAX} shared topics; upgrade it"
            raise RequestRefused("QUOTA", text, limit=("topics", TOPICS_MAX))
        if row_type in (Topic, Subscription, StoredObject):
            async for rows in scan_topics(catalog):
                if rows.topic.is_shared:
                    found += (replace(rows.topic, is_shared=False), *rows.subscriptions)
                    found += rows.objects
        return {row.number: row for row in found if type(row) is row_type}

    async def hold_commits(
        self, request: pb.HoldCommitsRequest, call: Call
    ) -> pb.HoldCommitsResponse:
        """Delays the commits of transactions. A request without a duration ends the delay."""
        if not request.holder:
            raise bad_request("holder", "is required")
        holds = self._transactions.holds
        deadline = Deadline.of(call)
        if not request.duration_ms:
            await holds.release(request.holder, deadline, was_held=request.has_coordinators)
            return pb.HoldCommitsResponse()
        is_held = await holds.hold(request.holder, request.duration_ms, deadline)
        return pb.HoldCommitsResponse(has_coordinators=is_held)

    async def _conclude_schedules(self, rows: pb.BackupCatalog, deadline: Deadline) -> None:
        """Puts the pending schedules of committed transactions into effect in the exported rows,
        because a restored cluster cannot ask for the outcome."""
        sessions = [
            (row, key)
            for row in rows.objects
            if row.kind == SCHEDULE_KIND and (key := awaited_session(row.value))
        ]

        async def look_up(key: str) -> tuple[str, bool | None]:
            return key, await outcome_of(self._transactions, key, deadline, aborts=False)

        distinct_keys = list({key: None for _, key in sessions})
        is_committed = dict(await ask_each(distinct_keys, look_up))
        for row, key in sessions:
            if is_committed[key]:
                stored = StoredSchedule.FromString(row.value)
                stored.awaited_session = ""
                row.value = stored.SerializeToString()

    async def _capture(
        self, local: LocalReplica, request: pb.CapturePartitionRequest
    ) -> pb.CapturePartitionResponse:
        if not 1 <= len(request.capture_id) <= 100:
            raise bad_request("capture_id", "must have 1 to 100 characters")
        if request.holds_letters:
            local.backup_hold.renew(LETTER_HOLD_S)
        return deepcopy((await self._captures.open(local, request.capture_id)).summary)

    async def _state(
        self, local: LocalReplica, request: pb.ExportStateRequest
    ) -> pb.ExportStateResponse:
        with self._reading(local, request.capture_id):
            piece = self._captures.piece(local, request.capture_id, request.piece)
        return pb.ExportStateResponse(data=piece[request.position :][: 2 * PAGE_BYTES])

    async def _records(
        self, local: LocalReplica, request: pb.ExportRecordsRequest
    ) -> pb.ExportRecordsResponse:
        page = _Page(request.first_offset)
        fetcher = Fetcher()
        for _ in range(BATCHES_MAX // _SLICE_BATCHES + 1):
            if not await fetcher.read(self._add_slice, local, request, page):
                break
            await asyncio.sleep(0)
        return pb.ExportRecordsResponse(batches=page.message.SerializeToString())

    def _add_slice(
        self, local: LocalReplica, request: pb.ExportRecordsRequest, page: _Page
    ) -> bool:
        """Adds some batches, and returns whether the page takes more. If remote data has to be
        fetched first, the next call continues the page."""
        message = page.message
        with self._reading(local, request.capture_id) as snapshot:
            machine = local.store.machine
            if (erasure := self._erasure(local, request, page.offset)) is None:
                return False
            expanded_bytes = 0
            end = min(request.end_offset, machine.next_offset)
            for number, row in enumerate(_rows(local, snapshot, page.offset, end), 1):
                if _is_compacted_gap(local, snapshot, page.offset, row.base_offset):
                    page.offset = add_gap(message, page.offset, row.base_offset, row.append_time_ms)
                size = page.size + row_bytes(row) + len(row.columns)
                if len(message.batches) >= BATCHES_MAX or (size > PAGE_BYTES and message.batches):
                    return False
                batch = _batch(local, snapshot, erasure, row)
                add_batch(message, row, batch, _columns(local, snapshot, row))
                page.offset = row.next_offset
                page.size = size
                if batch and erasure.bits(row):
                    expanded_bytes += decompressed_bytes(batch)
                if number == _SLICE_BATCHES or expanded_bytes > PAGE_BYTES:
                    return True
            # A later batch may be younger than the capture, so it cannot date this gap.
            if _is_compacted_gap(local, snapshot, page.offset, end):
                time_ms = message.batches[-1].append_time_ms if message.batches else 0
                add_gap(message, page.offset, end, time_ms)
        return False

    def _erasure(
        self, local: LocalReplica, request: pb.ExportRecordsRequest, offset: int
    ) -> Erasure | None:
        """Returns what had been removed at the time of the capture, or None if the live partition
        may have removed more from `offset` on."""
        if request.capture_id:
            return self._captures.get(local, request.capture_id).erasure
        machine = local.store.machine
        if machine.compaction_serial != request.compaction_serial or machine.first_offset > offset:
            return None
        return Erasure.of(machine)

    async def _inspect(
        self, local: LocalReplica, request: pb.InspectPartitionRequest
    ) -> pb.InspectPartitionResponse:
        """Serves one of several small requests, depending on the fields that are set."""
        if len(request.offsets) > _OFFSETS_MAX:
            raise bad_request("offsets", f"at most {_OFFSETS_MAX} are allowed")
        response = pb.InspectPartitionResponse()
        if request.hold == pb.LETTER_HOLD_RENEW:
            local.backup_hold.renew(LETTER_HOLD_S)
        elif request.hold == pb.LETTER_HOLD_RELEASE:
            local.backup_hold.release()
        elif request.releases_capture:
            self._captures.release(local, request.capture_id)
        elif request.offsets:
            fetcher = Fetcher()
            for offset in request.offsets:
                time_ms = await fetcher.read(self._append_time_ms, local, request, offset)
                response.append_times_ms.append(time_ms)
        else:
            response = await self._inspect_letters(local)
        return response

    def _append_time_ms(
        self, local: LocalReplica, request: pb.InspectPartitionRequest, offset: int
    ) -> int:
        """Returns a record's append time, or 0. By it, a backup recognizes a chunk of records
        that an earlier backup has stored."""
        with self._reading(local, request.capture_id) as snapshot:
            machine = local.store.machine
            if machine.compaction_serial and not request.ignores_compaction:
                return 0  # Such chunks lack records, or keep all that compaction has removed.
            # A chunk that ends with aborted records is recognized by the record before them.
            row = local.store.index.find(max(0, machine.compacted.skip_back(offset)), snapshot)
            return 0 if row is None else row.append_time_ms

    async def _inspect_letters(self, local: LocalReplica) -> pb.InspectPartitionResponse:
        """Returns the values by which a backup notices new records, letters and transactions."""
        await local.raft.confirm_read()  # It must not wait for acknowledgements that are held.
        if local.group.failure is not None:
            raise NotLeader("the partition was unloaded meanwhile")
        machine = local.store.machine
        version = machine.machine_version
        numbers_letters = not any(
            machine.origins.unnumbered(version, queue) for queue in machine.queues
        )
        return pb.InspectPartitionResponse(
            letters_digest=letters_digest(machine),
            letters_end=min(machine.letters_end, machine.visible_end),
            last_transaction=last_transaction(machine),
            numbers_letters=numbers_letters,
            next_offset=machine.visible_end,
        )

    @contextmanager
    def _reading(self, local: LocalReplica, capture_id: str) -> Iterator[EngineSnapshot | None]:
        """Yields the capture's records, or None for the present ones. A repair cannot reach into a
        snapshot, so damage ends the capture."""
        if local.group.failure is not None:
            raise capture_lost()
        try:
            yield self._captures.get(local, capture_id).records if capture_id else None
        except NotCached:
            raise
        except CorruptEntry, CorruptRow:
            self._captures.release(local, capture_id)
            raise


def _rows(
    local: LocalReplica, snapshot: EngineSnapshot | None, offset: int, end: int
) -> Iterator[RecordRow]:
    """Yields the rows that begin below `end`."""
    store = local.store
    if offset >= end:
        return
    if snapshot is None:
        rows = store.live_rows(store.machine.live_offset(offset))
    else:
        rows = store.index.rows(offset, snapshot)
    for row in rows:
        if row.base_offset < end:
            yield row
        if row.next_offset >= end:
            return


def _is_compacted_gap(
    local: LocalReplica, snapshot: EngineSnapshot | None, first: int, end: int
) -> bool:
    """Returns whether compaction or aborts have removed the range. In a capture nothing else leaves
    gaps, but the live partition may also have been trimmed."""
    machine = local.store.machine
    if first >= end or not machine.compacted.serial:
        return False
    return snapshot is not None or machine.compacted.skip(first) >= end


def _batch(
    local: LocalReplica, snapshot: EngineSnapshot | None, erasure: Erasure, row: RecordRow
) -> bytes:
    if erasure.covers(row):
        return b""  # a checkpoint may delete the entry before the sweep deletes its row
    if (data := local.store.command_data(row, snapshot)) is None:
        raise CorruptEntry(f"entry {row.entry_index} is missing", index=row.entry_index)
    return erasure.batch(row, data)


def _columns(local: LocalReplica, snapshot: EngineSnapshot | None, row: RecordRow) -> bytes:
    """Returns the columns of a batch. A backup has corrected append times, from which Redis entry
    ids could not be derived, so those are added."""
    store = local.store
    columns = row_columns(row)
    if not (store.machine.time_corrections and store.machine.entries.is_active):
        return columns
    ids = codec.with_entry_ids(b"", pack_ranges(row_ids(store, row, snapshot)))
    return columns if columns.endswith(ids) else columns + ids
