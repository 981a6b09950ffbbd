"""A deletion of records passes a waiting dead letter only once all replicas can apply that."""

from tests.compatibility.dead_letters import JOBS, reject
from tests.integration.backups import values
from tests.integration.watching import in_sync, until_none

QUEUE = "deleted.letters"


async def check(cluster, client):
    async def records_after_deletion():
        await client.admin.delete_records(QUEUE)
        return await values(client, QUEUE)

    await client.routing.declare_queue(QUEUE, dead_letter_exchange="missing")
    await reject(client, QUEUE, JOBS[:3])
    yield
    await in_sync(client, QUEUE)
    await client.admin.transfer_leader(QUEUE, 0, to_node_id=1)
    assert await records_after_deletion() == JOBS[:3]
    yield
    await until_none(records_after_deletion)
