"""Changes the rate limit of catch-ups, moves and uploads during the traffic."""

from quorumq.errors import QuorumqError


async def operate(world, random):
    if random.random() < 0.7:
        return
    while world.is_running:
        await world.pause(random)
        with world.tolerating(QuorumqError):
            await world.client.admin.set_transfer_limit(random.choice([None, 0, 65_536]))
            world.facts["transfer limit changed"] += 1
