"""Bits that change on the disk of a real node (invariant 13, rule R14)."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from cluster.controller.model import CONTROLLER_GROUP_ID
from node.local_cluster import LocalCluster
from node.store.storage import keys
from node.store.storage.folder import DataFolder, FolderLimits
from quorumq import connect
from tests.integration.load import WITHIN_S
from tests.integration.watching import until_none

RECORDS = 20_000
SOON_DEAD = {"dead_after_ms": 3_000}  # else a node that comes back empty waits for 30 s
RECORD_BYTES = 200


def flip_a_bit_of_the_largest(files: list[Path]) -> None:
    largest = max(files, key=lambda file: file.stat().st_size)
    content = bytearray(largest.read_bytes())
    content[len(content) // 2] ^= 1
    largest.write_bytes(content)


@pytest.mark.longer
async def test_a_damaged_log_is_set_aside_and_had_again_from_the_others(topic: str) -> None:
    async with (
        LocalCluster(settings=SOON_DEAD) as cluster,
        await connect(cluster.servers) as client,
    ):
        await client.admin.create_topic(topic)
        async with client.producer(topic) as producer:
            for _ in range(RECORDS):
                producer.send(os.urandom(RECORD_BYTES))
        node = cluster.nodes[2]
        await cluster.stop_node(2)
        await cluster.restart(2)  # which brings everything from the write-ahead log into files
        await cluster.stop_node(2)
        flip_a_bit_of_the_largest([*(node.data_dir / "engine").glob("*.blob")])
        await cluster.restart(2, timeout_s=WITHIN_S)

        async def lacking() -> str:
            if not (node.data_dir / "set-aside-1" / "reason.txt").exists():
                return "the damage was not noticed"
            (partition,) = (await client.admin.describe_topic(topic)).partitions
            in_sync = [replica.node_id for replica in partition.replicas if replica.in_sync]
            return "" if 2 in in_sync else f"node 2 is not in sync: {in_sync}"

        await until_none(lacking, within_s=WITHIN_S)
        assert node.is_running


async def test_a_node_whose_controller_replica_is_damaged_starts_anew() -> None:
    async with LocalCluster(settings=SOON_DEAD) as cluster:
        node = cluster.nodes[2]
        await cluster.stop_node(2)
        folder = DataFolder.open(node.data_dir, node_id=2, limits=FolderLimits())
        batch = folder.engine.new_batch()
        batch.put(keys.group_key(CONTROLLER_GROUP_ID, keys.LOG_META), b"no log meta")
        folder.engine.write(batch)
        await folder.engine.sync()
        folder.close()
        await cluster.restart(2, wait=False)

        async def goes_on() -> str:
            found = (node.data_dir / "set-aside-1" / "reason.txt").exists()
            return "" if found else "the damage was not noticed"

        await until_none(goes_on)
        assert node.is_running
