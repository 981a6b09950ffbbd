"""A backup does not depend on how many workers the nodes have."""

import pytest

from tests.integration.backups import contents
from tests.simulation.backup.harness import drain, with_backups


@pytest.mark.exhaustive
def test_a_backup_is_restored_into_clusters_with_other_numbers_of_workers():
    sent = [b"%d" % number for number in range(8)]

    async def scenario(scene):
        admin = scene.client.admin
        await admin.create_topic("jobs", partitions=4)
        await admin.create_subscription("jobs", "queue", kind="queue")
        for number, value in enumerate(sent):
            await scene.client.send("jobs", value, partition=number % 4)
        before = await contents(scene.client, "jobs")
        await scene.create()
        for workers in (1, 3):
            async with scene.restored(nodes=2, workers=workers) as client:
                assert await contents(client, "jobs") == before
                assert sorted(await drain(client, "jobs")) == sent
                partitions = (await client.admin.describe_topic("jobs")).partitions
                assert all([one.node_id for one in p.replicas] == [1, 2] for p in partitions)
                used = {one.worker for p in partitions for one in p.replicas}
                assert used == set(range(workers))

    with_backups.run(scenario, nodes=2, workers=2)
