"""`quorumq exchange publish` and the routing calls of the client, on a simulated cluster."""

from __future__ import annotations

import asyncio
from datetime import timedelta

import pytest

from node.cli.framework import failures
from node.cli.messages.exchange_publish import LinePublisher
from quorumq import errors
from quorumq.v1.records_pb2 import Record
from tests.conformance.delivery_backends import with_backend


async def numbered(count):
    for number in range(count):
        yield b"%d" % number


@pytest.mark.longer
@with_backend(nodes=1)
async def test_lines_are_published_in_order_until_a_queue_refuses_one(backend):
    async with await backend.connect() as client:
        queue = (await client.routing.declare_queue("all")).queue
        await client.routing.declare_queue("few", length_max=0, overflow="reject-publish")
        await client.routing.bind("amq.fanout", queue="all")

        async def with_a_pause():
            yield b"first"
            await asyncio.sleep(5)
            assert publisher.published == 1, "a line must not wait for the next one"
            async for line in numbered(1_200):
                yield line
            raise failures.bad_input("unreadable")

        publisher = LinePublisher(client, "default", "amq.fanout", Record())
        with pytest.raises(failures.CommandFailed, match="line 1202: unreadable; 1201 before"):
            await publisher.run(with_a_pause())
        assert publisher.by_queue == {"all": 1_201}
        stored = [record.value async for record in client.reader(queue.topic, follow=False)]
        assert stored == [b"first", *[line async for line in numbered(1_200)]]

        refused = LinePublisher(client, "default", "", Record(subject="few"))
        with pytest.raises(failures.CommandFailed, match=r"QUOTA: line 1: .* lines up to 3"):
            await refused.run(numbered(3))
        with pytest.raises(errors.QuotaReached):
            await client.routing.publish("", b"", routing_key="few")


@with_backend(nodes=1)
async def test_a_publish_with_a_dedup_id_survives_a_broken_connection(backend):
    async with await backend.connect() as client:
        routing = client.routing
        await routing.declare_queue("jobs", message_ttl_ms=timedelta(hours=1))
        for number in range(6):
            asyncio.get_running_loop().call_later(number / 1_000, backend.disconnect)
            result = await routing.publish("", b"", routing_key="jobs", dedup_id=str(number))
            assert result.queues == ["jobs"]
            await asyncio.sleep(3)
        assert (await routing.get_queue("jobs")).ready_messages == 6
