"""Backups fail clearly during a rolling upgrade to machine version 6, and work after it."""

import pytest

from node.base.rpc import backup_methods
from node.cli.backup.calls import BackupCalls
from node.local_cluster import LocalCluster
from node.v1 import backup_pb2 as pb
from node.v1.catalog_pb2 import Topic
from quorumq import connect
from quorumq.errors import FeatureNotEnabled
from tests.compatibility.test_upgrade import outdated, upgrade
from tests.integration.backups import contents, create, produce, restore
from tests.integration.watching import until_none


@pytest.mark.exhaustive
async def test_old_data_can_be_backed_up_once_all_nodes_are_upgraded(release, tmp_path):
    async with (
        LocalCluster(environment=release("5c4ed57").environment) as cluster,
        await connect(cluster.servers) as client,
    ):
        await client.admin.create_topic("load", partitions=3)
        await produce(client, "load", [b"%d" % number for number in range(50)])
        with pytest.raises(FeatureNotEnabled, match="all nodes must run"):
            await create(client, tmp_path)
        await upgrade(cluster, client, 1)
        async with await connect(cluster.nodes[1].client_endpoint) as upgraded:
            await upgraded.admin.transfer_leader("load", 0, to_node_id=2)
            with pytest.raises(FeatureNotEnabled):
                await create(upgraded, tmp_path)
            topic = Topic(name="default/copy", partitions=1, replication_factor=1)
            request = pb.BeginRestoreRequest(backup_id="any", topic=topic)
            with pytest.raises(FeatureNotEnabled):
                await BackupCalls(upgraded).call(backup_methods.BEGIN_RESTORE, request)
        assert not list(tmp_path.glob("backups/*"))
        for node_id in (2, 3):
            await upgrade(cluster, client, node_id)
        await until_none(lambda: outdated(cluster, client))
        await create(client, tmp_path)
        await restore(client, tmp_path, {"load": "copy"})
        assert await contents(client, "copy") == await contents(client, "load")
