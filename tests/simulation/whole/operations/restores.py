"""Restores topics and queues under other names, beside their originals."""

import asyncio
import tempfile
from pathlib import Path

from node.cli.backup.errors import BackupFailed
from node.cli.backup.packs import packed_topics
from node.store.objects.folder import FolderStore
from quorumq.errors import QuorumqError
from tests.integration import backups
from tests.simulation.whole.ledger import now
from tests.simulation.whole.operations.shop import PAYMENTS


class Restores:
    """A copy must receive nothing. The ledgers notice whatever it sends to a live queue."""

    def __init__(self, application):
        self._shop = application
        self._site = application.site
        self._taken_at = {}  # by the name of the copy

    async def run(self, random):
        world = self._site.world
        for _ in range(random.choice([0, 1, 1, 2])):
            await asyncio.sleep(random.uniform(0.5, 4.0))
            with (
                tempfile.TemporaryDirectory(prefix="quorumq-simulation-") as folder,
                world.tolerating(BackupFailed, QuorumqError),
            ):
                await self._copy(random, Path(folder))

    async def _copy(self, random, folder):
        site, world = self._site, self._site.world
        backup, _ = await backups.create(site.client, folder)
        taken_at = now()
        stored = {one.name for one in (*backup.topics, *packed_topics(FolderStore(folder), backup))}
        used = [one.topic for one in self._shop.subscribers]
        used += [*(one.name for one in world.layout.queues), *self._taken_at, PAYMENTS]
        names = [name for name in dict.fromkeys(used) if f"default/{name}" in stored]
        for name in random.sample(names, min(3, len(names))):
            copy = world.name("copy").replace("#", "-")
            await backups.restore(site.client, folder, {name: copy})
            self._taken_at[copy] = taken_at
            world.acted_on("operator", name, copy)
            world.facts["operator: restored under another name"] += 1

    async def check(self):
        site = self._site
        for copy, taken_at in self._taken_at.items():
            later = [one for one in await site.values(copy) if self._shop.sent_at(one) > taken_at]
            site.require(not later, "copy receives live messages", f"{copy} has {later[:3]}")
