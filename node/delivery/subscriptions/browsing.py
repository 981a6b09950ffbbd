"""Lists the unsettled records of a queue in one partition, in order and with their states.

The event loop runs during the scan, so a state may be slightly outdated. Each record appears once.

Below the queue's cursor, each unsettled record is in a row, whose type gives its state. Bit n of a
row stands for the offset `base_offset + n`. Records from the cursor on have no row yet.

`browse` repeats three steps: it finds the next unsettled record, reads the batch that holds it, and
lists the offsets from `begin` to before `end` in that batch.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from heapq import nsmallest
from itertools import islice
from typing import NamedTuple

from node.base.filters.jms_fields import selector_lookup
from node.base.filters.selector import Selector, compile_selector
from node.base.records.batches import records_of
from node.base.rpc.call import Deadline
from node.base.work.pace import pause_if_due
from node.delivery.dead_letters.kept import FailureReader
from node.delivery.queue.coverage import PacedFilter
from node.delivery.queue.scheduling.delay import wall_times_ms
from node.delivery.redis_groups import views as redis_views
from node.log.redis_streams.index import shown_id
from node.partition.offset_bits import inclusive_ranges
from node.partition.queues.queue import Queue
from node.partition.queues.rows import DeadLetters, History, Lease, Prepared, Row, Waiting, within
from node.partition.queues.update import shown_reason
from node.store.replica.fetching import Fetcher
from node.store.replica.local import LocalReplica
from node.store.replica.rows import row_columns
from node.store.storage.record_index import RecordRow
from node.v1 import command_pb2
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1 import records_pb2

BYTES_MAX = 1 << 20  # of one answer, but for its last record
_RECORD_BYTES_MAX = 65_536
_SCANNED_RECORDS_MAX = 20_000  # for one answer
# Partitions share a page, and so they share its search.
_SCANNED_PER_WANTED = 200
# The caller gives up after 3 s, and a step takes 0.4 s if 200,000 rows wait.
_SCAN_S = 1.0
# These bound the work in one iteration of the event loop.
_RECORDS_AT_ONCE = 1_000
_ROWS_AT_ONCE = 10_000

_NEVER_LEASED = Waiting(0, 0, History(), 0)


class _RowStart(NamedTuple):
    """A row of the queue, and its first record from the position on."""

    offset: int
    row_id: int
    row: Row
    holder: str = ""  # the session id of a Redis consumer


async def browse(
    local: LocalReplica, queue: Queue, filters: PacedFilter, request: pb.BrowseRecordsRequest
) -> pb.BrowseRecordsResponse:
    """Returns at most `page_size` records from the offset `page_token` on. `next_page_token` is the
    offset at which to continue. Raises CorruptRow or CorruptEntry."""
    response = pb.BrowseRecordsResponse()
    store = local.store
    position = int(request.page_token)
    scans_left = min(_SCANNED_RECORDS_MAX, _SCANNED_PER_WANTED * request.page_size)
    response_bytes = 0
    deadline = Deadline(_SCAN_S)
    selector = compile_selector(request.selector) if request.selector else None
    only_letters = list(request.states) == [pb.RECORD_STATE_DEAD_LETTERING]
    fetcher = Fetcher()
    failures = FailureReader(queue)
    await pause_if_due()
    while scans_left > 0 and deadline.left_s():
        cursor = queue.cursor
        rows = await _rows_from(queue, position, only_letters=only_letters)
        rest = store.machine.next_offset if only_letters else max(position, cursor)
        begin = rows[0].offset if rows else rest
        if not (batches := await fetcher.read(store.read, begin, bytes_max=0)):
            return response  # The partition has no further records.
        stored = batches[0]
        begin = max(store.machine.live_offset(begin), stored.row.base_offset)  # some may be gone
        columns = command_pb2.Columns.FromString(row_columns(stored.row))
        addressee = store.machine.mirror.addressee(columns.subscription_id)
        if addressee not in ("", queue.subscription_id):  # The batch is for another queue alone.
            position = stored.row.next_offset
            scans_left -= stored.row.record_count
            continue
        end = _step_end(rows, begin, min(stored.row.next_offset, store.machine.next_offset))
        bodies = records_of(stored.batch)
        unsettled = _unsettled_records(queue, cursor, rows, begin, end)
        for offset in _without_compacted(local, unsettled, begin, end):
            body = bodies[offset - stored.row.base_offset]
            # The queue has yet to apply its filters from the cursor on. Redriven records skip them.
            if offset >= cursor and not columns.subscription_id and await filters.excludes(body):
                continue
            shown = pb.BrowsedRecord(partition=local.partition, offset=offset)
            shown.append_time_ms = stored.row.append_time_ms
            row_id, row, holder = unsettled[offset]
            if offset >= cursor:
                row = _future_row(stored.row, columns, offset, store.clock.cluster_ms())
            elif isinstance(row, DeadLetters):
                row = failures.row_at(row_id, row, offset)
            _set_state(shown, queue, row_id, row, holder)
            if await _is_wanted(request, selector, shown, body):
                shown.entry_id = shown_id(store, stored.row, offset)
                response.records.append(shown)
                response_bytes += shown.ByteSize()
            is_full = len(response.records) == request.page_size or response_bytes > BYTES_MAX
            if is_full or not deadline.left_s():
                response.next_page_token = str(offset + 1)
                return response
        position = end
        scans_left -= end - begin
        await pause_if_due()
    response.next_page_token = str(position)
    return response


def _step_end(rows: list[_RowStart], begin: int, batch_end: int) -> int:
    """Returns the offset before which one step stops listing a batch."""
    end = min(begin + _RECORDS_AT_ONCE, batch_end)
    if len(rows) == _RECORDS_AT_ONCE:  # Later records may be in rows that were left out.
        return min(end, rows[-1].offset + 1)
    return end


def _without_compacted(
    local: LocalReplica, offsets: Iterable[int], begin: int, end: int
) -> list[int]:
    """Sorts offsets from `begin` to before `end`, and drops those that compaction has removed."""
    removed = local.store.machine.compacted.bits(begin, max(0, end - begin))
    return [offset for offset in sorted(offsets) if not (removed >> (offset - begin)) & 1]


async def _rows_from(queue: Queue, position: int, *, only_letters: bool) -> list[_RowStart]:
    """Returns up to _RECORDS_AT_ONCE rows that hold the next records, in order."""
    tables = (queue.dead_letters, queue.kept_letters) if only_letters else queue.tables
    pending = () if only_letters else redis_views.rows_from(queue, position, _RECORDS_AT_ONCE)
    nearest = [_RowStart(row.base_offset, row_id, row, holder) for row_id, row, holder in pending]
    # All tables are copied at once, so that a row that moves between them is not missed.
    for rows in [iter(list(table.items())) for table in tables]:
        while chunk := list(islice(rows, _ROWS_AT_ONCE)):
            for row_id, row in chunk:
                skipped = max(0, position - row.base_offset)
                if rest := row.bits >> skipped:
                    lowest_bit = (rest & -rest).bit_length() - 1
                    first = row.base_offset + skipped + lowest_bit
                    nearest.append(_RowStart(first, row_id, row))
            nearest = nsmallest(_RECORDS_AT_ONCE, nearest)
            await asyncio.sleep(0)
    return nearest


def _unsettled_records(
    queue: Queue, cursor: int, rows: list[_RowStart], begin: int, end: int
) -> dict[int, tuple[int, Row, str]]:
    """Returns the row id, row and holder of each unsettled record from `begin` to before `end`. The
    id is 0 for a record that has no row yet."""
    ahead = range(max(begin, cursor), end)
    unsettled: dict[int, tuple[int, Row, str]] = {
        offset: (0, _NEVER_LEASED, "") for offset in ahead if offset not in queue.cancelled
    }
    for _, row_id, row, holder in rows:
        for first, last in inclusive_ranges(row.base_offset, within(row, begin, end - begin)):
            unsettled.update(dict.fromkeys(range(first, last + 1), (row_id, row, holder)))
    return unsettled


def _future_row(batch: RecordRow, columns: command_pb2.Columns, offset: int, now_ms: int) -> Row:
    """Returns the kind of row that a record gets when the cursor reaches it."""
    deltas = [offset - batch.base_offset]
    (due_ms,) = wall_times_ms(batch.append_time_ms, columns.deliver_at_ms, columns.delay_ms, deltas)
    return Waiting(0, 0, History(), due_ms) if due_ms > now_ms else _NEVER_LEASED


def _set_state(shown: pb.BrowsedRecord, queue: Queue, row_id: int, row: Row, holder: str) -> None:
    shown.delivery_count = row.history.delivery_count
    shown.failed_attempts = row.history.failed_attempts
    match row:
        case Lease():
            shown.state = pb.RECORD_STATE_LEASED
            shown.lease_id = row_id
            session = queue.sessions.get(row.session)
            shown.session_id = holder if session is None else session.session_id
        case Prepared():
            shown.state = pb.RECORD_STATE_LEASED
            shown.lease_id = row.lease_id
        case DeadLetters():
            shown.state = pb.RECORD_STATE_DEAD_LETTERING
            shown.dead_letter_reason = shown_reason(row.reason)
            shown.given_up_at_ms = row.given_up_at_ms
        case Waiting() if row.due_at_ms:
            shown.state = pb.RECORD_STATE_DELAYED
            shown.due_at_ms = row.due_at_ms
        case _:
            shown.state = pb.RECORD_STATE_WAITING


async def _is_wanted(
    request: pb.BrowseRecordsRequest,
    selector: Selector | None,
    shown: pb.BrowsedRecord,
    body: bytes,
) -> bool:
    """Applies the request's filters, and adds a matching record to `shown`."""
    if request.states and shown.state not in request.states:
        return False
    record = records_pb2.Record.FromString(body)
    if shown.due_at_ms and not shown.delivery_count:  # Its row's due time need not be its own.
        shown.due_at_ms = record.deliver_at_ms or shown.append_time_ms + record.delay_ms
    if request.HasField("key") and (not record.HasField("key") or record.key != request.key):
        return False
    if request.header_name:
        values = [header.value for header in record.headers if header.name == request.header_name]
        if not values or (request.HasField("header_value") and request.header_value not in values):
            return False
    if selector is not None:
        # A waiting record is judged as it would be for its next delivery.
        count = shown.delivery_count
        if shown.state != pb.RECORD_STATE_LEASED:
            count += 1
        fields = selector_lookup(record, count)
        is_selected = selector.selects(fields)
        await pause_if_due()
        if not is_selected:
            return False
    if len(body) <= _RECORD_BYTES_MAX:
        shown.record.CopyFrom(record)
    return True
