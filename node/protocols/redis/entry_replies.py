"""Turns a page of entries into replies."""

from __future__ import annotations

from node.api.stream_entries import SEQUENCE_MAX, page_ids
from node.protocols.redis.entry_fields import fields_of
from node.protocols.redis.handlers import Encoded
from node.v1.entries_pb2 import EntryPage


def entry_fields(page: EntryPage) -> list[list[bytes]]:
    """Returns the alternating names and values of each entry."""
    return list(map(fields_of, page.records))


def entry_replies(page: EntryPage) -> list[Encoded]:
    """Returns `[id, [name, value, ...]]` for each entry."""
    replies = []
    for entry_id, record in zip(page_ids(page), page.records, strict=True):
        text, fields = b"%d-%d" % (entry_id >> 64, entry_id & SEQUENCE_MAX), fields_of(record)
        parts = [b"*2\r\n$%d\r\n%b\r\n*%d\r\n" % (len(text), text, len(fields))]
        for field in fields:
            parts.append(b"$%d\r\n%b\r\n" % (len(field), field))
        replies.append(Encoded(b"".join(parts)))
    return replies
