"""Inputs for the SQS port, and records of other producers that its receivers get."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any
from urllib.parse import urlencode

import aiohttp

from bench.worst_input.grpc_calls import batch, field, produce
from bench.worst_input.probed_node import ProbedNode
from quorumq.v1.records_pb2 import HEADER_TYPE_DOUBLE, Header, Record

_BODY_BYTES = (4 << 20) - 200
_RECORD_BYTES = (16 << 20) - 4_096
_SNS_ARN = "arn:aws:sns:us-east-1:123456789012"
_SIGNED = {
    "Authorization": "AWS4-HMAC-SHA256 Credential=QMQK0123456789abcdef/20260101/us-east-1/sqs/"
    f"aws4_request, SignedHeaders=host;x-amz-date, Signature={'0' * 64}",
    "X-Amz-Date": "20260101T000000Z",
}


async def _post(
    node: ProbedNode, body: bytes, status: int, headers: Mapping[str, str] = {}, path: str = "/"
) -> str:
    url = f"http://{node.endpoint('sqs')}{path}"
    async with aiohttp.request("POST", url, data=body, headers=headers) as response:
        text = await response.read()
    assert response.status == status, (response.status, text[:300])
    return f"{status}, {len(text)} bytes"


async def _json(node: ProbedNode, operation: str, status: int, **parameters: Any) -> str:
    body = json.dumps(parameters, ensure_ascii=False).encode()
    return await _post(node, body, status, {"X-Amz-Target": f"AmazonSQS.{operation}"})


async def _queue(node: ProbedNode, name: str) -> str:
    async with node.client() as client:
        await client.admin.create_topic(name, record_bytes_max=16 << 20, batch_bytes_max=16 << 20)
    await _json(node, "CreateQueue", 200, QueueName=name)
    return name


async def signed_body_before_login(node: ProbedNode) -> str:
    return await _post(node, bytes(_BODY_BYTES), 400, _SIGNED, "/?" + "a=b&" * 8_000)


async def empty_json_lists(node: ProbedNode) -> str:
    body = b"[" + b"[]," * (_BODY_BYTES // 3) + b"0]"
    return await _post(node, body, 400, {"X-Amz-Target": "AmazonSQS.SendMessage"})


async def json_escapes(node: ProbedNode) -> str:
    text = "," * 10_001 + '\\"' * (_BODY_BYTES // 4 - 10_000)
    return await _json(node, "SendMessage", 400, QueueUrl=await _queue(node, "a"), MessageBody=text)


async def query_escapes(node: ProbedNode) -> str:
    head = f"Action=SendMessage&QueueUrl={await _queue(node, 'b')}&MessageBody=%41".encode()
    return await _post(node, head + b"\\" * _BODY_BYTES, 400)


async def longest_policy(node: ProbedNode) -> str:
    attributes = {"Policy": "é" * (_BODY_BYTES // 2)}
    return await _json(node, "CreateQueue", 400, QueueName="c", Attributes=attributes)


async def most_tags(node: ProbedNode) -> str:
    tags = {f"{n:128}": "v" * 256 for n in range(9_000)}
    return await _json(node, "TagQueue", 400, QueueUrl=await _queue(node, "d"), Tags=tags)


async def _receive(node: ProbedNode, name: str, record: Record, count: int, *names: str) -> str:
    """Receives records of a native producer in both formats."""
    body = field(1, record.SerializeToString()) * count
    await produce(node, await _queue(node, name), batch(body, count))
    await node.longest_hold()  # Other inputs measure the way in.
    fields = {"QueueUrl": name, "VisibilityTimeout": 0, "WaitTimeSeconds": 5}
    fields |= {"MaxNumberOfMessages": 10}
    await _json(node, "ReceiveMessage", 200, MessageAttributeNames=names, **fields)
    form = "".join(f"&{key}={value}" for key, value in fields.items())
    return await _post(node, f"Action=ReceiveMessage&MessageAttributeName=All{form}".encode(), 200)


async def largest_body_to_escape(node: ProbedNode) -> str:
    return await _receive(node, "quotes", Record(value=b'"' * _RECORD_BYTES), 1)


async def largest_binary_body(node: ProbedNode) -> str:
    return await _receive(node, "binary", Record(value="é".encode() * 8_000_000 + b"\0"), 1)


async def largest_key(node: ProbedNode) -> str:
    return await _receive(node, "key", Record(key=b"\xff" * _RECORD_BYTES), 1)


async def largest_header(node: ProbedNode) -> str:
    header = Header(name="h", value=b"&" * _RECORD_BYTES, type="HEADER_TYPE_STRING")
    return await _receive(node, "header", Record(headers=[header]), 1, "All")


async def largest_binary_header(node: ProbedNode) -> str:
    header = Header(name="h", value=b"\xff" * _RECORD_BYTES)
    return await _receive(node, "binary-header", Record(headers=[header]), 1, "All")


async def most_headers_and_name_patterns(node: ProbedNode) -> str:
    stem, value = "h" * 190, b"?" * 8
    headers = [Header(name=f"{stem}{n}", value=value, type=HEADER_TYPE_DOUBLE) for n in range(999)]
    patterns = (f"{stem}x{n}.*" for n in range(9_000))
    return await _receive(node, "patterns", Record(headers=headers), 10, *patterns)


async def forged_attributes(node: ProbedNode) -> str:
    attributes = {f"a{n}": {"DataType": "Number", "StringValue": "1.5"} for n in range(3_300)}
    details = b"\x01\x01" + bytes(16) + json.dumps({"a": attributes}).encode()
    return await _receive(node, "forged", Record(protocol_data=details), 10, "All")


async def largest_forged_details(node: ProbedNode) -> str:
    details = b"\x01\x01" + bytes(16) + json.dumps({"s": ',\\"' * 3_300_000}).encode()
    return await _receive(node, "details", Record(protocol_data=details), 1)


async def largest_batch(node: ProbedNode) -> str:
    record = Record(value=bytes(130), headers=[Header(name="h")] * 3)
    return await _receive(node, "batch", record, 100_000)


async def _sns(node: ProbedNode, action: str, topic: str, fields: Mapping[str, str]) -> str:
    form = {"Action": action, "Name": topic, "TopicArn": f"{_SNS_ARN}:{topic}", **fields}
    return await _post(node, urlencode(form).encode(), 200)


async def _filtered(node: ProbedNode, topic: str, rules: list[Any], count: int, body: Any) -> str:
    """Publishes to subscriptions whose policies all reject the body."""
    await _sns(node, "CreateTopic", topic, {})
    fields = {
        "Protocol": "sqs",
        "Attributes.entry.1.key": "FilterPolicyScope",
        "Attributes.entry.1.value": "MessageBody",
        "Attributes.entry.2.key": "FilterPolicy",
        "Attributes.entry.2.value": json.dumps({"a": rules}, separators=(",", ":")),
    }
    for number in range(count):
        endpoint = f"{_SNS_ARN.replace('sns', 'sqs')}:{topic}-{number}"
        await _sns(node, "Subscribe", topic, {**fields, "Endpoint": endpoint})
    message = json.dumps({"a": body}, separators=(",", ":"))
    return await _sns(node, "Publish", topic, {"Message": message})


async def sns_largest_filter_policies(node: ProbedNode) -> str:
    return await _filtered(node, "policies", [{"anything-but": [1] * 130_000}], 10, 1)


async def sns_most_operators_and_values(node: ProbedNode) -> str:
    rules = [{"suffix": f"x{number}"} for number in range(150)]
    return await _filtered(node, "values", rules, 2, [f"{number:x}" for number in range(35_000)])


async def sns_most_arrays(node: ProbedNode) -> str:
    return await _filtered(node, "arrays", [2], 1, [[1]] * 65_000)


async def sns_thousand_filtered_subscriptions(node: ProbedNode) -> str:
    rules = [{"prefix": f"x{number}"} for number in range(150)]
    return await _filtered(node, "thousand", rules, 1_000, "y")
