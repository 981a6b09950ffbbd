"""Checks a backup, by reading all of it and by comparing it with its cluster."""

from __future__ import annotations

import asyncio
from array import array
from bisect import bisect_left
from itertools import chain

from node.base.rpc.fan_out import for_each
from node.cli.backup import inventory, manifest, packs, reader
from node.cli.backup.calls import BackupCalls
from node.cli.backup.errors import BackupDamaged
from node.cli.backup.manifest import FileSource, Manifest, Pack, TopicFiles
from node.cli.backup.transfer import TransferProgress
from node.v1.backup_pb2 import BackupCatalog

_AT_ONCE = 4
_SHOWN_PROBLEMS_MAX = 10


async def verify(
    store: FileSource,
    backup: Manifest,
    topics: list[TopicFiles],
    progress: TransferProgress,
    *,
    includes_packs: bool = True,
) -> set[int]:
    """Reads and checks the topics and packs. Raises BackupDamaged with the problems found.

    Returns the ids of the producers in the states of `topics`, which a restore needs.
    """
    await asyncio.to_thread(reader.read_catalog, store, backup)
    producer_ids: set[int] = set()
    problems: list[str] = []

    async def report(subject: str, error: BackupDamaged, *names: str) -> None:
        found = await asyncio.to_thread(_damaged_files, store, names)
        problems.extend(f"{subject}: {problem}" for problem in found or [error.message])

    async def check(item: tuple[TopicFiles, int]) -> None:
        topic, number = item
        files = topic.partitions[number]
        try:
            state = await asyncio.to_thread(reader.read_state, store, files)
            producer_ids.update(producer_id for producer_id, _ in state.producers.items())
            chunks = reader.read_batches(store, files, state.live_ranges())
            while (batches := await asyncio.to_thread(next, chunks, None)) is not None:
                progress.moved_bytes += sum(len(batch.batch) for batch in batches)
        except BackupDamaged as error:
            await report(f"{topic.name} partition {number}", error, *files.state, *files.chunks)
        progress.partitions_done += 1

    async def check_pack(pack: Pack) -> None:
        try:
            await asyncio.to_thread(_check_pack, store, pack)
        except BackupDamaged as error:
            await report(f"a pack of {pack.topics} topics", error, pack.rows, pack.instances)
        progress.partitions_done += pack.topics
        progress.moved_bytes += manifest.size_of(pack.instances)

    packed = (backup.packs or []) if includes_packs else []
    items = [(topic, number) for topic in topics for number in range(len(topic.partitions))]
    progress.begin("verifying", len(items) + sum(pack.topics for pack in packed))
    await for_each(items, check, _AT_ONCE)
    await for_each(packed, check_pack, _AT_ONCE)
    if problems:
        more = len(problems) - _SHOWN_PROBLEMS_MAX
        shown = sorted(problems)[:_SHOWN_PROBLEMS_MAX]
        if more > 0:
            shown.append(f"{more} more")
        raise BackupDamaged(f"backup {backup.backup_id} is damaged: {'; '.join(shown)}")
    return producer_ids


def _check_pack(store: FileSource, pack: Pack) -> None:
    for one in packs.read_pack(store, pack):
        unpacked = packs.Unpacked(store)
        (files,) = unpacked.add(one).partitions
        try:
            state = reader.read_state(unpacked, files)
            for _ in reader.read_batches(unpacked, files, state.live_ranges()):
                pass  # Reading the batches checks them.
        except BackupDamaged as error:
            raise BackupDamaged(f"{one.topic.name}: {error.message}") from error


def _damaged_files(store: FileSource, names: tuple[str, ...]) -> list[str]:
    """Describes every damaged file, so that an operator can replace them all at once."""
    problems = []
    for name in names:
        try:
            manifest.read_checked(store, name)
        except BackupDamaged as error:
            problems.append(error.message)
    return problems


async def compare(
    calls: BackupCalls, store: FileSource, backup: Manifest, catalog: BackupCatalog
) -> str:
    """Returns the cluster's id. If that is the backup's, raises BackupDamaged if the backup lacks
    something that the cluster had. Of a packed topic, only the presence is checked."""
    listed = {topic.number for topic in catalog.topics}
    shared = [topic.number for topic in catalog.topics if topic.is_shared]
    live = await calls.steady_catalog(lambda _: calls.topic_rows(numbers=shared))
    if live.cluster_id != backup.cluster_id:
        return live.cluster_id
    packed = (topic.number for topic in packs.packed_topics(store, backup))
    saved = array("Q", await asyncio.to_thread(sorted, chain(listed, packed)))

    def is_saved(number: int) -> bool:
        at = bisect_left(saved, number)
        return at < len(saved) and saved[at] == number

    for topic in live.rows.topics:
        # This leaves out a packed topic that has since moved to a group of its own.
        topic.is_hidden |= topic.number not in listed and is_saved(topic.number)
    inventory.check_against_cluster(backup, catalog, live.rows)
    if live.shared_factor:
        async for page in calls.shared_topics():
            inventory.check_shared_against_cluster(backup, catalog, page, is_saved)
    return live.cluster_id
