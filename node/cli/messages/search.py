"""Applies the `--filter` of a command to a bounded number of records.

The command evaluates the filter itself. A search therefore needs the right to read the records,
costs a node no more than reading them, and works with nodes of any release and bodies of any size.
"""

from __future__ import annotations

import re
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from functools import wraps
from typing import Any

import click

from node.base.filters.cel import FilterError, RecordFilter, search_filter
from node.cli.framework import failures, option
from quorumq import ReadBatch, Record
from quorumq.records import Header, encoded_header
from quorumq.v1 import records_pb2

SCAN_RECORDS = 100_000
_QUEUE_RECORDS = 1_000_000  # It is higher, because the search of a queue cannot be continued.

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


def search_options[R](command: Callable[..., R]) -> Callable[..., R]:
    """Adds --filter and --scan-max to a command, which gets them as its argument `search`."""

    @click.option(
        "--filter",
        "wanted",
        callback=parse_filter,
        metavar="EXPRESSION",
        help="Select records that match this condition on the key, the headers or a JSON body,"
        " such as body.customer.id == 7.",
    )
    @option.positive(
        "--scan-max",
        help=f"With --filter, examine at most this many records. Default: {_QUEUE_RECORDS:,}.",
    )
    @wraps(command)
    def with_search(wanted: RecordFilter | None, scan_max: int | None, **given: Any) -> R:
        if wanted is None and scan_max:
            raise click.UsageError("--scan-max needs --filter")
        search = None if wanted is None else Search(wanted, scan_max or _QUEUE_RECORDS)
        return command(search=search, **given)

    return with_search


class Search:
    """Examines up to `scan_max` records, and reports its progress on standard error."""

    def __init__(self, wanted: RecordFilter, scan_max: int | None) -> None:
        self.scan_max = scan_max
        self.has_stopped = False  # before the end
        self._wanted = wanted
        self._scanned = 0
        self._found = 0
        self._progress_s = 1.0 if sys.stderr.isatty() else 10.0
        self._progress_at = time.monotonic() + self._progress_s

    def may_continue(self) -> bool:
        """Is called when there is a further record, and ends the search if that is one too many."""
        self.has_stopped = self._scanned == self.scan_max
        return not self.has_stopped

    def examine(self, record: records_pb2.Record) -> bool:
        """Returns whether the record matches."""
        is_match = self._wanted(record)
        self._scanned += 1
        self._found += is_match
        if self.scan_max and time.monotonic() >= self._progress_at:  # An endless search has none.
            self._progress_at = time.monotonic() + self._progress_s
            self._print("so far")
        return is_match

    def skip(self) -> None:
        """Counts a record that was read, but is not a candidate."""
        self._scanned += 1

    def fields_of(self, batch: ReadBatch) -> Iterator[records_pb2.Record]:
        """Returns what `examine` needs of each record. Headers are costly to decode."""
        if self._wanted.reads_headers:
            return map(filtered_fields, batch)
        pairs = zip(batch.keys(), batch.values(), strict=True)
        return (records_pb2.Record(key=key, value=value) for key, value in pairs)

    def report(self) -> None:
        self._print("before it stopped; raise --scan-max" if self.has_stopped else "examined")

    def require_end(self) -> None:
        """Keeps a change from applying to only some of the matches. Raises CommandFailed."""
        if self.has_stopped:
            text = f"the search has not reached the end after {self._scanned:,} records"
            raise failures.CommandFailed("USAGE", f"{text}; raise --scan-max. Nothing was changed")

    def _print(self, ending: str, separator: str = " ") -> None:
        sys.stdout.flush()
        counts = f"found {self._found:,} of {self._scanned:,} records"
        print(counts, ending, sep=separator, file=sys.stderr)


class TopicSearch(Search):
    """Also tracks the offsets at which a further search of the topic would continue."""

    def __init__(self, wanted: RecordFilter, scan_max: int | None) -> None:
        super().__init__(wanted, scan_max)
        self.is_held_back = False  # by an open transaction
        self._next_offsets: dict[int, int] = {}

    def begin(self, offsets: Mapping[int, int]) -> None:
        self._next_offsets = dict(offsets)

    def matches(self, batch: ReadBatch, count_max: int | None) -> list[Record]:
        """Stops right after the last record that either limit allows."""
        indexes = []
        for index, fields in enumerate(self.fields_of(batch)):
            self._next_offsets[batch.partition] = batch.offsets[index] + 1
            if self.examine(fields):
                indexes.append(index)
            if len(indexes) == count_max or self._scanned == self.scan_max:
                self.has_stopped = True
                break
        records = batch.records() if indexes else []
        return [records[index] for index in indexes]

    def report(self) -> None:
        ending = "reached the end"
        if self.has_stopped or self.is_held_back:
            pairs = sorted(self._next_offsets.items())
            offsets = ",".join(f"{partition}:{offset}" for partition, offset in pairs)
            ending = f"stopped; continue with --offsets {offsets}"
        self._print(ending, ", and ")


def filtered_fields(record: Record) -> records_pb2.Record:
    fields = records_pb2.Record(key=record.key, value=record.value)
    for header in record.headers:
        # The name is set afterwards, because the library refuses to encode the broker's own names.
        encoded = encoded_header(Header("unnamed", header.value, header.type))
        encoded.name = header.name
        fields.headers.append(encoded)
    return fields
