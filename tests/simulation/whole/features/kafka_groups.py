"""Abandons consumer groups, whose offsets must stay until they expire, and no longer."""

import asyncio
from contextlib import suppress

from node.api.topics.groups import GroupRefused
from node.base.rpc.errors import RequestRefused
from quorumq.errors import QuorumqError
from tests.simulation.groups.harness import (
    SimulatedMember,
    coordinator_for,
    coordinator_of,
    shard_of,
)
from tests.simulation.whole.ledger import now

_EXPIRY_S = 12


async def operate(world, random):
    await asyncio.gather(_place(world, random), _abandon(world, random))


async def _place(world, random):
    """Moves the groups from the controller to their partitions, amid the faults."""
    await world.some_time(random, latest=0.5)
    with world.tolerating(GroupRefused, RequestRefused, TimeoutError):
        async with asyncio.timeout(10):
            await coordinator_for(world.cluster, node_id=(await world.some_node(random)).node_id)
        world.facts["group coordinators placed"] += 1


async def _abandon(world, random):
    # On the other topics, a group would hold back the records that their queue has settled.
    queues = [q for q in world.layout.queues if q.kind == "subscription" and q.role == "work"]
    if not queues or random.random() < 0.6:
        return
    name = random.choice(queues).name
    topic, groups = f"default/{name}", ["kept"]
    if random.random() < 0.3:
        with world.tolerating(QuorumqError):
            await world.client.admin.create_subscription(
                name, "expiring", kind="stream", idle_expiry_ms=_EXPIRY_S * 1000
            )
            groups.append("expiring")
    for group in groups:
        await world.some_time(random, latest=0.5)
        began_at, member = now(), SimulatedMember(world.cluster, group, topic)
        if await _commit(world, member):
            world.facts["group abandoned"] += 1
            world.acted_on("kafka_groups", name)
            check = _check_kept if group == "kept" else _check_expiry
            world.after_drain.append(lambda c=check, m=member, at=began_at: c(world, m, at))


async def _commit(world, member):
    member.node_id = coordinator_of(world.cluster, member.group)
    if not member.node_id or not world.cluster.nodes[member.node_id].is_listening:
        return False
    shard = _shard_if_any(world, member)
    try:
        async with asyncio.timeout(10):  # A node that crashes never answers.
            await member.commit(7)
    except (GroupRefused, RequestRefused, TimeoutError) as error:
        # `_place` changes the coordinator without any fault.
        if world.has_faults or _shard_if_any(world, member) == shard:
            world.tolerate(error)
        return False
    return True


def _shard_if_any(world, member):
    """Returns None until the first request for any group has created the shards."""
    try:
        return shard_of(world.cluster, member.group)
    except GroupRefused:
        return None


async def _offsets(member):
    async with asyncio.timeout(30):
        while True:
            member.node_id = coordinator_of(member.cluster, member.group)
            with suppress(GroupRefused):
                if member.node_id:
                    return list((await member.committed()).values())
            await asyncio.sleep(0.1)


async def _check_kept(world, member, _committed_at):
    member.cluster = world.cluster  # A standby may have taken over.
    if (found := await _offsets(member)) != [7]:
        world.violations.append(("group offset lost", f"{member.topics} has {found}"))


async def _check_expiry(world, member, committed_at):
    member.cluster = world.cluster
    for _ in range(3 * _EXPIRY_S):
        if not await _offsets(member):
            break
        await asyncio.sleep(1)
    else:
        world.violations.append(("group offset did not expire", f"{member.topics}"))
        return
    world.facts["group offset expired"] += 1
    if now() < committed_at + _EXPIRY_S:
        world.violations.append(("group offset expired early", f"{member.topics} at {now():.3f}"))
