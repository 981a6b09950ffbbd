"""Offers adapters the types of stream queues, and the notation that RabbitMQ has for them."""

from __future__ import annotations

from node.api.queues.ages import parse_age_ms
from node.messaging.queues.streams.cursor import StreamCursor as StreamCursor
from node.messaging.queues.streams.options import FILTER_VALUE_HEADER as FILTER_VALUE_HEADER
from node.messaging.queues.streams.options import FROM_NEXT as FROM_NEXT
from node.messaging.queues.streams.options import StartKind as StartKind
from node.messaging.queues.streams.options import StreamOptions as StreamOptions
from node.messaging.queues.streams.options import StreamStart as StreamStart
from node.messaging.queues.streams.options import ValueFilter as ValueFilter
from node.store.metadata.topics.queue_settings import NotForStreams as NotForStreams

# These are the arguments of a consumer. Each delivery has its own offset under the first name.
STREAM_OFFSET = "x-stream-offset"
STREAM_FILTER = "x-stream-filter"
MATCH_UNFILTERED = "x-stream-match-unfiltered"
FILTER_VALUES_MAX = 1_000

_NAMED_STARTS = {"first": StartKind.FIRST, "last": StartKind.LAST, "next": StartKind.NEXT}


def parse_start(text: str) -> StreamStart | None:
    """Reads `first`, `last`, `next` or an age. Returns None for any other text."""
    if text in _NAMED_STARTS:
        return StreamStart(_NAMED_STARTS[text])
    age_ms = parse_age_ms(text)
    return None if age_ms is None else StreamStart(StartKind.AGE_MS, age_ms)


def value_filter(given: object, *, matches_unfiltered: bool) -> ValueFilter | None:
    """Takes a text or a list of texts, and ignores other values as RabbitMQ does. Raises
    ValueError if there are too many."""
    values = [given] if isinstance(given, str | bytes) else given
    if not isinstance(values, list):
        return None
    if len(values) > FILTER_VALUES_MAX:
        raise ValueError(f"it has more than {FILTER_VALUES_MAX} values")
    texts = (one.encode(errors="replace") if isinstance(one, str) else one for one in values)
    return ValueFilter(
        frozenset(one for one in texts if isinstance(one, bytes)), matches_unfiltered
    )
