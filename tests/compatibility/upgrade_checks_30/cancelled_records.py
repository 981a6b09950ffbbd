"""Records that the release has cancelled stay so, and their limit ends with the upgrade."""

from itertools import batched

from node.delivery.subscriptions.records import CANCELS_MAX
from node.partition.commands import OLD_CANCELLED_MAX
from tests.integration.watching import in_sync
from tests.simulation.consume.move_harness import backlog

QUEUE = "cancelling", "queue"
COUNT = OLD_CANCELLED_MAX + 10


async def check(cluster, client):
    async def cancel(offsets):
        for some in batched(offsets, CANCELS_MAX, strict=False):
            await client.admin.cancel_records(*QUEUE, [(0, offset) for offset in some])

    await client.routing.declare_queue(QUEUE[0])
    async with client.producer(QUEUE[0]) as producer:
        for number in range(COUNT):
            producer.send(b"%d" % number)
    await cancel(range(1, OLD_CANCELLED_MAX))
    yield
    await in_sync(client, QUEUE[0])
    await client.admin.transfer_leader(QUEUE[0], 0, to_node_id=1)
    await cancel([OLD_CANCELLED_MAX])
    yield
    await cancel(range(OLD_CANCELLED_MAX + 1, COUNT - 1))
    assert await backlog(client, *QUEUE) == [b"0", b"%d" % (COUNT - 1)]
