"""Answers the calls that read the catalog and the partitions for a backup."""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from copy import deepcopy
from typing import Any, Protocol, TypeVar

from cluster import features
from cluster.api import Cluster
from cluster.interfaces import CorruptEntry, CorruptRow, EngineSnapshot
from cluster.tasks import TaskGroup
from node.api.backup.captures import Captures, capture_lost, last_transaction, letters_digest
from node.api.backup.places import group_of
from node.base.rpc.call import Call, Deadline
from node.base.rpc.errors import bad_request
from node.base.rpc.fan_out import ask_each
from node.log.redis_streams.index import row_ids
from node.messaging.schedules.pending import outcome_of
from node.messaging.transactions.service import TransactionService
from node.partition.redis_streams.ids import pack_runs
from node.store.metadata.catalog_access import CatalogAccess, shown
from node.store.metadata.catalog_codec import CATALOG_CODEC
from node.store.metadata.objects.model import SCHEDULE_KIND, StoredObject
from node.store.metadata.objects.schedule_sessions import awaited_session
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.routing.model import StoredBinding, StoredExchange
from node.store.metadata.security.model import StoredAcl, StoredQuota, StoredToken, StoredUser
from node.store.metadata.topics.model import NamedProducer, Subscription, Topic
from node.store.replica import codec
from node.store.replica.local import LocalReplica
from node.store.replica.store import row_bytes, row_columns, row_features, stored_batch
from node.store.storage.record_index import RecordRow
from node.v1 import backup_pb2 as pb
from node.v1.schedules_pb2 import StoredSchedule
from quorumq.channel import N, WireMessage

PAGE_BYTES = 1 << 20
LETTER_HOLD_S = 30.0
_PAGE_BATCHES, _SLICE_BATCHES = 1_000, 100
_CATALOG_PAGE_ROWS = 500
_OFFSETS_MAX = 256
_GAP_OFFSETS_MAX = 1 << 31
_ROW_TYPES: dict[str, type[Any]] = {
    "topics": Topic,
    "subscriptions": Subscription,
    "producers": NamedProducer,
    "users": StoredUser,
    "tokens": StoredToken,
    "acls": StoredAcl,
    "quotas": StoredQuota,
    "objects": StoredObject,
    "exchanges": StoredExchange,
    "bindings": StoredBinding,
}


class _PartitionRequest(WireMessage, Protocol):
    @property
    def place(self) -> pb.BackupPlace: ...


