"""Compares a backup with the cluster that it was made of."""

from __future__ import annotations

import asyncio
from array import array
from bisect import bisect_left
from itertools import chain

from node.cli.backup import inventory, packs
from node.cli.backup.calls import BackupCalls
from node.cli.backup.manifest import Manifest
from node.cli.backup.store import BackupStore
from node.v1.backup_pb2 import BackupCatalog


async def compare(
    calls: BackupCalls, store: BackupStore, backup: Manifest, catalog: BackupCatalog
) -> str:
    """Returns the cluster's id, and has compared nothing unless that is the backup's. Raises
    BackupDamaged. Of a packed topic, only its presence is checked."""
    listed = {topic.number for topic in catalog.topics}
    shared = [topic.number for topic in catalog.topics if topic.is_shared]
    live = await calls.steady_catalog(lambda _: calls.topic_rows(numbers=shared))
    if live.cluster_id != backup.cluster_id:
        return live.cluster_id
    packed = (topic.number for topic in packs.packed_topics(store, backup))
    saved = array("Q", await asyncio.to_thread(sorted, chain(listed, packed)))

    def is_saved(number: int) -> bool:
        return (at := bisect_left(saved, number)) < len(saved) and saved[at] == number

    for topic in live.rows.topics:
        # This leaves out a packed topic that has since moved to a group of its own.
        topic.is_hidden |= topic.number not in listed and is_saved(topic.number)
    inventory.check_against_cluster(backup, catalog, live.rows)
    if live.shared_factor:
        async for page in calls.shared_topics():
            inventory.check_shared_against_cluster(backup, catalog, page, is_saved)
    return live.cluster_id
