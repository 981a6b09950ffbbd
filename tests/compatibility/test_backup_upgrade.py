"""The data of a release without backups can be backed up after the upgrade."""

import pytest

from node.local_cluster import LocalCluster
from quorumq import connect
from quorumq.errors import FeatureNotEnabled
from tests.compatibility.upgrading import upgrade_all
from tests.integration.backups import contents, create, produce, restore


@pytest.mark.exhaustive
async def test_old_data_can_be_backed_up_once_all_nodes_are_upgraded(release, tmp_path):
    async with (
        LocalCluster(environment=release("5c4ed57").environment) as cluster,
        await connect(cluster.servers) as client,
    ):
        await client.admin.create_topic("load", partitions=3)
        await produce(client, "load", [b"%d" % number for number in range(50)])
        with pytest.raises(FeatureNotEnabled):
            await create(client, tmp_path)
        assert not list(tmp_path.glob("backups/*"))
        await upgrade_all(cluster, client)
        await create(client, tmp_path)
        await restore(client, tmp_path, {"load": "copy"})
        assert await contents(client, "copy") == await contents(client, "load")
