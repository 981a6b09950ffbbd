"""Describes where a consumer of a stream queue begins, and which messages it wants."""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto
from typing import NamedTuple

from quorumq.v1.records_pb2 import Record

FILTER_VALUE_HEADER = "x-stream-filter-value"


class StartKind(Enum):
    """Lists the ways to name the first message. Times refer to when a message was stored."""

    FIRST = auto()
    LAST = auto()  # the first message of the last batch
    NEXT = auto()
    OFFSET = auto()
    TIME_MS = auto()
    AGE_MS = auto()


class StreamStart(NamedTuple):
    """Holds a `value` only for an offset, a time or an age."""

    kind: StartKind = StartKind.NEXT
    value: int = 0


class ValueFilter(NamedTuple):
    """Selects messages by their FILTER_VALUE_HEADER. As in RabbitMQ, an empty one equals none."""

    values: frozenset[bytes]
    matches_unfiltered: bool = False  # Messages without the header are selected too.

    def selects(self, record: Record) -> bool:
        for header in record.headers:
            if header.name == FILTER_VALUE_HEADER and header.value:
                return header.value in self.values
        return self.matches_unfiltered or b"" in self.values


class StreamOptions(NamedTuple):
    """A message must pass both filters."""

    start: StreamStart = StreamStart()
    value_filter: ValueFilter | None = None
    condition: Callable[[Record], bool] | None = None
    redelivers: bool = False  # A requeued message returns, as in JMS but unlike in RabbitMQ.


FROM_NEXT = StreamOptions()
