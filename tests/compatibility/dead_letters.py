"""Produces dead letters for the tests of upgrades."""

import asyncio
from contextlib import asynccontextmanager, suppress

from quorumq import QuorumqError
from quorumq.v1.records_pb2 import Record
from tests.integration.backups import pull
from tests.integration.watching import until_none

JOBS = [b"job %d" % number for number in range(30)]


async def reject(client, queue, bodies):
    await client.routing.publish_many("", [Record(value=one, subject=queue) for one in bodies])
    pulled = await pull(client, queue, "queue", len(bodies), lease_ms=60_000)
    await client.settle([one.receipt for one in pulled], "dead_letter")


async def until_settled(client, queue):
    async def unsettled():
        (row,) = (await client.admin.describe_subscription(queue, "queue")).partitions
        return row.backlog_records + row.leased_records + row.dead_lettering_records

    await until_none(unsettled)


@asynccontextmanager
async def publishing(client, queue):
    """Publishes batches with dedup ids until the block ends, and yields the bodies."""
    sent, stop = [], asyncio.Event()

    async def is_refused(records):
        with suppress(QuorumqError):
            return any(
                one.HasField("error") for one in await client.routing.publish_many("", records)
            )
        return True

    async def publish():
        while not stop.is_set():
            numbers = range(len(sent), len(sent) + 5)
            records = [Record(value=b"%d" % n, subject=queue, dedup_id=str(n)) for n in numbers]
            await until_none(lambda: is_refused(records))  # noqa: B023
            sent.extend(record.value for record in records)
            await asyncio.sleep(0.1)

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(publish())
        yield sent
        stop.set()
