"""Runs scenarios with schedules on a simulated cluster, through the Python client."""

import asyncio

from cluster.controller.model import CONTROLLER_GROUP_ID
from tests.conformance.delivery_backends import with_client

with_schedules = with_client(nodes=1, until_s=3_600)


async def read(client, topic):
    async with client.reader(topic, follow=False) as reader:
        return [record async for record in reader]


async def numbers(client, topic, schedule_id=None):
    """Returns the sorted numbers of the stored occurrences."""
    found = (record.header_map for record in await read(client, topic))
    return sorted(
        one["schedule-occurrence"] for one in found if schedule_id in (None, one["schedule-id"])
    )


async def listed(client, condition, *, within_s=120):
    """Returns the schedules once they meet the condition."""
    async with asyncio.timeout(within_s):
        while not condition(found := await client.schedules.list_schedules(namespace=None)):  # noqa: ASYNC110
            await asyncio.sleep(0.2)
    return found


async def finished(client, **options):
    await listed(client, lambda found: not found, **options)


async def timing_node(cluster):
    """Returns the node that leads the controller."""

    def leaders():
        return [
            node
            for node in cluster.nodes.values()
            if node.is_up
            and (group := node.broker.cluster.host.groups.get(CONTROLLER_GROUP_ID))
            and group.is_leader
        ]

    await cluster.until(leaders, "leader of the controller")
    return leaders()[0]
