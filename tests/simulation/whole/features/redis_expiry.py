"""Lets Redis streams of their own expire, and renews them at about their deadline."""

import asyncio
from contextlib import closing

from tests.simulation.redis.harness import ErrorReply, RedisCluster
from tests.simulation.whole.ledger import now


async def operate(world, random):
    if random.random() < 0.5:
        return
    while world.is_running:
        client = RedisCluster.connect(world.cluster, (await world.some_node(random)).node_id)
        # After a failure, a command may still take effect, so the next round has another key.
        with closing(client), world.tolerating(ErrorReply, ConnectionError):
            await _use(world, random, client, world.name("expiring"))
        await asyncio.sleep(0.3)


async def _use(world, random, client, key):
    stored = []
    for number in range(3):
        value = b"%d" % number
        await client.call("XADD", key, "*", "n", value)
        stored.append(value)
        found = [entry[1][1] for entry in await client.call("XRANGE", key, "-", "+")]
        _require(world, found == stored, "wrong entries after an expiry", key, found, stored)
        replies = await client.multi(["XADD", key, "*", "n", "last"], ["PEXPIRE", key, 150])
        if isinstance(replies, ErrorReply):
            if "unsupported command" in str(replies):  # The upgrade has not finished.
                return
            raise replies
        await asyncio.sleep(random.uniform(0.05, 0.25))
        world.acted_on("redis_expiry", key)
        if await client.call(*random.choice([("PERSIST", key), ("EXPIRE", key, 3_600)])):
            stored.append(b"last")
            world.facts["Redis key renewed"] += 1
            await asyncio.sleep(0.2)
        else:
            stored.clear()
            world.facts["Redis key expired"] += 1
        if not world.is_running:
            return
    await client.call("EXPIRE", key, 0)
    _require(world, not await client.call("EXISTS", key), "an expired key exists", key)


def _require(world, condition, rule, *what):
    if not condition:
        world.violations.append((f"Redis: {rule}", f"{what} at {now():.3f}"))
