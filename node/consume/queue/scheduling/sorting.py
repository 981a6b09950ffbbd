"""Records that are not simply leased in order: by priority, not before their time, not after their
expiry, or not at all, if the subscription's filter leaves them out.

Times are rounded up so that neighbours share a row: nothing is delivered early, and at most a
quarter of a second late, also where it expires. Rows of records that are due much later begin early
instead, see due_rows.py.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from operator import attrgetter
from zlib import crc32

from node.metadata.record_filter import record_filter
from node.metadata.subject_filter import subject_filter
from node.metadata.subscription_settings import QueueSettings
from node.partition.commands import ADDRESSED
from node.partition.offset_bits import bits_at
from node.partition.queue_rows import Waiting
from node.partition.queue_turn import RecordGroup, Sorting
from node.records.batches import records_of, subjects_of
from node.records.ingest import BYTES_LIMIT, SCHEDULED
from node.replica.store import PartitionStore, row_columns
from node.storage.record_index import RecordRow
from node.v1 import command_pb2 as pb
from quorumq.v1.records_pb2 import Record

_ROUNDING_MS = 250
_TENANTS_MAX = 256

_Fate = tuple[int, int, int, bool, int]  # the fields of a RecordGroup behind `bits`
_fate = attrgetter("priority", "due_at_ms", "expires_at_ms", "is_unwanted", "tenant")


def must_be_sorted(features: int, settings: QueueSettings) -> bool:
    """Whether records of a batch may not just be leased in order."""
    return bool(
        features & (SCHEDULED | ADDRESSED)
        or settings.subject_filter
        or settings.filter
        or settings.tenant_header
        or settings.ordered_by_key
    )


def sorted_batch(
    stored: RecordRow,
    first: int,
    store: PartitionStore,
    settings: QueueSettings,
    *,
    subscription_id: str,
    now_ms: int,
) -> Sorting:
    """The batch's records from offset `first` on. What came back to one subscription passes by the
    others, and by its own filter. `now_ms`: wall time. Raises CorruptRow, CorruptEntry."""
    count, skipped = stored.next_offset - first, first - stored.base_offset
    columns = pb.Columns.FromString(row_columns(stored))
    priorities = columns.priorities or bytes(stored.record_count)
    due = [at and row_due_ms(at, now_ms) for at in _due_times_ms(columns, stored)]
    expiries = _times(columns.expires_at_ms, columns.ttl_ms, stored)
    unwanted, tenants = _by_content(stored, store, settings)
    if columns.subscription_id:
        unwanted = (columns.subscription_id != subscription_id,) * stored.record_count
    positions: dict[_Fate, list[int]] = {}
    for place, fate in enumerate(zip(priorities, due, expiries, unwanted, tenants, strict=True)):
        if place >= skipped:
            positions.setdefault(fate, []).append(place - skipped)
    bits = {fate: bits_at(places, count) for fate, places in positions.items()}
    return _sorting(first, count, bits)


def together(sortings: Iterable[Sorting], *, records_max: int) -> Iterator[Sorting]:
    """The same with neighbours as one, up to `records_max`: then records of small batches share a
    row if nothing else tells them apart."""
    first = count = 0
    bits: dict[_Fate, int] = {}
    for sorting in sortings:
        if bits and (first + count != sorting.first or count + sorting.count > records_max):
            yield _sorting(first, count, bits)
            bits = {}
        if not bits:
            first, count = sorting.first, 0
        for group in sorting.groups:
            fate = _fate(group)
            bits[fate] = bits.get(fate, 0) | group.bits << count
        count += sorting.count
    if bits:
        yield _sorting(first, count, bits)


def _sorting(first: int, count: int, bits: Mapping[_Fate, int]) -> Sorting:
    return Sorting(first, count, tuple(RecordGroup(its, *fate) for fate, its in bits.items()))


def row_due_ms(due_ms: int, now_ms: int) -> int:
    """When a row begins that holds a record which is due then: by at most an eighth of its delay
    earlier. Such a time is no multiple of _ROUNDING_MS, others are."""
    eighth_ms = max(0, due_ms - now_ms) // 8
    doublings = (eighth_ms // _ROUNDING_MS).bit_length() - 1
    shared_ms = _ROUNDING_MS << max(0, doublings)  # by rows
    return due_ms if shared_ms == _ROUNDING_MS else due_ms // shared_ms * shared_ms - 1


def is_row_early(row: Waiting) -> bool:
    """Whether some of its records may be due later than the row. What was delivered before waits
    for a retry, at a time of its own."""
    return not row.history.delivery_count and row.due_at_ms % _ROUNDING_MS != 0


def due_times_ms(stored: RecordRow) -> Sequence[int]:
    """Wall time from which each record of the batch may be delivered, 0 = at once."""
    return _due_times_ms(pb.Columns.FromString(row_columns(stored)), stored)


def _due_times_ms(columns: pb.Columns, stored: RecordRow) -> Sequence[int]:
    return _times(columns.deliver_at_ms, columns.delay_ms, stored)


def _times(at_ms: Sequence[int], after_ms: Sequence[int], stored: RecordRow) -> Sequence[int]:
    """Wall times, rounded up; 0 where there is none."""
    if not at_ms and not after_ms:
        return (0,) * stored.record_count
    appended_ms = stored.append_time_ms
    absolute = at_ms or (0,) * stored.record_count
    relative = after_ms or (0,) * stored.record_count
    return [
        -(-(at or appended_ms + after) // _ROUNDING_MS) * _ROUNDING_MS if at or after else 0
        for at, after in zip(absolute, relative, strict=True)
    ]


def _by_content(
    stored: RecordRow, store: PartitionStore, settings: QueueSettings
) -> tuple[Sequence[bool], Sequence[int]]:
    """Which records the subscription does not want, and whose each is: what columns do not tell."""
    unwanted: Sequence[bool] = (False,) * stored.record_count
    tenants: Sequence[int] = (0,) * stored.record_count
    if not (settings.subject_filter or settings.filter or settings.tenant_header):
        return unwanted, tenants
    batch = store.read(stored.base_offset, bytes_max=0)[0].batch
    if settings.subject_filter:
        takes = subject_filter(settings.subject_filter)
        subjects = subjects_of(batch, uncompressed_bytes_max=BYTES_LIMIT)
        unwanted = [not takes(subject) for subject in subjects]
    if settings.filter or settings.tenant_header:
        opened = records_of(batch, uncompressed_bytes_max=BYTES_LIMIT)
        records = [Record.FromString(record) for record in opened]
        if settings.filter:
            is_wanted = record_filter(settings.filter)
            unwanted = [
                so_far or not is_wanted(record)
                for so_far, record in zip(unwanted, records, strict=True)
            ]
        if settings.tenant_header:
            tenants = _tenants(records, settings.tenant_header)
    return unwanted, tenants


def _tenants(records: Sequence[Record], header_name: str) -> Sequence[int]:
    """A number for each, 0 without the header. It is a hash: two tenants that share it take their
    turns together. So do many of those that are in one batch with more than _TENANTS_MAX."""
    values = (
        next((header.value for header in record.headers if header.name == header_name), None)
        for record in records
    )
    tenants = [0 if value is None else crc32(value) or 1 for value in values]
    if len(set(tenants)) > _TENANTS_MAX:  # each is a row
        return [tenant % _TENANTS_MAX for tenant in tenants]
    return tenants
