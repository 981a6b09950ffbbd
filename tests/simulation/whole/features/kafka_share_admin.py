"""Configures a share group and sets its start offset, both of which must outlast every fault."""

import asyncio

from quorumq.errors import QuorumqError
from tests.simulation.kafka.share_admin import ShareAdmin

_TOPIC = "parked"


async def operate(world, random):
    await world.upgraded.wait()
    if not world.focus and random.random() < 0.7:
        return
    await world.some_time(random, latest=0.5)
    group = ShareAdmin(world.cluster, _TOPIC)
    with world.tolerating(QuorumqError, ConnectionError, TimeoutError):
        async with asyncio.timeout(20):
            await world.client.admin.create_topic(_TOPIC)
            for value in (b"a", b"b"):
                await world.client.send(_TOPIC, value)
            # In either order, the queue must end up with the limit.
            steps = group.reset(1, topic=_TOPIC), group.configure(share_delivery_count_limit=3)
            answers = await asyncio.gather(*steps, return_exceptions=True)
        if answers == [["NONE"], "NONE"]:
            world.facts["share group parked"] += 1
            world.acted_on("kafka_share_admin", _TOPIC)
            world.after_drain.append(lambda: _check(world))
        else:
            world.tolerate(answers)


async def _check(world):
    group = ShareAdmin(world.cluster, _TOPIC)
    async with world.connect() as client:
        queue = await client.admin.describe_subscription(_TOPIC, _TOPIC)
    found = (
        queue.subscription.config.failed_attempts_max,
        await group.configs(),
        await group.offsets(),
    )
    if found != (3, {"share.delivery.count.limit": "3"}, [(1, 1)]):
        world.violations.append(("share group changed", f"{found}"))
