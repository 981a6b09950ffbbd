"""Keeps the plain topics of some runs dedicated, and moves a queue out of its shared group."""

from quorumq.errors import QuorumqError


def prepare(world, random):
    if not world.required and random.random() < 0.15:
        world.layout.may_share = False


async def operate(world, random):
    if not world.layout.queues or world.skips("placements", random, 0.5):
        return
    await world.some_time(random)
    name = random.choice(world.layout.queues).name
    topic = (await world.some_node(random)).broker.catalog.topic_by_name(f"default/{name}")
    if topic is not None and topic.is_shared:
        with world.tolerating(QuorumqError):
            await world.client.admin.alter_topic(name, placement="dedicated")
            world.facts["moved out of a shared group"] += 1
            world.acted_on("placements", name)
