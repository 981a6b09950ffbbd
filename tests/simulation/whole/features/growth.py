"""Adds partitions to a topic during the traffic, and may set its key hash."""

from quorumq.errors import QuorumqError
from tests.simulation.whole.ledger import now


async def operate(world, random):
    if random.random() < 0.6:
        return
    await world.some_time(random)
    queue = random.choice(
        [one for one in world.layout.queues for _ in range(1 + 2 * one.is_ordered)]
    )
    queue.partitions += 1
    queue.has_grown, queue.growth_began_at = True, now()

    # Naming the default hash moves no key, but makes the producers switch as any change does.
    settings = random.choice([{}, {"key_hash": "quorumq"}])

    async def grow():
        await world.client.admin.alter_topic(
            queue.name, partitions=queue.partitions, allow_data_loss=True, **settings
        )

    # Repeating the call waits for a change whose outcome was unknown.
    world.before_drain.insert(0, grow)
    with world.tolerating(QuorumqError):
        await grow()
        world.facts["partitions added to a queue"] += 1
        world.acted_on("growth", queue.name)
