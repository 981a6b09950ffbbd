"""Inputs for the HTTP API and for RabbitMQ's management API."""

from __future__ import annotations

import asyncio
import json

import aiohttp

from bench.worst_input.grpc_calls import batch, field, produce
from bench.worst_input.probed_node import ProbedNode

_BYTES = (8 << 20) - 100
_RECORDS = "/api/v1/topics/{}/records"


async def _call(node: ProbedNode, path: str, body: object, status: int) -> str:
    """Posts bytes or a document, or gets the path if `body` is None."""
    url, headers = f"http://{node.endpoint('http')}{path}", {"Content-Type": "application/json"}
    data = (
        body if isinstance(body, bytes | None) else json.dumps(body, separators=(",", ":")).encode()
    )
    method = "GET" if body is None else "POST"
    async with aiohttp.request(method, url, data=data, headers=headers) as response:
        text = await response.text()
    assert response.status == status, (response.status, text[:300])
    return f"{status} {text[:100].strip()}"


async def _topic(node: ProbedNode, name: str) -> str:
    async with node.client() as client:
        await client.admin.create_topic(name, record_bytes_max=16 << 20, batch_bytes_max=16 << 20)
    return _RECORDS.format(name)


async def _raw(node: ProbedNode, data: bytes, connections: int, port: str = "http") -> str:
    async def send() -> bytes:
        reader, writer = await node.connect(port)
        writer.write(data)
        try:
            return await reader.readline()
        except ConnectionError:
            return b"closed"

    return (await asyncio.gather(*(send() for _ in range(connections))))[0].decode().strip()


def _head(path: str, *headers: str) -> bytes:
    lines = (f"POST {path} HTTP/1.1", "Host: localhost", "Content-Type: application/json", *headers)
    return "\r\n".join((*lines, "", "")).encode()


async def smallest_chunks_before_login(node: ProbedNode) -> str:
    head = _head("/api/v1/session", "Transfer-Encoding: chunked")
    return await _raw(node, head + b"1\r\n \r\n" * 500_000 + b"0\r\n\r\n", 10)


async def smallest_chunks_to_sqs_before_login(node: ProbedNode) -> str:
    head = _head("/", "Transfer-Encoding: chunked")
    return await _raw(node, head + b"1\r\n \r\n" * 200_000 + b"0\r\n\r\n", 10, "sqs")


async def pipelined_requests_before_login(node: ProbedNode) -> str:
    return await _raw(node, b"GET /api/x HTTP/1.1\r\nHost: localhost\r\n\r\n" * 50_000, 10)


async def largest_headers_before_login(node: ProbedNode) -> str:
    cookies = ["Cookie: " + "a=b;" * 4_000] * 60
    return await _raw(node, _head(_RECORDS.format("any"), *cookies), 20)


async def longest_paths_before_login(node: ProbedNode) -> str:
    return await _raw(node, _head("/api" + "/a" * 16_000 + "?"), 20)


async def longest_queries_before_login(node: ProbedNode) -> str:
    return await _raw(node, _head("/api/queues?" + "a&" * 16_000), 20)


async def empty_lists(node: ProbedNode) -> str:
    return await _call(node, _RECORDS.format("any"), b"[" + b"[]," * (_BYTES // 3) + b"0]", 413)


async def brackets(node: ProbedNode) -> str:
    return await _call(node, _RECORDS.format("any"), b"]" * _BYTES, 400)


async def escapes(node: ProbedNode) -> str:
    body = b'{"records":[{"value":"' + b'\\"' * (_BYTES // 2) + b'"}]}'
    return await _call(node, await _topic(node, "escapes"), body, 200)


async def longest_number(node: ProbedNode) -> str:
    return await _call(node, _RECORDS.format("any"), b"1" * _BYTES, 400)


async def base64_of_wide_characters(node: ProbedNode) -> str:
    body = b'{"records":[{"value_base64":"\xc4\x80' + b"A" * _BYTES + b'"}]}'
    return await _call(node, _RECORDS.format("any"), body, 400)


async def most_headers(node: ProbedNode) -> str:
    records = [{"value": "", "headers": {f"h{n}": n for n in range(1_000)}}] * 49
    return await _call(node, await _topic(node, "headers"), {"records": records}, 200)


async def read_control_characters(node: ProbedNode) -> str:
    path = await _topic(node, "control")
    await produce(node, "control", batch(field(1, field(2, bytes(9_000_000))), 1))
    return await _call(node, path, None, 200)


async def read_most_headers(node: ProbedNode) -> str:
    path = await _topic(node, "read-headers")
    await produce(
        node, "read-headers", batch(field(1, field(4, field(1, b"h")) * 1_000) * 300, 300)
    )
    return await _call(node, f"{path}?max_records=1000&max_bytes={4 << 20}", None, 200)


async def import_and_export_definitions(node: ProbedNode) -> str:
    ends = {"source": "amq.topic", "destination": "q", "destination_type": "queue", "vhost": "/"}
    for part in range(3):
        definitions = {
            "queues": [{"name": "q", "vhost": "/", "durable": True}],
            "bindings": [{**ends, "routing_key": f"{part}.{n}"} for n in range(6_500)],
        }
        await _call(node, "/api/definitions", definitions, 204)
    await _call(node, "/api/bindings?sort=" + "a." * 10_000, None, 200)
    return await _call(node, "/api/definitions", None, 200)
