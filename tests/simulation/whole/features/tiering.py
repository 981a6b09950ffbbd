"""Offloads records to a store that is slow, fails or answers late.

In a run with a store, the topics of the other features are tiered too, so that their checks cover
queues, transactions, backups and mirrors on remote records.
"""

import asyncio
from dataclasses import replace

from cluster.tasks import TaskGroup
from node.log.tiering import collector, led
from node.store.replica import offloads
from tests.simulation.remote_store import SimRemoteStore, StoreFaults
from tests.simulation.whole.archives import Archive, local_retention
from tests.simulation.whole.remote_objects import RemoteObjects

# With these, a few records fill blocks and objects, and leave the cache. Sweeps follow at once.
LIMITS = (
    (offloads, "SEGMENT_BYTES", (300, 4_000, 16 << 20)),
    (offloads, "BLOCK_BYTES", (1, 500, 1 << 20)),
    (offloads, "_STEP_ROWS", (1, 200)),
    (led, "SMALL_OBJECT_INTERVAL_S", (0.0, 1.0)),
    (collector, "SWEEP_DELAY_S", (0.1, 1.0)),
    (collector, "SWEEP_PAUSE_S", (0.2, 2.0)),
    (collector, "GRACE_S", (0.5, 3.0)),
    (collector, "LATE_S", (6.0,)),  # No request takes effect later.
)
_STORE_FAULTS = {
    "slow": StoreFaults(delay_s=(0.05, 0.6)),
    "failing": StoreFaults(failure_rate=0.4),
    "late": StoreFaults(late_rate=0.4, timeout_s=0.5, late_s=4.0),
}


def prepare(world, random):
    chance = {"tiering": 1.0, "mirrors": 0.5, "": 0.25}.get(world.focus, 0.0)
    if "tiering" in world.required:
        chance = 1.0
    if random.random() >= chance:
        return
    cluster = world.cluster
    cluster.use_store(SimRemoteStore(world.fork_random()), [])
    cluster.options = replace(
        cluster.options,
        remote_cache_bytes=random.choice([1, 5_000, 1 << 20]),
        remote_grace_ms=random.choice([0, 4_000]),
        retention_interval_ms=random.choice([200, 1_000]),
    )
    objects = RemoteObjects(world)

    async def begin():
        await world.resources.enter_async_context(objects.watching())
        world.at_end.append(objects.check_at_end)
        await _tier_the_others(world, random)

    world.before_traffic.append(begin)


async def _tier_the_others(world, random):
    """A topic's own setting moves it out of its shared group, which a policy does not."""
    placement = random.choice([None, "dedicated"])
    settings = local_retention(random)
    await world.client.policies.set_policy(
        "tiered", "^(?!archive)", placement=placement, **settings
    )
    for queue in world.layout.queues:
        if not queue.is_compacted and random.random() < 0.8:
            await world.client.admin.alter_topic(queue.name, **local_retention(random))
    world.facts["tiering: runs"] += 1


async def operate(world, random):
    if world.cluster.remote is None:
        return
    async with TaskGroup("tiering") as tasks:
        if world.has_faults:
            tasks.start(_disturb_the_store(world, world.fork_random()), name="store")
        if world.becomes_read_only:
            return
        for _ in range(3 if world.focus == "tiering" else 1):
            tasks.start(_keep_archives(world, world.fork_random()), name="archives")


async def _keep_archives(world, random):
    while world.is_running:
        await Archive(world, random).run()


async def _disturb_the_store(world, random):
    store = world.cluster.remote
    while world.is_running:
        await asyncio.sleep(random.uniform(0.0, 1.5))
        fault = random.choice([*_STORE_FAULTS, "late", "down", "hanging", "refusing"])
        store.faults = _STORE_FAULTS.get(fault, StoreFaults())
        store.is_down, store.hangs = fault == "down", fault == "hanging"
        if fault == "refusing":
            store.refused = {random.choice(["put", "get", "delete", "files"])}
        world.facts[f"tiering: store {fault}"] += 1
        await asyncio.sleep(random.uniform(0.1, 1.5))
        store.heal()