P = TypeVar("P", bound=_PartitionRequest)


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
        self._router = router
        self._access = access
        self._captures = Captures(cluster, tasks)
        self.capture_partition = self._routed("capture", self._capture)
        self.export_state = self._routed("state", self._state)
        self.export_records = self._routed("records", self._records)
        self.inspect_partition = self._routed("inspect", self._inspect)

    async def export_catalog(
        self, request: pb.ExportCatalogRequest, call: Call
    ) -> pb.ExportCatalogResponse:
        if request.table not in _ROW_TYPES:
            raise bad_request("table", f"must be one of {', '.join(_ROW_TYPES)}")
        await self._access.current(Deadline.of(call))
        catalog = self._access.catalog
        response = pb.ExportCatalogResponse(
            cluster_id=shown(catalog.cluster_id),
            machine_version=catalog.counters.machine_version,
            active_nodes=catalog.active_machine_count(),
        )
        response.rows.next_producer_id = catalog.numbers.next_producer_id
        row_type = _ROW_TYPES[request.table]
        (rows,) = (table.rows for table in catalog.tables() if table.row_type is row_type)
        if row_type is Topic and (internal := catalog.transactions_topic()) is not None:
            rows = {number: row for number, row in rows.items() if number != internal.number}
        size, after = 0, request.after
        for number in heapq.nsmallest(_CATALOG_PAGE_ROWS, (n for n in rows if n > after)):
            message = CATALOG_CODEC.message_of(rows[number])
            getattr(response.rows, request.table).append(message)
            response.next_after = number
            if (size := size + message.ByteSize()) >= PAGE_BYTES:
                break
        if response.next_after == max(rows, default=0):
            response.next_after = 0
        await self._conclude_schedules(response.rows, Deadline.of(call))
        return response

    async def hold_commits(
        self, request: pb.HoldCommitsRequest, call: Call
    ) -> pb.HoldCommitsResponse:
        """Delays the commits of transactions. A request without a duration ends the delay."""
        if not request.holder:
            raise bad_request("holder", "is required")
        holds, deadline = self._transactions.holds, Deadline.of(call)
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

        is_committed = dict(await ask_each(list({key: None for _, key in sessions}), look_up))
        for row, key in sessions:
            if is_committed[key]:
                stored = StoredSchedule.FromString(row.value)
                stored.awaited_session = ""
                row.value = stored.SerializeToString()

    def _routed(
        self,
        name: str,
        run: Callable[[LocalReplica, P], Awaitable[N]],
    ) -> Callable[[P, Call], Awaitable[N]]:
        operation = self._router.offer(f"backup.{name}", run)

        async def ask(request: P, call: Call) -> N:
            deadline = Deadline.of(call)
            group_id = await group_of(self._access, request.place, deadline)
            return await self._router.ask(group_id, operation, request, deadline)

        return ask

    async def _capture(
        self, local: LocalReplica, request: pb.CapturePartitionRequest
    ) -> pb.CapturePartitionResponse:
        if not 1 <= len(request.capture_id) <= 100:
            raise bad_request("capture_id", "must have 1 to 100 characters")
        if request.holds_letters:
            _hold_letters(local)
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
        page, offset, size = pb.BackupBatches(), request.first_offset, 0
        for _ in range(_PAGE_BATCHES // _SLICE_BATCHES):
            with self._reading(local, request.capture_id) as snapshot:
                machine = local.store.machine
                if snapshot is None and machine.compaction_serial != request.compaction_serial:
                    break  # records of the capture may be gone
                end = min(request.end_offset, machine.next_offset)
                rows = _rows(local, snapshot, offset, end)
                for row in rows:
                    if row.base_offset >= end:
                        break
                    if _is_compacted_gap(local, snapshot, offset, row.base_offset):
                        offset = _add_gap(page, offset, row.base_offset, row.append_time_ms)
                    size += row_bytes(row) + len(row.columns)
                    if len(page.batches) >= _PAGE_BATCHES or (size > PAGE_BYTES and page.batches):
                        return pb.ExportRecordsResponse(batches=page.SerializeToString())
                    _add_batch(page, local, snapshot, row)
                    offset = row.next_offset
                if len(rows) < _SLICE_BATCHES or rows[-1].base_offset >= end:
                    # A later batch may be younger than the capture, so it cannot date this gap.
                    if _is_compacted_gap(local, snapshot, offset, end):
                        time_ms = page.batches[-1].append_time_ms if page.batches else 0
                        _add_gap(page, offset, end, time_ms)
                    break
            await asyncio.sleep(0)
        return pb.ExportRecordsResponse(batches=page.SerializeToString())

    async def _inspect(
        self, local: LocalReplica, request: pb.InspectPartitionRequest
    ) -> pb.InspectPartitionResponse:
        if len(request.offsets) > _OFFSETS_MAX:
            raise bad_request("offsets", f"at most {_OFFSETS_MAX} are allowed")
        response = pb.InspectPartitionResponse()
        if request.hold == pb.LETTER_HOLD_RENEW:
            _hold_letters(local)
        elif request.hold == pb.LETTER_HOLD_RELEASE:
            local.letters_held_until = 0.0
        elif request.releases_capture:
            self._captures.release(local, request.capture_id)
        elif request.offsets:
            with self._reading(local, request.capture_id) as snapshot:
                # A chunk that ends with aborted records is recognized by the record before them.
                offsets = (
                    max(0, local.store.machine.compacted.skip_back(n)) for n in request.offsets
                )
                rows = (local.store.index.find(offset, snapshot) for offset in offsets)
                # Chunks of other backups lack records, or keep all that compaction has removed.
                is_reusable = not local.store.machine.compaction_serial
                response.append_times_ms.extend(
                    row.append_time_ms if row and is_reusable else 0 for row in rows
                )
        else:
            response = await self._inspect_letters(local)
        return response

    async def _inspect_letters(self, local: LocalReplica) -> pb.InspectPartitionResponse:
        if self._access.catalog.counters.machine_version >= features.ROUTED_LETTERS:
            # A new partition begins at an old version, at which backups must watch its letters.
            await self._router.ensure_machine_version(local, features.ROUTED_LETTERS)
        await local.group.read_index()
        machine = local.store.machine
        version = machine.machine_version
        return pb.InspectPartitionResponse(
            letters_digest=letters_digest(machine),
            letters_end=machine.letters_end,
            last_transaction=last_transaction(machine),
            numbers_letters=version >= features.ROUTED_LETTERS
            and not any(machine.origins.unnumbered(version, queue) for queue in machine.queues),
        )

    @contextmanager
    def _reading(self, local: LocalReplica, capture_id: str) -> Iterator[EngineSnapshot | None]:
        """Yields the capture's records, or None for the present ones. A repair cannot reach into a
        snapshot, so damage ends the capture."""
        if local.group.failure is not None:
            raise capture_lost()
        try:
            yield self._captures.get(local, capture_id).records if capture_id else None
        except (CorruptEntry, CorruptRow):
            self._captures.release(local, capture_id)
            raise


def _hold_letters(local: LocalReplica) -> None:
    local.letters_held_until = asyncio.get_running_loop().time() + LETTER_HOLD_S


def _rows(
    local: LocalReplica, snapshot: EngineSnapshot | None, offset: int, end: int
) -> list[RecordRow]:
    """Returns the next rows, including the first one that begins at or beyond `end`."""
    store, found = local.store, list[RecordRow]()
    if offset >= end:
        return found
    if snapshot is None:
        rows = store.live_rows(store.machine.live_offset(offset))
    else:
        rows = store.index.rows(offset, snapshot)
    for row in rows:
        found.append(row)
        if row.next_offset >= end or len(found) == _SLICE_BATCHES:
            break
    return found


def _is_compacted_gap(
    local: LocalReplica, snapshot: EngineSnapshot | None, first: int, end: int
) -> bool:
    """Only compaction and aborts leave gaps in a capture's ranges. Later, a trim may do so too."""
    machine = local.store.machine
    if first >= end or not machine.compacted.serial:
        return False
    return snapshot is not None or machine.compacted.skip(first) >= end


def _add_gap(page: pb.BackupBatches, first: int, end: int, append_time_ms: int) -> int:
    """Adds empty batches for offsets without records, and returns `end`."""
    for base_offset in range(first, end, _GAP_OFFSETS_MAX):
        page.batches.add(
            base_offset=base_offset,
            record_count=min(_GAP_OFFSETS_MAX, end - base_offset),
            append_time_ms=append_time_ms,
        )
    return end


def _batch(local: LocalReplica, snapshot: EngineSnapshot | None, row: RecordRow) -> bytes:
    if snapshot is None:
        return local.store.batch(row)
    data = local.store.command_data(row, snapshot)
    if data is None:
        if local.store.machine.compacted.skip(row.base_offset) >= row.next_offset:
            return b""  # a checkpoint may delete the entry before the sweep deletes its row
        raise CorruptEntry(f"entry {row.entry_index} is missing", index=row.entry_index)
    return stored_batch(row, data)


def _columns(local: LocalReplica, snapshot: EngineSnapshot | None, row: RecordRow) -> bytes:
    """A backup has corrected append times, from which the entry ids would not follow."""
    store, columns = local.store, row_columns(row)
    if not (store.machine.time_corrections and store.machine.entries.is_active):
        return columns
    ids = codec.with_entry_ids(b"", pack_runs(row_ids(store, row, snapshot)))
    return columns if columns.endswith(ids) else columns + ids


def _add_batch(
    page: pb.BackupBatches, local: LocalReplica, snapshot: EngineSnapshot | None, row: RecordRow
) -> None:
    page.batches.add(
        base_offset=row.base_offset,
        record_count=row.record_count,
        append_time_ms=row.append_time_ms,
        created_min_ms=row.created_min_ms,
        created_max_ms=row.created_max_ms,
        features=row_features(row),
        batch=_batch(local, snapshot, row),
        columns=_columns(local, snapshot, row),
    )
