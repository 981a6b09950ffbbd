"""Helps tests to make and restore backups, and to compare what clusters hold."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

from node.cli.backup import reader
from node.cli.backup.calls import BackupCalls
from node.cli.backup.create import BackupCreation
from node.cli.backup.manifest import Manifest
from node.cli.backup.restore import BackupRestore
from node.cli.backup.transfer import Pace, TransferProgress
from node.cli.backup.upload import RestoredTopic
from node.store.objects.folder import FolderStore
from quorumq import Client

Hook = Callable[[Any], Awaitable[None]]


class Interruption(Exception):
    """Stands for the death of the command."""


class HookedCalls(BackupCalls):
    """Runs a test's code before each call, so that it can act at an exact step."""

    def __init__(self, client: Client, before: Hook | None = None) -> None:
        super().__init__(client)
        self._before = before

    async def call(self, method, request):
        if self._before is not None:
            await self._before(request)
        return await super().call(method, request)


async def create(client: Client, folder: Path, before: Hook | None = None) -> tuple[Manifest, int]:
    """Returns the backup and the number of bytes that it wrote."""
    calls = HookedCalls(client, before)
    creation = BackupCreation(calls, FolderStore(folder), Pace(0), TransferProgress())
    return await creation.run(), creation.written_bytes


async def restore(
    client: Client,
    folder: Path,
    names: dict[str, str] | None = None,
    *,
    backup_id: str | None = None,
    before: Hook | None = None,
) -> list[RestoredTopic]:
    store = FolderStore(folder)
    full_names = {f"default/{old}": f"default/{new}" for old, new in (names or {}).items()}
    return await BackupRestore(
        HookedCalls(client, before),
        store,
        reader.find_backup(store, backup_id, list(full_names)),
        names=full_names,
        replication_factor=None,
        clears_retention=False,
        pace=Pace(0),
        progress=TransferProgress(),
    ).run()


async def produce(client: Client, topic: str, values: list[bytes], **options: Any) -> None:
    async with client.producer(topic) as producer:
        for value in values:
            producer.send(value, **options)
            await producer.ready()


async def contents(client: Client, topic: str) -> list[tuple[Any, ...]]:
    """Returns all that a reader sees, in the order of partitions and offsets."""
    async with client.reader(topic, start="earliest", follow=False) as records:
        found = [
            (r.partition, r.offset, r.value, r.key, r.headers, r.timestamp_ms, r.append_time_ms)
            async for r in records
        ]
    return sorted(found, key=lambda record: record[:2])


async def values(client: Client, topic: str) -> list[bytes]:
    return [record[2] for record in await contents(client, topic)]


async def pull(client: Client, topic: str, name: str, count: int, **options: Any) -> list[Any]:
    """Waits until this many records have been pulled."""
    pulled: list[Any] = []
    async with asyncio.timeout(30):
        while len(pulled) < count:
            pulled += await client.pull(topic, name, count - len(pulled), wait_ms=500, **options)
    return pulled


async def eventually(condition: Callable[[], Awaitable[object]]) -> None:
    async with asyncio.timeout(30):
        while True:
            if await condition():
                return
            await asyncio.sleep(0.05)


async def has_records(client: Client, topic: str, count: int) -> None:
    async def has() -> bool:
        return len(await values(client, topic)) == count

    await eventually(has)
