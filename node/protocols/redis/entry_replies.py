"""Encodes a page of stream entries in RESP.

The functions are generators, so that the caller can let other work run.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import repeat

from node.api.redis_streams.entries import page_ids
from node.base.work.steps import Steps
from node.protocols.redis.entry_fields import converted_fields, fields_of, uniform_fields
from node.protocols.redis.entry_ids import format_id, format_ids
from node.protocols.redis.parser import LENGTH_LINES
from node.v1.entries_pb2 import EntryPage

_SMALL_BYTES = 8 << 10
# A chunk of similar entries within these limits is encoded without a loop in Python.
_CHUNK_ENTRIES_MIN = 4
_CHUNK_ENTRIES_MAX = 128
_CHUNK_BYTES_MAX = 64 << 10


def entry_replies(page: EntryPage) -> Steps[list[bytes]]:
    """Returns `[id, [name, value, ...]]` for each entry, encoded."""
    replies = list[bytes]()
    all_ids = page_ids(page)
    for at in range(0, len(all_ids), _CHUNK_ENTRIES_MAX):
        chunk = slice(at, at + _CHUNK_ENTRIES_MAX)
        ids = all_ids[chunk]
        records = page.records[chunk]
        sizes = list(map(len, records))
        size = sum(sizes)
        fits = size <= _CHUNK_BYTES_MAX and max(sizes) <= _SMALL_BYTES
        fields = uniform_fields(records) if fits and len(ids) >= _CHUNK_ENTRIES_MIN else None
        if fields:
            replies += _uniform_replies(ids, fields)
            yield
        else:
            replies += yield from _mixed_replies(ids, records)
    return replies


def _uniform_replies(ids: Sequence[int], fields: list[bytes]) -> list[bytes]:
    """Encodes entries with equally many fields. Each reply joins four lines for its head and id,
    and two for each field: its length and its text."""
    fields_per_entry = len(fields) // len(ids)
    id_texts = list(format_ids(ids))
    length_line = LENGTH_LINES.__getitem__
    field_lines = fields * 2  # Only the length matters, as all items are overwritten.
    field_lines[::2] = map(length_line, map(len, fields))
    field_lines[1::2] = fields
    # Because it is the same iterator repeated, `zip` takes consecutive lines for each entry.
    field_columns = [iter(field_lines)] * (2 * fields_per_entry)
    entries = zip(
        repeat(b"*2"),
        map(length_line, map(len, id_texts)),
        id_texts,
        repeat(b"*%d" % fields_per_entry),
        *field_columns,
        repeat(b""),  # for the final line end
        strict=False,
    )
    return list(map(b"\r\n".join, entries))


def _mixed_replies(ids: Sequence[int], records: Sequence[bytes]) -> Steps[list[bytes]]:
    replies = []
    for entry_id, record in zip(ids, records, strict=True):
        if len(record) <= _SMALL_BYTES:
            fields = fields_of(record)
            count = len(fields)
            parts = [b""]  # The head is filled in below.
            for field in fields:
                parts.append(b"$%d\r\n%b\r\n" % (len(field), field))
        else:
            chunks = yield from converted_fields(record, _encoded)
            count = sum(field_count for field_count, _ in chunks)
            parts = [b"", *(data for _, data in chunks)]
        text = format_id(entry_id)
        parts[0] = b"*2\r\n$%d\r\n%b\r\n*%d\r\n" % (len(text), text, count)
        replies.append(b"".join(parts))
        yield
    return replies


def _encoded(fields: list[bytes]) -> tuple[int, bytes]:
    return len(fields), b"".join([b"$%d\r\n%b\r\n" % (len(field), field) for field in fields])
