"""Restores the data directories of real nodes from copies that a rolling restart has taken."""

import shutil

import pytest

from node.local_cluster import LocalCluster
from quorumq import connect
from tests.integration.mirrors import values
from tests.integration.watching import until_none

pytestmark = pytest.mark.exhaustive


@pytest.mark.parametrize("workers", [1, 2])
async def test_all_nodes_continue_with_the_newest_copy(workers):
    sent = []
    async with LocalCluster(3, workers=workers) as cluster:
        async with connect(cluster.servers) as client:
            await client.admin.create_topic("dedicated", partitions=1)
            await client.admin.create_topic("shared", placement="shared")

            async def lagging():
                return [one for one in (await client.admin.get_cluster()).nodes if is_behind(one)]

            for node_id, node in cluster.nodes.items():
                sent.append(b"%d" % node_id)
                for topic in ("dedicated", "shared"):
                    await client.send(topic, sent[-1])
                await until_none(lagging)
                await cluster.stop_node(node_id)
                shutil.copytree(node.data_dir, cluster.base_dir / f"copy-{node_id}")
                await cluster.restart(node_id)
            await client.send("dedicated", b"after the copies")
        for node_id, node in cluster.nodes.items():
            cluster.kill(node_id)
            cluster.wipe(node_id)
            (cluster.base_dir / f"copy-{node_id}").rename(node.data_dir)
        for node_id in cluster.nodes:
            await cluster.restart(node_id, wait=False)
        await cluster.wait_ready()
        async with connect(cluster.servers) as client:
            for topic in ("dedicated", "shared"):
                await client.send(topic, b"restored")
                assert await values(client, topic) == [*sent, b"restored"]
        assert "has been restored from a copy" in cluster.nodes[1].log_path.read_text()
        assert "has been restored from a copy" not in cluster.nodes[3].log_path.read_text()


def is_behind(node):
    return node.under_replicated_partitions or node.out_of_sync_node_ids
