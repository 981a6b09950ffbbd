"""The records that the release has left around a kept dead letter go after the upgrade."""

from tests.compatibility.dead_letters import JOBS
from tests.integration.backups import produce, pull, values
from tests.integration.watching import in_sync, until_none

QUEUE = "beside.letter"


async def check(cluster, client):
    async def keep_the_second():
        await produce(client, QUEUE, JOBS)
        pulled = await pull(client, QUEUE, "queue", len(JOBS), lease_ms=60_000)
        await client.settle([pulled.pop(1).receipt], "dead_letter")
        await client.settle([one.receipt for one in pulled], "ack")

    async def has_other_records():
        return await values(client, QUEUE) != [JOBS[1]] * 3

    await client.routing.declare_queue(QUEUE)
    await keep_the_second()
    yield
    await in_sync(client, QUEUE)
    await client.admin.transfer_leader(QUEUE, 0, to_node_id=1)
    await keep_the_second()
    yield
    await keep_the_second()
    await until_none(has_other_records)
