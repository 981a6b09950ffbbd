"""Starts a cluster at the oldest served machine version, and upgrades it during the traffic."""

import asyncio

from cluster import features
from tests.simulation.whole.ledger import now

_TRAFFIC_AFTERWARDS_S = 1.5  # Some features begin only then.


def prepare(world, random):
    has_own_faults = world.focus in ("sick_disks", "slow_disks")  # They replace `world.disturb`.
    if not world.has_faults or has_own_faults or world.skips("upgrades", random, 0.8):
        return
    world.upgraded.clear()
    for node in world.cluster.nodes.values():
        node.machine_version_max = features.SERVED_VERSION_MIN

    async def upgrade():
        await world.some_time(random, latest=0.5)
        for node in world.cluster.nodes.values():
            await (node.crash() if random.random() < 0.3 else node.stop())
            node.machine_version_max = features.MACHINE_VERSION
            node.start()
            await asyncio.sleep(random.uniform(0.2, 0.6))
        async with asyncio.timeout(30):
            while True:
                if (
                    await world.client.admin.get_cluster()
                ).machine_version == features.MACHINE_VERSION:
                    break
                await asyncio.sleep(0.2)
        world.facts["rolling upgrade"] += 1
        if "workers" in world.required:
            for machine in world.cluster.machines.values():
                machine.start(2)
            await world.cluster.until(world.cluster.are_workers_settled, "the added workers")
        if not world.becomes_read_only:
            world.ends_at = max(world.ends_at, now() + _TRAFFIC_AFTERWARDS_S)
        world.upgraded.set()

    world.disturb = upgrade
