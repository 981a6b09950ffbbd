"""Implements `GET /topics/{topic}/records`, which returns one page of a topic's records.

`_locate` first finds each partition's start and end. `MergedRead` then reads between them, oldest
first, until the page is full. The client continues by passing `next_offsets` as `offsets`.

A `filter` applies to the full page, so a search costs no more than a read, however little it finds.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial

from node.api.broker import BrokerApi
from node.api.context import RequestContext
from node.api.records import decode_delivery
from node.base.filters.cel import BodyTooLarge, FilterError, RecordFilter, search_filter
from node.base.key_hash_text import KEY_HASH_NAMES
from node.base.rpc.errors import RequestRefused, bad_request
from node.base.work.steps import completed
from node.protocols.http import json_input
from node.protocols.http.exchange import TOPIC_PATH, Exchange, JsonEndpoint, JsonReply
from node.protocols.http.json_input import NUMBER_MAX, UINT32_MAX, JsonObject
from node.protocols.http.merged_reading import MergedRead, Span
from node.protocols.http.proto_json import to_json
from node.protocols.http.record_format import ENCODINGS, record_json, records_json
from node.v1 import wire_pb2 as wire
from quorumq.v1 import admin_pb2, errors_pb2
from quorumq.v1 import messaging_pb2 as pb

# A partition without a leader may use this share of the deadline. The rest is for the others.
_LOCATE_SHARE = 0.3

PAGE_PARTITIONS_MAX = 1_000
PAGE_RECORDS = 100
PAGE_RECORDS_MAX = 1_000
PAGE_BYTES = 1 << 20
PAGE_BYTES_MAX = 4 << 20
MESSAGE_BYTES_MAX = 20 << 20  # This fits the largest record, which is returned alone.

_PARAMETERS = (
    "start",
    "start_time_ms",
    "offsets",
    "max_records",
    "max_bytes",
    "encoding",
    "filter",
)
# Even small records can take long to filter. This size sends the work to the conversion thread.
_FILTERING_BYTES = 64 << 10


@dataclass(frozen=True, slots=True, kw_only=True)
class PageQuery:
    """Describes the page that a client asks for."""

    partitions: list[int]  # Empty means all.
    start: pb.StartPosition
    offsets: dict[int, int]  # These replace `start`.
    last: int  # If this is not 0, each partition starts so many offsets before its end.
    max_records: int
    max_bytes: int
    encoding: str
    filter: RecordFilter | None = None

    def start_of(self, partition: int) -> pb.StartPosition:
        return pb.StartPosition(offset=self.offsets[partition]) if self.offsets else self.start


def parse_query(parameters: Iterable[tuple[str, str]]) -> PageQuery:
    """An empty parameter counts as absent. Raises RequestRefused."""
    given: dict[str, str] = {}
    partitions: dict[int, None] = {}
    for name, value in parameters:
        if name != "partition" and name not in _PARAMETERS:
            raise bad_request(json_input.field_path("", name), "is not a known parameter")
        if name in given:
            raise bad_request(name, "is given twice")
        if value and name == "partition":
            partitions[json_input.as_integer(value, name, 0, UINT32_MAX)] = None
        elif value:
            given[name] = value
    starts = [name for name in ("start", "start_time_ms", "offsets") if name in given]
    if len(starts) > 1:
        raise bad_request(starts[-1], f"cannot be given together with {starts[0]}")
    if partitions and "offsets" in given:
        raise bad_request("offsets", "cannot be given together with partition")
    offsets = _offsets(given["offsets"]) if "offsets" in given else {}
    start, last = _start(given)
    return PageQuery(
        partitions=list(offsets or partitions),
        start=start,
        offsets=offsets,
        last=last,
        max_records=json_input.as_integer(
            given.get("max_records", PAGE_RECORDS), "max_records", 1, PAGE_RECORDS_MAX
        ),
        max_bytes=json_input.as_integer(
            given.get("max_bytes", PAGE_BYTES), "max_bytes", 1, PAGE_BYTES_MAX
        ),
        encoding=json_input.as_choice(given.get("encoding", "text"), "encoding", ENCODINGS),
        filter=_filter(given["filter"]) if "filter" in given else None,
    )


def _filter(expression: str) -> RecordFilter:
    try:
        return search_filter(json_input.as_text(expression, "filter"))
    except FilterError as error:
        raise bad_request("filter", str(error)) from None


def _start(given: dict[str, str]) -> tuple[pb.StartPosition, int]:
    """Returns `PageQuery.start` and `PageQuery.last`."""
    if "start_time_ms" in given:
        time_ms = json_input.as_integer(given["start_time_ms"], "start_time_ms")
        return pb.StartPosition(time_ms=time_ms), 0
    start = given.get("start", "earliest")
    earliest = pb.StartPosition(earliest=pb.Earliest())
    if start == "earliest":
        return earliest, 0
    if start == "latest":
        return pb.StartPosition(latest=pb.Latest()), 0
    if not start.removeprefix("-").isdigit():
        raise bad_request("start", "must be earliest, latest, an offset, or -N for the last N")
    number = json_input.as_integer(start, "start", -NUMBER_MAX)
    return (earliest, -number) if number < 0 else (pb.StartPosition(offset=number), 0)


def _offsets(text: str) -> dict[int, int]:
    offsets: dict[int, int] = {}
    for pair in text.split(",", PAGE_PARTITIONS_MAX):
        partition, colon, offset = pair.partition(":")
        if not colon or len(offsets) == PAGE_PARTITIONS_MAX:
            problem = f"must be 1 to {PAGE_PARTITIONS_MAX} pairs such as 0:17,1:4"
            raise bad_request("offsets", problem)
        number = json_input.as_integer(partition, "offsets", 0, UINT32_MAX)
        if number in offsets:
            raise bad_request("offsets", f"names partition {number} twice")
        offsets[number] = json_input.as_integer(offset, "offsets")
    return offsets


@dataclass(slots=True)
class _RecordPage:
    """The response being built. The dictionaries and the errors are by partition."""

    topic: str
    next_offsets: dict[int, int] = field(default_factory=dict)  # where reading continues
    ends: dict[int, int] = field(default_factory=dict)  # without failed and completed partitions
    times_ms: dict[int, int] = field(default_factory=dict)  # of the first record, or earlier
    held_back: list[int] = field(default_factory=list)  # An open transaction follows the end.
    deliveries: list[wire.Delivery] = field(default_factory=list)
    errors: list[tuple[int, errors_pb2.Error]] = field(default_factory=list)
    key_hash: admin_pb2.KeyHash = admin_pb2.KEY_HASH_QUORUMQ

    def unfinished(self) -> list[Span]:
        spans = (
            Span(number, self.next_offsets[number], end, self.times_ms[number])
            for number, end in self.ends.items()
        )
        return [span for span in spans if span.first < span.end]

    def add(self, response: wire.ReadResponse) -> None:
        event = response.WhichOneof("event") or ""
        part = getattr(response, event)
        self.next_offsets[part.partition] = max(self.next_offsets[part.partition], part.next_offset)
        if event == "delivery":
            self.deliveries.append(part)
        elif part.HasField("error"):
            self.errors.append((part.partition, part.error))
        if event == "end_of_partition":
            self.ends.pop(part.partition, None)

    def _records(self, query: PageQuery) -> JsonObject:
        if query.filter is None:
            return {"records": records_json(self.topic, self.deliveries, query.encoding)}
        matches = []
        scanned = 0
        unsearched = 0
        for delivery in self.deliveries:
            for delivered in decode_delivery(delivery):
                scanned += 1
                try:
                    if completed(query.filter.steps(delivered.record)):
                        matches.append(record_json(self.topic, delivery, delivered, query.encoding))
                except BodyTooLarge:
                    unsearched += 1
        search = {"records": matches, "scanned_records": scanned}
        if unsearched:
            search["unsearched_records"] = unsearched
        if self.deliveries:
            search["scanned_until_ms"] = self.deliveries[-1].append_time_ms
        return search

    def render(self, query: PageQuery) -> JsonObject:
        found = self._records(query)
        if self.key_hash != admin_pb2.KEY_HASH_QUORUMQ:  # A copy of the records needs it.
            for record in found["records"]:
                if record.get("key", "") is not None:
                    record["key_hash"] = KEY_HASH_NAMES[self.key_hash]
        return {
            **found,
            "next_offsets": {str(number): at for number, at in sorted(self.next_offsets.items())},
            "more": bool(self.unfinished()),
            "errors": [{"partition": at, "error": to_json(error)} for at, error in self.errors],
            **({"held_back_partitions": self.held_back} if self.held_back else {}),
        }


def read_endpoint(api: BrokerApi) -> JsonEndpoint:
    return JsonEndpoint("GET", f"{TOPIC_PATH}/records", "Read", partial(_read, api))


async def _read(api: BrokerApi, exchange: Exchange) -> JsonReply:
    context = exchange.context
    query = parse_query(exchange.request.query.items())
    topic = context.qualify(exchange.topic)
    await api.callers.check_read(pb.ReadRequest(topic=topic), context)
    partitions = query.partitions or await _all_partitions(api, topic, context)
    if len(partitions) > PAGE_PARTITIONS_MAX:
        problem = f"a page covers at most {PAGE_PARTITIONS_MAX} partitions; name the ones to read"
        raise bad_request("partition", problem)
    page = _RecordPage(topic)
    await _locate(api, page, partitions, query, context)
    if query.last and len(page.unfinished()) > 1:
        await _find_times(api, page, context)
    if spans := page.unfinished():
        exchange.transfer.reserve(query.max_bytes)
        request = pb.ReadRequest(
            topic=topic,
            max_records=query.max_records,
            max_bytes=query.max_bytes,
            max_message_bytes=MESSAGE_BYTES_MAX,
        )
        for response in await MergedRead(api, context, request).page(spans):
            page.add(response)
    if page.deliveries:
        # This fails only if no available partition has a key, and so neither has the page.
        with suppress(RequestRefused):
            page.key_hash = await api.admin.definitions.fitting_key_hash(topic, context)
    size = sum(len(delivery.batch) for delivery in page.deliveries)
    if query.filter is not None:
        size = max(size, _FILTERING_BYTES)
    return JsonReply(partial(page.render, query), size)


async def _all_partitions(api: BrokerApi, topic: str, context: RequestContext) -> list[int]:
    request = admin_pb2.GetMetadataRequest(topics=[topic], confirm_partitions=True)
    metadata = await api.admin.get_metadata(request, context)
    if metadata.topics[0].HasField("error"):
        raise RequestRefused.from_error(metadata.topics[0].error)
    return list(range(metadata.topics[0].partition_count))


async def _locate(
    api: BrokerApi,
    page: _RecordPage,
    partitions: list[int],
    query: PageQuery,
    context: RequestContext,
) -> None:
    """Finds each partition's start and end, so that a page that fills early has all offsets."""
    request = admin_pb2.ListOffsetsRequest(topic=page.topic)
    for partition in partitions:
        request.queries.add(partition=partition, start=query.start_of(partition))
        request.queries.add(partition=partition)  # Without a start, it asks for the end.
        request.queries.add(partition=partition, include_uncommitted=True)
    results = await _list_offsets(api, request, context)
    for index, partition in enumerate(partitions):
        first, end, uncommitted_end = results[3 * index : 3 * index + 3]
        if failed := [result.error for result in (first, end) if result.HasField("error")]:
            page.errors.append((partition, failed[0]))
            start = query.start_of(partition)
            if start.HasField("offset"):  # The client keeps its position for the next page.
                page.next_offsets[partition] = start.offset
        else:
            page.ends[partition] = end.offset
            page.times_ms[partition] = first.time_ms
            if uncommitted_end.offset > end.offset:
                page.held_back.append(partition)
            tail = end.offset - query.last if query.last else 0
            page.next_offsets[partition] = max(first.offset, tail)
    if not page.ends:  # Every partition has failed.
        _, first_error = page.errors[0]
        raise RequestRefused.from_error(first_error)


async def _find_times(api: BrokerApi, page: _RecordPage, context: RequestContext) -> None:
    """Finds the times of the first records, whose offsets `_locate` has derived from the ends."""
    request = admin_pb2.ListOffsetsRequest(topic=page.topic)
    for span in page.unfinished():
        request.queries.add(partition=span.partition, start=pb.StartPosition(offset=span.first))
    for result in await _list_offsets(api, request, context):
        page.times_ms[result.partition] = result.time_ms


async def _list_offsets(
    api: BrokerApi, request: admin_pb2.ListOffsetsRequest, context: RequestContext
) -> list[admin_pb2.OffsetResult]:
    deadline = asyncio.get_running_loop().time() + _LOCATE_SHARE * (context.time_remaining() or 0)
    response = await api.admin.list_offsets(request, replace(context, deadline=deadline))
    return list(response.results)
