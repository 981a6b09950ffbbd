"""Implements `GET /topics/{topic}/records`, which returns one page of a Read."""

from __future__ import annotations

import asyncio
from contextlib import aclosing
from dataclasses import dataclass, field, replace
from functools import partial

from node.api.broker import BrokerApi
from node.api.context import RequestContext
from node.base.rpc.errors import RequestRefused, bad_request
from node.protocols.http import json_input
from node.protocols.http.exchange import Exchange, JsonEndpoint, JsonReply
from node.protocols.http.json_input import JsonObject
from node.protocols.http.proto_json import to_json
from node.protocols.http.read_query import (
    MESSAGE_BYTES_MAX,
    PAGE_PARTITIONS_MAX,
    PageQuery,
    parse_query,
)
from node.protocols.http.record_format import records_json
from node.v1 import wire_pb2 as wire
from quorumq.v1 import admin_pb2, errors_pb2
from quorumq.v1 import messaging_pb2 as pb

# A partition without a leader may use this share of the deadline. The rest is for the others.
_LOCATE_SHARE = 0.3


@dataclass(slots=True)
class _RecordPage:
    topic: str
    next_offsets: dict[int, int] = field(default_factory=dict)
    ends: dict[int, int] = field(default_factory=dict)  # of the partitions that can be read
    deliveries: list[wire.Delivery] = field(default_factory=list)
    errors: list[tuple[int, errors_pb2.Error]] = field(default_factory=list)

    def unfinished(self) -> list[int]:
        return [number for number, end in self.ends.items() if self.next_offsets[number] < end]

    def add(self, response: wire.ReadResponse) -> None:
        event = response.WhichOneof("event")
        if event not in ("delivery", "record_skipped", "end_of_partition"):
            return
        told = getattr(response, event)
        self.next_offsets[told.partition] = max(self.next_offsets[told.partition], told.next_offset)
        if event == "delivery":
            self.deliveries.append(told)
        elif told.HasField("error"):
            self.errors.append((told.partition, told.error))
        if event == "end_of_partition":
            self.ends.pop(told.partition, None)

    def render(self, encoding: str) -> JsonObject:
        return {
            "records": records_json(self.topic, self.deliveries, encoding),
            "next_offsets": {str(number): at for number, at in sorted(self.next_offsets.items())},
            "more": bool(self.unfinished()),
            "errors": [{"partition": at, "error": to_json(error)} for at, error in self.errors],
        }


def read_endpoint(api: BrokerApi) -> JsonEndpoint:
    return JsonEndpoint("GET", "/topics/{topic}/records", "Read", partial(_read, api))


async def _read(api: BrokerApi, exchange: Exchange) -> JsonReply:
    context, query = exchange.context, parse_query(exchange.request.query.items())
    topic = context.qualify(json_input.as_text(exchange.request.match_info["topic"], "topic"))
    await api.callers.check_read(pb.ReadRequest(topic=topic), context)
    partitions = query.partitions or await _all_partitions(api, topic, context)
    if len(partitions) > PAGE_PARTITIONS_MAX:
        problem = f"a page covers at most {PAGE_PARTITIONS_MAX} partitions; name the ones to read"
        raise bad_request("partition", problem)
    page = _RecordPage(topic)
    await _locate(api, page, partitions, query, context)
    if page.unfinished():
        exchange.transfer.reserve(query.max_bytes)
        await _fill(api, page, query, context)
    size = sum(len(delivery.batch) for delivery in page.deliveries)
    return JsonReply(partial(page.render, query.encoding), size)


async def _all_partitions(api: BrokerApi, topic: str, context: RequestContext) -> list[int]:
    metadata = await api.admin.get_metadata(admin_pb2.GetMetadataRequest(topics=[topic]), context)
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
        request.queries.add(partition=partition)
    deadline = asyncio.get_running_loop().time() + _LOCATE_SHARE * (context.time_remaining() or 0)
    results = (await api.admin.list_offsets(request, replace(context, deadline=deadline))).results
    for partition, first, end in zip(partitions, results[::2], results[1::2], strict=True):
        if failed := [result.error for result in (first, end) if result.HasField("error")]:
            page.errors.append((partition, failed[0]))
            if (start := query.start_of(partition)).HasField("offset"):
                page.next_offsets[partition] = start.offset
        else:
            page.ends[partition] = end.offset
            tail = end.offset - query.last if query.last else 0
            page.next_offsets[partition] = max(first.offset, tail)
    if not page.ends:
        raise RequestRefused.from_error(page.errors[0][1])


async def _fill(
    api: BrokerApi, page: _RecordPage, query: PageQuery, context: RequestContext
) -> None:
    request = pb.ReadRequest(
        topic=page.topic,
        max_records=query.max_records,
        max_bytes=query.max_bytes,
        max_message_bytes=MESSAGE_BYTES_MAX,
        follow=True,  # The ends are known, so the leaders need not be asked for them again.
    )
    for partition in page.unfinished():
        start = pb.StartPosition(offset=page.next_offsets[partition])
        request.partitions.add(partition=partition, start=start, until_offset=page.ends[partition])
    try:
        async with (
            asyncio.timeout_at(context.deadline),
            aclosing(api.fetch(request, context)) as responses,
        ):
            async for response in responses:
                if response.HasField("heartbeat") and page.deliveries:
                    return  # The caller's quota pauses the Read, so the page ends here.
                page.add(response)
    except TimeoutError:
        if not page.deliveries:
            text = "nothing could be read in time; no replica answers, or a quota delays the caller"
            raise RequestRefused("NO_LEADER", text) from None
