"""Checks that a new message group goes to the consumer that owns the fewest.

The queue is provisioned with default settings, and its consumers always have room. Messages name
their group by a header, or through STOMP. The rule is judged only if the leader stays.
"""

import asyncio
from contextlib import AsyncExitStack
from itertools import count

from quorumq import RecordOptions, methods
from quorumq.v1.queues_pb2 import DeclareQueueRequest
from tests.simulation.whole.features.amqp import open_channel
from tests.simulation.whole.features.stomp import connected

_QUEUE = "shares"
_SETTLE_S = 0.3  # for credit to reach the leader, or a message its consumer


async def operate(world, random):
    if world.has_faults or world.becomes_read_only:
        return
    if world.skips("group_shares", random, 0.5):
        return
    config = {"priority_max": random.choice([None, 9])}
    request = DeclareQueueRequest(name=_QUEUE, config=config)
    await world.client.connection.call(methods.DECLARE_QUEUE, request, timeout_s=30)
    epoch = await _leader_epoch(world)
    async with AsyncExitStack() as stack:
        stomp = await stack.enter_async_context(connected(world, random))
        channels, owners, names = [], {}, (f"g{n}" for n in count())
        for joining in (2, 1):  # The late consumer gets all new groups until it has caught up.
            for _ in range(joining):
                channels.append(await stack.enter_async_context(open_channel(world, random)))
                await channels[-1].consume(_QUEUE)
            await asyncio.sleep(_SETTLE_S)
            for _ in range(random.choice([3, 6])):
                group = next(names)
                for one in (group, *random.sample(list(owners), min(2, len(owners)))):
                    await _send(world, random, stomp, one)
                await asyncio.sleep(_SETTLE_S)
                if await _leader_epoch(world) != epoch or world.facts["short clock jump"]:
                    return
                await _judge(world, channels, owners, group)


async def _leader_epoch(world):
    return (await world.client.admin.describe_topic(_QUEUE)).partitions[0].leader.leader_epoch


async def _send(world, random, stomp, group):
    priority = random.choice([4, 4, 0, 9])
    if random.random() < 0.5:
        fields = {"destination": f"/queue/{_QUEUE}", "JMSXGroupID": group, "priority": priority}
        await stomp.answer(stomp.request("SEND", group.encode(), **fields))
    else:
        options, headers = RecordOptions(priority=priority), {"JMSXGroupID": group}
        await world.client.send(_QUEUE, group.encode(), headers=headers, options=options)


async def _judge(world, channels, owners, new_group):
    shares = [list(owners.values()).count(channel) for channel in channels]
    for channel in channels:
        for content in await channel.take(len(channel.pending())):
            channel.ack(content.delivery_tag)
            if owners.setdefault(group := content.body.decode(), channel) is not channel:
                world.violations.append(("group moved", f"{group} of the provisioned queue"))
    if new_group not in owners:
        world.violations.append(("new group starves", new_group))
    elif (share := shares[channels.index(owners[new_group])]) > min(shares):
        text = f"{new_group} went to a consumer with {share} groups, among {shares}"
        world.violations.append(("new group not to the fewest", text))
    world.facts["provisioned queue: new group"] += 1
    world.acted_on("group_shares", _QUEUE)
