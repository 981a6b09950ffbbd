"""Runs a stream consumer that fails on some records, for the tests of what operators do then."""

import asyncio

from tests.conformance.delivery_backends import with_client
from tests.simulation.admin.monitoring_harness import Shop
from tests.simulation.pauses.harness import running

BAD = b"bad"
REASON = "cents is no number"


class Ledger:
    """Has the stream subscription `s` of `jobs`. Its consumer retries the keys in `failing`, and
    lists the keys of all records that it gets in `attempts`."""

    def __init__(self, s):
        self.s = s
        self.admin = s.admin
        self.failing = {BAD}
        self.attempts = []

    def consuming(self):
        return running(self._consume())

    async def _consume(self):
        async with self.s.client.consumer("jobs", "s") as consumer:
            async for record in consumer:
                self.attempts.append(record.key)
                if record.key in self.failing:
                    record.retry(reason=REASON)
                else:
                    record.ack()

    async def alter(self, **settings):
        await self.admin.alter_subscription("jobs", "s", **settings)

    async def partitions(self):
        return (await self.admin.describe_subscription("jobs", "s")).partitions

    async def problems(self):
        await asyncio.sleep(1.1)  # The previous sample expires.
        return (await self.admin.get_statistics()).problems

    async def kinds(self):
        return [one.kind for one in await self.problems()]


@with_client(until_s=3_600).extend
async def with_ledger(cluster, client, *, partitions=1):
    await client.admin.create_topic("jobs", partitions=partitions)
    await client.admin.create_topic("dead")
    await client.admin.create_subscription("jobs", "s", kind="stream", start="earliest")
    yield Ledger(Shop(cluster, client))
