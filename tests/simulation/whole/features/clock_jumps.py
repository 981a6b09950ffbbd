"""Moves the wall clocks of all nodes, in the ways that must not make any delay or TTL end early."""

import asyncio

_DAY_MS = 86_400_000


def _move(world, by_ms):
    world.clocks_ahead_ms += by_ms
    for node in world.cluster.nodes.values():
        if not node.parent_id:  # The workers of a node share its clock.
            node.clock.wall_offset_ms += by_ms


def prepare(world, random):
    """Starts a cluster with clocks that are ahead. Nodes that restart follow their correction."""
    if world.has_faults and random.random() < 0.3:
        _move(world, _DAY_MS)


async def operate(world, random):
    cluster = world.cluster
    is_ahead = min(node.clock.wall_offset_ms for node in cluster.nodes.values()) > (
        cluster.clock.wall_offset_ms + _DAY_MS // 2
    )
    if is_ahead:
        await world.some_time(random, latest=0.5)
        _move(world, -_DAY_MS)
        world.facts["clocks set back"] += 1
    elif not world.has_faults and random.random() < 0.5:  # A restart would follow the jump.
        jump_ms = random.choice([_DAY_MS, -_DAY_MS, 10_000])
        await world.some_time(random, latest=0.5)
        if world.facts["nodes joining"]:  # So would nodes that start.
            return
        _move(world, jump_ms)
        await asyncio.sleep(random.uniform(0.1, 2.0))
        _move(world, -jump_ms)
        world.facts["short clock jump"] += 1
