"""A follower of a shared group catches up from a node of another release, in both directions."""

import aio_pika
import pytest

from node.local_cluster import LocalCluster
from quorumq import connect
from tests.compatibility.releases import LATEST
from tests.integration.watching import in_sync

SETTINGS = {"checkpoint_entries_max": 10, "tail_bytes_max": "4KiB"}


@pytest.mark.exhaustive
async def test_a_shared_group_catches_up_between_releases(release):
    bodies = []

    async def publish(node):
        async with await aio_pika.connect(node.amqp_url) as connection:
            channel = await connection.channel()
            await channel.declare_queue("q", durable=True)
            for size in [100, 9_000] * 20:
                bodies.append(b"%d" % len(bodies) + b"." * size)
                await channel.default_exchange.publish(aio_pika.Message(bodies[-1]), "q")

    async def check_backlog(node):
        async with await aio_pika.connect(node.amqp_url) as connection:
            queue = await (await connection.channel()).get_queue("q")
            received = [(await queue.get(timeout=30)).body for _ in bodies]
        assert sorted(received) == sorted(bodies)

    old = release(LATEST).environment
    async with (
        LocalCluster(environment=old, settings=SETTINGS, amqp=True) as cluster,
        await connect(cluster.servers) as client,
    ):
        await publish(cluster.nodes[1])
        # The sender is the node of the previous step. The last step is a rollback.
        for node_id, environment in [(3, {}), (1, old), (2, {}), (3, {}), (3, old)]:
            node = cluster.nodes[node_id]
            await cluster.stop_node(node_id)
            await publish(cluster.nodes[node_id % 3 + 1])
            catch_ups = node.log_path.read_text().count("caught up to")
            node.environment = dict(environment)
            await cluster.restart(node_id)
            await in_sync(client, "q")
            assert node.log_path.read_text().count("caught up to") > catch_ups
            await client.admin.transfer_leader("$internal/shared", 0, to_node_id=node_id)
            await check_backlog(node)
