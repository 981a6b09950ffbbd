"""A standalone node starts on the volume of the last release, with its old definitions file."""

import pytest

from quorumq import connect
from tests.integration.standalone_node import StandaloneNode

DEFINITIONS = """
topics:
  - {name: orders, partitions: 2, retention_ms: 7d}
subscriptions:
  - {name: billing, topic: orders, kind: queue, start: earliest}
queues:
  - {name: jobs, type: quorum, message_ttl_ms: 1h}
  - {name: mail.fifo, type: sqs, attributes: {VisibilityTimeout: 60}}
exchanges:
  - {name: events, type: topic}
bindings:
  - {source: events, queue: jobs, routing_key: "job.#"}
policies:
  - {name: capped, pattern: ^jobs$, settings: {length_bytes_max: 1GiB}}
"""
OLD_READY = "this standalone node has no replicas"


async def partitions_of(client, topic):
    return len((await client.admin.describe_topic(topic)).partitions)


@pytest.mark.exhaustive
async def test_the_volume_keeps_its_messages_and_changes(release, tmp_path):
    file = tmp_path / "definitions.yaml"
    file.write_text(DEFINITIONS)
    node = StandaloneNode(tmp_path, "--definitions", str(file))
    node.environment = release("ef639244").environment
    async with node.running(until=OLD_READY), connect(node.endpoint) as client:
        await client.send("orders", b"2 teapots")
        await client.admin.alter_topic("orders", partitions=3)

    node.environment = {}
    async with node.running(), connect(node.endpoint) as client:
        assert await partitions_of(client, "orders") == 3
        async with client.consumer("orders", "billing") as consumer:
            assert (await anext(consumer)).value == b"2 teapots"

    file.write_text(DEFINITIONS.replace("topics:", "topics:\n  - {name: refunds, partitions: 4}"))
    async with node.running(), connect(node.endpoint) as client:
        assert await partitions_of(client, "orders") == 3
        assert await partitions_of(client, "refunds") == 4
