"""Checks that a backup can be restored, by reading all of it."""

from __future__ import annotations

import asyncio
from collections import deque

from node.base.rpc.fan_out import for_each
from node.cli.backup import manifest, packs, reader
from node.cli.backup.errors import BackupDamaged
from node.cli.backup.manifest import Manifest, Pack, TopicFiles
from node.cli.backup.store import BackupStore
from node.cli.backup.transfer import TransferProgress

_AT_ONCE = 4
_SHOWN_PROBLEMS_MAX = 10


async def verify(
    store: BackupStore,
    backup: Manifest,
    topics: list[TopicFiles],
    progress: TransferProgress,
    *,
    includes_packs: bool = True,
) -> set[int]:
    """Returns the ids of the producers that `topics` know. Raises BackupDamaged."""
    await asyncio.to_thread(reader.read_catalog, store, backup)
    producer_ids: set[int] = set()
    problems: list[str] = []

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
            found = await asyncio.to_thread(
                _damaged_files, store, (*files.state, *files.chunks)
            ) or [error.message]
            problems.extend(f"{topic.name} partition {number}: {problem}" for problem in found)
        progress.partitions_done += 1

    async def check_pack(pack: Pack) -> None:
        try:
            await asyncio.to_thread(_check_pack, store, pack)
        except BackupDamaged as error:
            found = await asyncio.to_thread(_damaged_files, store, (pack.rows, pack.instances))
            problems.extend(
                f"a pack of {pack.topics} topics: {one}" for one in found or [error.message]
            )
        progress.partitions_done += pack.topics
        progress.moved_bytes += manifest.size_of(pack.instances)

    packed = (backup.packs or []) if includes_packs else []
    items = [(topic, number) for topic in topics for number in range(len(topic.partitions))]
    progress.begin("verifying", len(items) + sum(pack.topics for pack in packed))
    await for_each(items, check, _AT_ONCE)
    await for_each(packed, check_pack, _AT_ONCE)
    if problems:
        more = len(problems) - _SHOWN_PROBLEMS_MAX
        shown = [*sorted(problems)[:_SHOWN_PROBLEMS_MAX], *([f"{more} more"] if more > 0 else [])]
        raise BackupDamaged(f"backup {backup.backup_id} is damaged: {'; '.join(shown)}")
    return producer_ids


def _check_pack(store: BackupStore, pack: Pack) -> None:
    for one in packs.read_pack(store, pack):
        unpacked = packs.Unpacked(store)
        (files,) = unpacked.add(one).partitions
        try:
            state = reader.read_state(unpacked, files)
            deque(reader.read_batches(unpacked, files, state.live_ranges()), 0)
        except BackupDamaged as error:
            raise BackupDamaged(f"{one.topic.name}: {error.message}") from error


def _damaged_files(store: BackupStore, names: tuple[str, ...]) -> list[str]:
    """Finds all of them, so that they can be replaced in one go."""
    problems = []
    for name in names:
        try:
            manifest.read_checked(store, name)
        except BackupDamaged as error:
            problems.append(error.message)
    return problems
