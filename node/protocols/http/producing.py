"""Implements `POST /topics/{topic}/records`."""

from __future__ import annotations

from functools import partial

from node.api.broker import BrokerApi
from node.api.records import encode_batch
from node.base.rpc.errors import RequestRefused
from node.base.rpc.produce_request import ReceivedProduce
from node.protocols.http import json_input
from node.protocols.http.exchange import TOPIC_PATH, Exchange, JsonEndpoint, JsonReply
from node.protocols.http.json_input import UINT32_MAX, JsonObject
from node.protocols.http.proto_json import to_json
from node.protocols.http.record_format import parse_key_hash, parse_record
from node.v1 import wire_pb2 as wire
from quorumq.v1.admin_pb2 import KeyHash

PRODUCE_BODY_BYTES_MAX = 8 << 20
PRODUCE_RECORDS_MAX = 1_000


def produce_endpoint(api: BrokerApi) -> JsonEndpoint:
    handle = partial(_produce, api)
    return JsonEndpoint("POST", f"{TOPIC_PATH}/records", "Produce", handle, PRODUCE_BODY_BYTES_MAX)


async def _produce(api: BrokerApi, exchange: Exchange) -> JsonReply:
    topic = exchange.topic
    parse = partial(_parse, topic, exchange.body)
    received, source_key_hash = await exchange.convert(exchange.body_bytes, parse)
    choose_hash = None
    if source_key_hash is not None:
        choose_hash = partial(
            api.admin.definitions.choose_key_hash, source_key_hash, exchange.context
        )
    response = await api.publish(received, exchange.context, choose_hash=choose_hash)
    results = list(response.results) or [
        wire.ProduceResult(
            partition=response.partition,
            offset=response.base_offset + index,
            append_time_ms=response.append_time_ms,
            duplicate=response.duplicate,
        )
        for index in range(response.record_count)
    ]
    errors = [result.error for result in results if result.HasField("error")]
    if len(errors) == len(results):
        # Only one error is reported. It must not claim that nothing was stored if that is unknown.
        worst = min(errors, key=lambda error: (error.outcome_known, error.retriable))
        raise RequestRefused.from_error(worst)
    return JsonReply(
        lambda: {"results": [_result_json(result) for result in results]},
        response.ByteSize(),
        status=207 if errors else 200,
    )


def _parse(topic: str, body: JsonObject) -> tuple[ReceivedProduce, KeyHash | None]:
    """Also returns the `key_hash` of the first key, or None if no key needs a partition."""
    json_input.as_object(body, "", ("records", "partition", "expected_next_offset"))
    request = wire.ProduceRequest(topic=topic)
    if (partition := body.get("partition")) is not None:
        request.partition = json_input.as_integer(partition, "partition", 0, UINT32_MAX)
    if (offset := body.get("expected_next_offset")) is not None:
        request.expected_next_offset = json_input.as_integer(offset, "expected_next_offset")
    items = json_input.as_array(body.get("records"), "records", 1, PRODUCE_RECORDS_MAX)
    records = [parse_record(item, f"records[{index}]") for index, item in enumerate(items)]
    received = ReceivedProduce(request, encode_batch(records))
    keyed = [index for index, record in enumerate(records) if record.HasField("key")]
    if partition is not None or not keyed:
        return received, None
    return received, parse_key_hash(items[keyed[0]], f"records[{keyed[0]}]")


def _result_json(result: wire.ProduceResult) -> JsonObject:
    if result.HasField("error"):
        return {"partition": result.partition, "error": to_json(result.error)}
    return to_json(result)
