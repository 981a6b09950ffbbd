"""Uses STOMP queues with `auto-delete`, which must last exactly as long as their consumers."""

import asyncio

from tests.simulation.stomp.client import StompFailure
from tests.simulation.whole.features.stomp import connected

_NAMES = ("session-a", "session-b")
_SETTINGS = {"auto-delete": "true"}


async def operate(world, random):
    await world.upgraded.wait()
    if random.random() < 0.6:
        return
    # A queue waits for a first consumer if a fault has kept one from attaching, and for a new one
    # after a promotion. It then stays unless it expires.
    may_stay = world.has_faults or world.changes_site
    settings = {**_SETTINGS, "x-expires": 20_000} if may_stay else _SETTINGS
    world.after_drain.append(lambda: _check_deleted(world))
    for _ in world.rounds(random):
        destination, value = f"/queue/{random.choice(_NAMES)}", world.name("reply").encode()
        with world.tolerating(StompFailure, TimeoutError):
            async with connected(world, random) as client:
                await client.subscribe(destination, **settings)
                async with connected(world, random) as sender:
                    await sender.publish(destination, value, **settings)
                async with asyncio.timeout(5):
                    while (await client.take())[0].body != value:
                        pass
                world.facts["delivered by a queue with auto-delete"] += 1
                world.acted_on("session_queues", destination.removeprefix("/queue/"))
                if random.random() < 0.5:
                    await client.call("DISCONNECT")
        await world.pause(random)


async def _check_deleted(world):
    def are_gone():
        catalogs = [broker.catalog for broker in world.cluster.brokers()]
        return not any(one.topic_by_name(f"default/{name}") for one in catalogs for name in _NAMES)

    await world.cluster.until(are_gone, "deletion of the session queues", within_s=90)
