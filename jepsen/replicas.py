"""What a cluster has to repair by itself: partitions get back all of their replicas."""

from __future__ import annotations

import asyncio

import quorumq
from jepsen.cluster import NodeFailed, TestedCluster

WHOLE_TIMEOUT_S = 180.0
_ASK_AGAIN_S = 0.5


async def wait_whole(cluster: TestedCluster) -> None:
    """Until every partition has as many replicas as its topic wants, and none lacks a record.
    Raises NodeFailed when that takes too long."""
    # Leaders still report a node as in sync just after it was killed.
    await cluster.wait_ready(cluster.nodes)
    lacking = ["nobody was asked"]
    try:
        async with asyncio.timeout(WHOLE_TIMEOUT_S):
            while lacking:
                try:
                    lacking = await _lacking(cluster)
                except quorumq.QuorumqError as error:
                    lacking = [str(error)]
                if lacking:
                    await asyncio.sleep(_ASK_AGAIN_S)
    except TimeoutError:
        raise NodeFailed(f"after {WHOLE_TIMEOUT_S} s: {'; '.join(lacking)}") from None


async def _lacking(cluster: TestedCluster) -> list[str]:
    lacking = []
    async with await cluster.connect_as_root() as client:
        for topic in await client.admin.list_topics():
            try:
                described = await client.admin.describe_topic(topic.name)
            except quorumq.errors.TopicNotFound:
                continue  # A workload has deleted it meanwhile.
            for partition in described.partitions:
                in_sync = sum(replica.in_sync for replica in partition.replicas)
                if not in_sync == len(partition.replicas) == topic.config.replication_factor:
                    of = f"{in_sync} of {len(partition.replicas)} replicas in sync"
                    lacking.append(f"{topic.name}/{partition.partition} has {of}")
    return lacking
