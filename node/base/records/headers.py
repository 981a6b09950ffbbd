"""Edits the headers of a parsed record."""

from __future__ import annotations

from collections.abc import Callable

from quorumq.v1.records_pb2 import Record


def remove_headers(record: Record, matches: Callable[[str], bool]) -> None:
    """Removes every header whose name matches, and keeps the order of the others."""
    for place in reversed(range(len(record.headers))):
        if matches(record.headers[place].name):
            del record.headers[place]
