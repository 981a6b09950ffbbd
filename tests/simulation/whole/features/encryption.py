"""Encrypts the nodes of some runs, from their first start or from their first restart."""

import asyncio


def prepare(world, random):
    world.cluster.violations = world.violations
    if random.random() < 0.25:
        world.cluster.first_encrypted_run = random.choice([1, 2]) if world.has_faults else 1


async def operate(world, random):
    """Seals the values from before a restart beside the traffic, as a node does."""
    cluster, cursors = world.cluster, {}  # by engine
    while cluster.first_encrypted_run and world.is_running:
        for engine in (one.engine for one in cluster.brokers() if one.engine.is_encrypted):
            if engine not in cursors:
                world.facts["encrypted node"] += 1
            if (cursor := cursors.setdefault(engine, b"")) is not None:
                cursors[engine], _ = engine.seal_clear_values(cursor)
                engine.cipher.has_clear_text &= cursors[engine] is not None
        await asyncio.sleep(random.uniform(0.0, 0.5))
