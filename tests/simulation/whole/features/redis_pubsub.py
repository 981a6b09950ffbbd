"""Publishes to Redis channels whose subscribers come and go on any node.

A subscriber gets each publisher's messages in order and at most once. Without faults, it gets all
that were published after its confirmation, and PUBLISH counts it.
"""

import asyncio
import itertools
from contextlib import closing

from cluster.tasks import TaskGroup
from tests.simulation.redis.harness import ErrorReply, RedisCluster
from tests.simulation.whole.ledger import now

_FORMS = (("SUBSCRIBE", "PUBLISH"), ("PSUBSCRIBE", "PUBLISH"), ("SSUBSCRIBE", "SPUBLISH"))


async def operate(world, random):
    if random.random() < 0.6 and world.focus != "redis_pubsub":
        return
    while world.is_running:
        with world.tolerating(ErrorReply, ConnectionError):
            await _round(world, random, world.name("channel"), *random.choice(_FORMS))
        await asyncio.sleep(0.3)


async def _connect(world, random):
    return closing(RedisCluster.connect(world.cluster, (await world.some_node(random)).node_id))


async def _round(world, random, channel, subscribe, publish):
    counts = {}  # by publisher and number

    async def send(name, client):
        numbers = itertools.count()
        with world.tolerating(ErrorReply, ConnectionError):
            for _ in range(3):
                keys = [(name, next(numbers)) for _ in range(random.randint(1, 8))]
                commands = [[publish, channel, b"%d %d" % key] for key in keys]
                replies = await random.choice([client.pipeline, client.multi])(*commands)
                counts.update(zip(keys, replies, strict=True))
                await asyncio.sleep(random.uniform(0, 0.1))

    with (
        await _connect(world, random) as listener,
        await _connect(world, random) as first,
        await _connect(world, random) as second,
    ):
        # The other nodes then learn that the listener's node has no subscribers.
        await first.call(publish, f"{channel}:unheard", "")
        await listener.call(subscribe, channel)
        is_joining = world.facts["nodes joining"]
        async with TaskGroup("publishers") as tasks:
            for name, client in enumerate((first, second)):
                tasks.start(send(name, client), name=str(name))
        listener.write(b"QUIT\r\n")
        await world.cluster.until(lambda: listener.is_closed, "end of a subscriber")
    pushes = listener.pushes()
    received = [tuple(map(int, one[-1].split())) for one in pushes if one != "OK"]
    world.facts["Pub/Sub message received"] += len(received)
    if received:
        world.acted_on("redis_pubsub", channel)
    for name in (0, 1):
        numbers = [number for sender, number in received if sender == name]
        _require(world, numbers == sorted(set(numbers)), "repeated or out of order", numbers)
    if pushes[-1:] == ["OK"]:
        missing = [key for key, count in counts.items() if count and key not in received]
        _require(world, not missing, "counted but not delivered", missing)
    if not world.has_faults:
        _require(world, counts.keys() == set(received), "not delivered", received)
    # PUBLISH does not wait for the count of a new member that it has not heard from yet.
    if not (world.has_faults or is_joining):
        _require(world, set(counts.values()) == {1}, "not counted", counts)


def _require(world, condition, rule, what):
    if not condition:
        world.violations.append((f"Redis Pub/Sub: {rule}", f"{what} at {now():.3f}"))
