"""Converts Redis entry ids between protobuf messages and the integer `ms << 64 | seq`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from node.partition.redis_streams.ids import SEQUENCE_MAX
from node.v1 import pending_pb2 as pb


def id_of(message: pb.PendingId) -> int:
    return message.ms << 64 | message.seq


def id_message(entry_id: int) -> pb.PendingId:
    return pb.PendingId(ms=entry_id >> 64, seq=entry_id & SEQUENCE_MAX)


def ids_of(entries: pb.EntryColumns) -> Iterator[int]:
    return (ms << 64 | seq for ms, seq in zip(entries.ms, entries.seq, strict=True))


def columns_of(ids: Sequence[int]) -> pb.EntryColumns:
    entries = pb.EntryColumns()
    add_ids(entries, ids)
    return entries


def add_ids(entries: pb.EntryColumns, ids: Sequence[int]) -> None:
    """Appends ids to the columns, with a fast path for a range within one millisecond."""
    if type(ids) is range and ids.step == 1 and ids.start >> 64 == ids.stop >> 64:
        entries.ms.extend([ids.start >> 64] * len(ids))
        entries.seq.extend(list(range(ids.start & SEQUENCE_MAX, ids.stop & SEQUENCE_MAX)))
    else:
        entries.ms.extend([n >> 64 for n in ids])
        entries.seq.extend([n & SEQUENCE_MAX for n in ids])


def add_entry(entries: pb.EntryColumns, entry_id: int, offset: int) -> None:
    entries.ms.append(entry_id >> 64)
    entries.seq.append(entry_id & SEQUENCE_MAX)
    entries.offsets.append(offset)
