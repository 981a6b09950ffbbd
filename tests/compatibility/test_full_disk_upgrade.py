"""A backlog of the previous release opens on a disk without a free byte, and gives it back."""

import os
import shutil

import pytest

from node.local_cluster import LocalCluster
from quorumq import connect
from tests.integration.disks import small_disk
from tests.integration.watching import until_none

BODY_BYTES = 256 << 10
COUNT = 48
SETTINGS = {"disk_free_bytes_min": "64MiB", "disk_ballast_bytes": 0}


@pytest.mark.exhaustive
async def test_a_backlog_with_ttls_survives_a_compaction_that_filled_the_disk(release, tmp_path):
    bodies = [os.urandom(BODY_BYTES) for _ in range(COUNT)]
    cluster = LocalCluster(
        1, base_dir=tmp_path, environment=release("caa75d83").environment, settings=SETTINGS
    )
    node = cluster.nodes[1]

    def free_bytes():
        return shutil.disk_usage(node.data_dir).free

    with small_disk(node.data_dir, megabytes=160):
        async with cluster, await connect(cluster.servers) as client:
            for name in "purged", "kept":
                await client.routing.declare_queue(name, placement="shared")
            for ttl_ms, body in enumerate(bodies, 3_600_000):
                for name in "purged", "kept":
                    await client.routing.publish("", body, routing_key=name, ttl_ms=ttl_ms)
            await cluster.stop_node(1)
            # That release leaves such a file if it dies while it rewrites the other queue's bodies.
            (node.data_dir / "engine/900000.blob").write_bytes(bytes(free_bytes()))
            node.environment = {}
            node.settings["disk_free_bytes_min"] = "160MiB"
            await cluster.restart(1)

            wanted_bytes = free_bytes() + 0.8 * COUNT * BODY_BYTES
            assert await client.routing.purge_queue("purged") == COUNT

            async def lacking_bytes():
                return max(0, wanted_bytes - free_bytes())

            await until_none(lacking_bytes)
            for body in bodies:
                (message,) = await client.pull("kept", "queue", 1)
                assert message.record.value == body
