"""Takes a backup during the traffic, restores it into a second cluster, and audits that cluster."""

import asyncio
import tempfile
from pathlib import Path

from cluster.tasks import TaskGroup
from node.cli.backup import small_topics
from node.cli.backup.errors import BackupFailed
from node.cli.backup.packs import packed_topics
from node.cli.backup.transfer import TransferProgress
from node.cli.backup.verify import verify
from node.store.objects.folder import FolderStore
from quorumq.errors import QuorumqError
from tests.integration import backups
from tests.simulation.whole import successors
from tests.simulation.whole.environment import WholeCluster
from tests.simulation.whole.forwarding import Ring
from tests.simulation.whole.ledger import now
from tests.simulation.whole.world import World


def prepare_required(world, random):
    """Adds workers that forward jobs, whose shared queues are in packs in half of the runs."""
    world.ring = Ring(world)
    world.before_traffic.append(world.ring.create)
    if random.random() < 0.5:
        world.patch.setattr(small_topics, "LISTED_MAX", 0)


async def operate_required(world, _random):
    await world.ring.run()


async def operate(world, random):
    # A third cluster would make the runs with a standby too slow.
    if world.skips("backups", random, 0.9 if world.mirroring else 0.3):
        return
    with tempfile.TemporaryDirectory(prefix="quorumq-simulation-") as name:
        folder, taken = Path(name), None
        # A second backup reuses the files of the first.
        for _ in range(random.choice([1, 1, 1, 2])):
            await world.some_time(random, latest=0.6)
            with world.tolerating(BackupFailed, QuorumqError):
                taken = await _create(world, random, folder)
        if taken is None:
            return
        backup, ledger = taken
        await verify(FolderStore(folder), backup, backup.topics, TransferProgress())
        topics = [*backup.topics, *packed_topics(FolderStore(folder), backup)]
        names = {topic.name.removeprefix("default/") for topic in topics}
        if missing := [queue.name for queue in world.layout.queues if queue.name not in names]:
            world.violations.append(("topic missing from a backup", f"{missing}"))
            return
        world.acted_on("backups", *names)
        await _restore(world, random, folder, backup, ledger)


async def _create(world, random, folder):
    """Returns the manifest, and the ledger of a cluster that is restored from it."""
    began_at, pause_s = now(), random.choice([0.0, 0.3, 1.0, 1.0])

    async def pause(request):
        """Stands for the time that large partitions take, so that the captures lie far apart."""
        if world.is_running and hasattr(request, "place") and random.random() < 0.5:
            await asyncio.sleep(random.uniform(0.0, pause_s))

    backup, _ = await backups.create(world.client, folder, pause)
    world.facts["backups"] += 1
    return backup, world.ledger.restored(began_at, now())


async def _restore(world, random, folder, backup, ledger):
    cluster = WholeCluster(world.fork_random(), nodes=3 if random.random() < 0.1 else 1)
    cluster.take_after(world.cluster)
    restored = World(cluster, ledger, world.fork_random(), has_faults=random.random() < 0.25)
    try:
        await cluster.start()
        async with restored.connected():
            async with TaskGroup("restore") as tasks:
                if restored.has_faults:
                    tasks.start(_crash(restored, random), name="crash")
                await backups.restore(restored.client, folder, backup_id=backup.backup_id)
            if world.ring is not None:
                await world.ring.check(restored)
            state = await successors.drain(world, restored, random)
    finally:
        await cluster.close()

    async def judge():
        successors.judge(world, restored, state, "a restore")

    world.after_drain.append(judge)


async def _crash(world, random):
    await asyncio.sleep(random.uniform(0.0, 0.5))
    node = await world.some_node(random)
    await node.crash()
    node.start()
    world.facts["node crashed"] += 1
