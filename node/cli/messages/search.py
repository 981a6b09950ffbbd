"""Applies the filter of `quorumq read` to a bounded number of records."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterable, Mapping

import click

from node.base.filters.cel import FilterError, RecordFilter, search_filter
from quorumq import Record
from quorumq.records import Header, encoded_header
from quorumq.v1 import records_pb2

SCAN_RECORDS = 100_000

_OFFSETS = re.compile(r"[0-9]{1,9}:[0-9]{1,16}(,[0-9]{1,9}:[0-9]{1,16})*")


def parse_filter(
    ctx: click.Context, param: click.Parameter, value: str | None
) -> RecordFilter | None:
    """Raises click.BadParameter."""
    try:
        return None if value is None else search_filter(value)
    except FilterError as error:
        raise click.BadParameter(str(error)) from None


def parse_offsets(
    ctx: click.Context, param: click.Parameter, value: str | None
) -> dict[int, int] | None:
    """Raises click.BadParameter."""
    if value is None:
        return None
    if not _OFFSETS.fullmatch(value):
        raise click.BadParameter("must be pairs of a partition and an offset, such as 0:17,1:4")
    pairs = (pair.split(":") for pair in value.split(","))
    return {int(partition): int(offset) for partition, offset in pairs}


class Search:
    """Examines up to `scan_max` records, and tracks where a further search would continue."""

    def __init__(self, wanted: RecordFilter, scan_max: int | None) -> None:
        self.has_stopped = False
        self.is_held_back = False  # by an open transaction
        self._wanted = wanted
        self._scan_max = scan_max
        self._scanned = 0
        self._found = 0
        self._next_offsets: dict[int, int] = {}

    def begin(self, offsets: Mapping[int, int]) -> None:
        self._next_offsets = dict(offsets)

    def matches(self, records: Iterable[Record], count_max: int | None) -> list[Record]:
        """Stops right after the last record that either limit allows."""
        found = []
        for record in records:
            self._scanned += 1
            self._next_offsets[record.partition] = record.offset + 1
            if self._wanted(_filtered_fields(record)):
                found.append(record)
            if len(found) == count_max or self._scanned == self._scan_max:
                self.has_stopped = True
                break
        self._found += len(found)
        return found

    def report(self) -> None:
        ending = "reached the end"
        if self.has_stopped or self.is_held_back:
            pairs = sorted(self._next_offsets.items())
            offsets = ",".join(f"{partition}:{offset}" for partition, offset in pairs)
            ending = f"stopped; continue with --offsets {offsets}"
        sys.stdout.flush()
        print(f"found {self._found:,} of {self._scanned:,} records, and {ending}", file=sys.stderr)


def _filtered_fields(record: Record) -> records_pb2.Record:
    fields = records_pb2.Record(key=record.key)
    for header in record.headers:
        # The name is set afterwards, because the library refuses to encode the broker's own names.
        encoded = encoded_header(Header("unnamed", header.value, header.type))
        encoded.name = header.name
        fields.headers.append(encoded)
    return fields
