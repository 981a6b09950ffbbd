"""A share group's setting of the release takes effect, so its dead letters omit their records."""

import asyncio
from contextlib import ExitStack

from tests.kafka.parity.probe import BrokerProbe
from tests.kafka.parity.shares import begin_group

NAME = "sharing"
TARGET = "sharing-failed"


async def check(cluster, client):
    def configure():
        with ExitStack() as stack:
            begin_group(
                BrokerProbe(cluster.nodes[1].kafka_endpoint, NAME, stack),
                errors_deadletterqueue_topic_name=TARGET,
                errors_deadletterqueue_copy_record_enable="false",
            )

    async def dead_letter_of(value):
        await client.send(NAME, value)
        (record,) = await client.pull(NAME, NAME, wait_ms=20_000)
        await client.settle([record.receipt], "dead_letter")
        (letter,) = await client.pull(TARGET, "readers", wait_ms=20_000)
        await client.settle([letter.receipt])
        return letter.record.value

    await client.admin.create_topic(TARGET, partitions=1)
    await client.admin.create_subscription(TARGET, "readers", kind="queue")
    await asyncio.to_thread(configure)
    yield
    assert not await dead_letter_of(b"upgraded")
