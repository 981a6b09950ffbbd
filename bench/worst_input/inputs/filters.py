"""CEL filters and subject patterns, with the records that cost them the most."""

from __future__ import annotations

from collections.abc import Sequence

from bench.worst_input.grpc_calls import batch, call, field, produce
from bench.worst_input.probed_node import ProbedNode
from quorumq.v1 import routing_pb2
from quorumq.v1.messaging_pb2 import PullRequest
from quorumq.v1.records_pb2 import Record

_HEADERS = field(4, field(1, b"h")) * 1_000
_WORDS = ".".join("a" * 500).encode()


async def _filtered(
    node: ProbedNode, topic: str, records: Sequence[bytes], *settings: dict[str, str]
) -> str:
    """Stores the records for one queue per entry of `settings`, and pulls from the last."""
    async with node.client() as client:
        await client.admin.create_topic(topic, record_bytes_max=16 << 20, batch_bytes_max=16 << 20)
        for number, one in enumerate(settings):
            await client.admin.create_subscription(
                topic,
                f"q{number}",
                kind="queue",
                config=None,
                start="latest",
                keep_existing=False,
                **one,
            )
    await produce(node, topic, batch(b"".join(field(1, one) for one in records), len(records)))
    request = PullRequest(
        topic=topic, subscription=f"q{number}", request_id="r", max_records=1, wait_ms=2_000
    )
    outcome = await call(node, "MessagingService/Pull", request.SerializeToString())
    async with node.client() as client:
        await client.admin.delete_topic(topic)
    return outcome


async def missing_headers(node: ProbedNode) -> str:
    text = "||".join(["headers.a"] * 91)
    return await _filtered(node, "missing", [_HEADERS] * 50, {"filter": text})


async def searched_key(node: ProbedNode) -> str:
    text = "||".join(['key.contains("aab")'] * 47)
    return await _filtered(node, "searched", [field(1, b"a" * (15 << 20))], {"filter": text})


async def searched_keys(node: ProbedNode) -> str:
    text = "||".join(['key.contains("aab")'] * 47)
    return await _filtered(node, "keys", [field(1, b"a" * 50_000)] * 300, {"filter": text})


async def subject_patterns(node: ProbedNode) -> str:
    patterns = ({"subject_filter": "#.a." * 240 + f"#.b{n}"} for n in range(2))
    return await _filtered(node, "subjects", [field(5, _WORDS)] * 20, *patterns)


async def many_subject_patterns(node: ProbedNode) -> str:
    patterns = ({"subject_filter": "a." * n + "#.*." * 150 + "b"} for n in range(50))
    return await _filtered(node, "patterns", [field(5, _WORDS)] * 2, *patterns)


async def topic_bindings(node: ProbedNode) -> str:
    keys = ["a." * (n % 40) + "#.*." * 20 + "a." * (n // 40) + "b" for n in range(1_600)]
    bindings = [routing_pb2.Binding(source="amq.topic", queue="q", routing_key=key) for key in keys]
    async with node.client() as client:
        await client.routing.declare_queue("q")
        for first in range(0, len(bindings), 200):
            await client.routing.bind_many(bindings[first : first + 200])
    records = [Record(subject=".".join("a" * 127))] * 3
    request = routing_pb2.PublishRequest(exchange="amq.topic", records=records)
    return await call(node, "RoutingService/Publish", request.SerializeToString(), "")
