"""Backs up a simulated cluster while a test acts on it, and restores it into another."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from random import Random
from typing import Any

from node.cli.backup.create import BackupCreation
from node.cli.backup.manifest import Manifest
from node.cli.backup.restore import BackupRestore
from node.cli.backup.transfer import Pace, TransferProgress
from node.store.objects.store import StoredFile
from node.v1 import backup_pb2 as pb
from quorumq import Client
from tests.conformance.delivery_backends import ClusterBackend, with_client
from tests.integration.backups import Hook, HookedCalls
from tests.simulation.cluster import SimCluster


class DictStore:
    location = "memory"

    def __init__(self) -> None:
        self.data: dict[str, bytes] = {}

    def put(self, name: str, data: bytes) -> None:
        self.data[name] = data

    def get(self, name: str) -> bytes | None:
        return self.data.get(name)

    def files(self, folder: str) -> dict[str, StoredFile]:
        return {n: StoredFile(len(d), 0.0) for n, d in self.data.items() if n.startswith(folder)}

    def delete(self, name: str) -> None:
        self.data.pop(name, None)


class BackupScene:
    """Holds a cluster, a client of it, a store and the latest backup."""

    backup: Manifest
    left_out: list[str]

    def __init__(self, cluster: SimCluster, client: Client) -> None:
        self.cluster = cluster
        self.client = client
        self.store = DictStore()

    async def create(self, before: Hook | None = None, *, rate: int = 0) -> None:
        calls = HookedCalls(self.client, before)
        creation = BackupCreation(calls, self.store, Pace(rate), TransferProgress())
        self.backup = await creation.run()
        self.left_out = creation.left_out

    async def restore(
        self, client: Client, names: dict[str, str] | None = None, before: Hook | None = None
    ) -> list[str]:
        """Returns the warnings, and keeps the estimate in `impact`."""
        restore = BackupRestore(
            HookedCalls(client, before),
            self.store,
            self.backup,
            names={f"default/{old}": f"default/{new}" for old, new in (names or {}).items()},
            replication_factor=None,
            clears_retention=False,
            pace=Pace(0),
            progress=TransferProgress(),
        )
        await restore.run()
        self.impact = restore.impact
        return restore.warnings

    @asynccontextmanager
    async def restored(self, *, nodes: int = 1, workers: int = 1) -> AsyncIterator[Client]:
        """Yields a client of a new cluster that holds the latest backup."""
        cluster = SimCluster(Random(self.cluster.random.random()), nodes=nodes, workers=workers)
        await cluster.start()
        async with await ClusterBackend(cluster).connect() as client:
            await self.restore(client)
            yield client
        await cluster.close()

    async def topic_id(self, name: str) -> str:
        return (await self.client.admin.describe_topic(name)).topic.topic_id

    async def between(self, early: str, late: str, action: Callable[[], Awaitable[Any]]) -> Hook:
        """Returns a hook that acts after one topic's first copy and before another's capture."""
        early_id, late_id = await self.topic_id(early), await self.topic_id(late)
        is_copied, lock, has_acted = asyncio.Event(), asyncio.Lock(), False

        async def hook(request: Any) -> None:
            nonlocal has_acted
            if is_release(request) and request.place.topic_id == early_id:
                is_copied.set()
            elif is_capture(request) and request.place.topic_id == late_id:
                async with lock:
                    if not has_acted:
                        has_acted = True
                        await is_copied.wait()
                        await action()

        return hook


def is_capture(request: Any) -> bool:
    return isinstance(request, pb.CapturePartitionRequest)


def is_release(request: Any) -> bool:
    return isinstance(request, pb.InspectPartitionRequest) and request.releases_capture


def once(condition: Callable[[Any], bool], action: Callable[[], Awaitable[Any]]) -> Hook:
    """Returns a hook that acts before the first request that meets the condition."""
    waiting = [action]

    async def hook(request: Any) -> None:
        if waiting and condition(request):
            await waiting.pop()()

    return hook


@with_client(nodes=1, until_s=900).extend
async def with_backups(cluster, client):
    yield BackupScene(cluster, client)


async def drain(
    client: Client, topic: str, outcome: Any = "ack", name: str = "queue"
) -> list[bytes]:
    """Settles all that a queue delivers, and returns the values in the order of delivery."""
    values: list[bytes] = []
    while pulled := await client.pull(topic, name, 1_000, wait_ms=1_500):
        values += (one.record.value or b"" for one in pulled)
        await client.settle([one.receipt for one in pulled], outcome)
    return values
