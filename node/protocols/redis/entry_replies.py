"""Turns a page of entries into replies."""

from __future__ import annotations

from node.api.redis_streams.entries import SEQUENCE_MAX, page_ids
from node.base.work.steps import STEP_US, Steps
from node.protocols.redis.entry_fields import converted_fields, fields_of
from node.v1.entries_pb2 import EntryPage

_SMALL_BYTES = 8 << 10


def entry_replies(page: EntryPage) -> Steps[list[bytes]]:
    """Returns `[id, [name, value, ...]]` for each entry, encoded."""
    replies, cost_us = [], 0
    for entry_id, record in zip(page_ids(page), page.records, strict=True):
        if len(record) <= _SMALL_BYTES:
            count, parts = len(fields := fields_of(record)), [b""]
            for field in fields:
                parts.append(b"$%d\r\n%b\r\n" % (len(field), field))
            cost_us += 1 + (count >> 1) + (len(record) >> 8)
        else:
            runs = yield from converted_fields(record, _encoded)
            count, parts = sum(run[0] for run in runs), [b"", *(run[1] for run in runs)]
            cost_us += 10 + len(record) // 500
        text = b"%d-%d" % (entry_id >> 64, entry_id & SEQUENCE_MAX)
        parts[0] = b"*2\r\n$%d\r\n%b\r\n*%d\r\n" % (len(text), text, count)
        replies.append(b"".join(parts))
        if cost_us >= STEP_US:
            yield cost_us
            cost_us = 0
    return replies


def _encoded(fields: list[bytes]) -> tuple[int, bytes]:
    return len(fields), b"".join([b"$%d\r\n%b\r\n" % (len(field), field) for field in fields])
