"""Lets the nodes of a run encrypt their data, and offload their topics to a shared folder."""

from __future__ import annotations

import secrets
from pathlib import Path

from jepsen.cluster import TestedCluster
from jepsen.hosts import CannotRun

# Records leave the disks so soon that lagging clients and the final reads need the store.
_LOCAL_RETENTION_MS = 500
_LOCAL_BYTES = 16 << 10  # By age alone, small objects would be rare.


def encrypt(cluster: TestedCluster, folder: Path) -> None:
    """Gives each node a key of its own, which outlives its data."""
    folder.mkdir()
    for node_id, node in cluster.nodes.items():
        (path := folder / f"{node_id}.key").touch(0o600)
        path.write_text(secrets.token_hex(32))
        node.settings["encryption_key_file"] = path


def use_remote_store(cluster: TestedCluster, folder: Path) -> None:
    folder.mkdir()
    for node in cluster.nodes.values():
        node.settings["remote_store"] = folder


async def tier_all_topics(cluster: TestedCluster) -> None:
    """Sets a policy, which skips compacted and shared topics."""
    async with await cluster.connect_as_root() as client:
        await client.policies.set_policy(
            "tiered",
            ".",
            local_retention_ms=_LOCAL_RETENTION_MS,
            local_retention_bytes=_LOCAL_BYTES,
        )


async def require_remote_records(cluster: TestedCluster) -> None:
    """Raises CannotRun if the run has proved nothing about tiering."""
    async with await cluster.connect_as_root() as client:
        for topic in await client.admin.list_topics():
            described = await client.admin.describe_topic(topic.name)
            if any(partition.remote_bytes for partition in described.partitions):
                return
    raise CannotRun("no topic has offloaded records")
