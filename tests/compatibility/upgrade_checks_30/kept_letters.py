"""Queues that the release has left at machine version 28 keep dead letters under either leader."""

from tests.compatibility.dead_letters import JOBS, reject
from tests.integration.watching import in_sync, until_none

LEADERS = {"kept.new": 1, "kept.old": 2}


async def check(cluster, client):
    async def reject_and_expect(name, kept):
        async def has_other_count():
            return (await client.routing.get_queue(name)).account.kept_dead_letters != kept

        await reject(client, name, JOBS[:5])
        await until_none(has_other_count)

    for name in LEADERS:
        await client.routing.declare_queue(name)
    yield
    for name, node_id in LEADERS.items():
        await in_sync(client, name)
        await client.admin.transfer_leader(name, 0, to_node_id=node_id)
        await reject_and_expect(name, kept=5)
    yield
    for name in LEADERS:
        await reject_and_expect(name, kept=10)
