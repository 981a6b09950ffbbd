"""A node of the release gets what it expects from the leader of a partition that is upgraded."""

from node.cli.framework.impacts import alteration_impact
from quorumq import connect
from tests.integration.watching import in_sync
from tests.simulation.consume.move_harness import backlog, finished, move_request

TOPIC, TARGET = "led", "led.target"
LEADERS = 2, 1  # by partition; the leader of the first coordinates a redrive


async def _check_preview(old):
    alteration = {
        "name": TOPIC,
        "config": {"compaction": True},
        "update_mask": {"paths": ["compaction"]},
    }
    impact = await alteration_impact(old, topic=alteration)
    assert not impact.incomplete_resources, impact


async def _check_selective_move(old):
    request = move_request(TOPIC, "q", to=(TARGET, "queue"), at=[0])
    request.selection.records[0].partition = 1
    assert (await finished(old, request)).steps_done == 1


async def check(cluster, client):
    await client.admin.create_topic(TOPIC, partitions=len(LEADERS))
    await client.admin.create_subscription(TOPIC, "q", kind="queue")
    await client.routing.declare_queue(TARGET)
    for value in b"selected", b"other":
        await client.send(TOPIC, value, partition=1)
    yield
    await in_sync(client, TOPIC)
    for partition, node_id in enumerate(LEADERS):
        await client.admin.transfer_leader(TOPIC, partition, to_node_id=node_id)
    async with await connect(cluster.nodes[2].client_endpoint) as old:
        await _check_preview(old)
        await _check_selective_move(old)
    yield
    assert await backlog(client, TARGET) == [b"selected"]
    assert await backlog(client, TOPIC, "q") == [b"other"]
