"""Creates a backup of a running cluster.

Partitions are captured at different times. A dead letter would be lost if it reached its new
partition after that one's capture, and left its old partition before that one's. A redriven record
travels the other way, so no order of captures is safe. The backup therefore ends with a check that
no partition has received either since its capture. If one has, the receiving partitions are
captured again, and accept no more until the check has passed.
"""

from __future__ import annotations

import asyncio
import hashlib
import secrets
import time
from contextlib import suppress
from datetime import UTC, datetime

from cluster.tasks import TaskGroup
from node.backup import manifest
from node.backup.calls import BackupCalls, ClusterCatalog
from node.backup.errors import BackupDamaged, BackupFailed
from node.backup.locks import locked
from node.backup.manifest import Manifest, TopicFiles
from node.backup.partition_copy import CopiedPartition, Destination, PartitionCopy
from node.backup.store import BackupStore
from node.backup.topology import durable_topology
from node.backup.transfer import Pace, TransferProgress, for_each
from node.metadata.object_model import NODE_KIND, QUEUE_KIND
from node.rpc import backup_methods as methods
from node.v1 import backup_pb2 as pb
from node.v1.catalog_pb2 import Topic
from quorumq.errors import QuorumqError, TopicNotFound

COPIES_AT_ONCE = 4
_CHECKS_AT_ONCE = 16
_ROUNDS_MAX = 10
_RENEW_HOLDS_EVERY_S = 10.0
_RELEASE_WITHIN_S = 5.0

_Place = tuple[str, int]  # a topic id and a partition


class BackupCreation:
    """Writes one backup. `written_bytes` is what the store did not have yet."""

    def __init__(
        self, calls: BackupCalls, store: BackupStore, pace: Pace, progress: TransferProgress
    ) -> None:
        self._calls = calls
        self._store = store
        self._pace = pace
        self._progress = progress
        self._destination = Destination(store, progress)
        self._copied: dict[_Place, CopiedPartition] = {}
        self._held: dict[_Place, None] = {}

    @property
    def written_bytes(self) -> int:
        return self._destination.written_bytes

    async def run(self) -> Manifest:
        began_at_ms = time.time_ns() // 1_000_000
        first = await self._calls.catalog(("topics",))
        async with locked(self._store, "create") as lock:
            await self._destination.load()
            await self._copy("copying", _places(_visible(first)), holds_letters=False)
            try:
                async with TaskGroup("letter holds") as tasks:
                    renewal = tasks.start(self._keep_holding(), name="renewal")
                    catalog = await self._settle_letters()
                    renewal.cancel()
            finally:
                with suppress(TimeoutError):  # Holds also lapse by themselves.
                    async with asyncio.timeout(_RELEASE_WITHIN_S):
                        await self._change_holds(pb.LETTER_HOLD_RELEASE)
            backup = await self._describe(catalog, began_at_ms)
            missing = backup.files() - await asyncio.to_thread(self._destination.intact_files)
            if missing:
                raise BackupDamaged(f"{min(missing)} disappeared during the backup; run it again")
            lock.check()
            await asyncio.to_thread(manifest.write_manifest, self._store, backup)
        return backup

    async def _copy(self, stage: str, places: list[_Place], *, holds_letters: bool) -> None:
        async def copy(place: _Place) -> None:
            if holds_letters:
                self._held[place] = None
            partition = PartitionCopy(self._calls, self._destination, self._pace, _message(place))
            with suppress(TopicNotFound):  # The next look at the catalog leaves the topic out.
                self._copied[place] = await partition.run(holds_letters=holds_letters)
            self._progress.partitions_done += 1

        self._progress.begin(stage, len(places))
        await for_each(places, copy, COPIES_AT_ONCE)

    async def _settle_letters(self) -> ClusterCatalog:
        """Returns the catalog once no partition has received letters since its capture."""
        for _ in range(_ROUNDS_MAX):
            catalog = await self._calls.catalog()
            topics = _visible(catalog)
            digests = await self._letter_digests(_places(topics))
            changed = {place for place, now in digests.items() if now != self._digest_of(place)}
            if not changed:
                return catalog
            # Partitions that have received letters before are likely to be next.
            again = changed | {p for p, now in digests.items() if now and p not in self._held}
            # A topic that was created during the backup joins it only because of its letters.
            new_ids = {place[0] for place in again if place not in self._copied}
            again.update(_places([topic for topic in topics if topic.topic_id in new_ids]))
            await self._copy("copying dead letters", sorted(again), holds_letters=True)
        raise BackupFailed(
            "UNAVAILABLE", "dead letters kept moving during the backup; run it again to continue"
        )

    def _digest_of(self, place: _Place) -> bytes:
        return self._copied[place].letters_digest if place in self._copied else b""

    async def _letter_digests(self, places: list[_Place]) -> dict[_Place, bytes]:
        digests: dict[_Place, bytes] = {}

        async def inspect(place: _Place) -> None:
            request = pb.InspectPartitionRequest(place=_message(place))
            with suppress(TopicNotFound):  # Its letters were deleted with it.
                response = await self._calls.call(methods.INSPECT_PARTITION, request)
                digests[place] = response.letters_digest

        await for_each(places, inspect, _CHECKS_AT_ONCE)
        return digests

    async def _keep_holding(self) -> None:
        while True:
            await asyncio.sleep(_RENEW_HOLDS_EVERY_S)
            await self._change_holds(pb.LETTER_HOLD_RENEW)

    async def _change_holds(self, hold: pb.LetterHold) -> None:
        """A hold only helps the check to pass, so a failure does no harm."""

        async def change(place: _Place) -> None:
            request = pb.InspectPartitionRequest(place=_message(place), hold=hold)
            with suppress(QuorumqError):
                await self._calls.call(methods.INSPECT_PARTITION, request)

        await for_each(list(self._held), change, _CHECKS_AT_ONCE)

    async def _describe(self, catalog: ClusterCatalog, began_at_ms: int) -> Manifest:
        """Stores the catalog of the topics that were copied, and returns the manifest."""
        topics = [t for t in _visible(catalog) if all(p in self._copied for p in _places([t]))]
        numbers = {topic.number for topic in topics}
        rows = pb.BackupCatalog()
        rows.CopyFrom(catalog.rows)
        del rows.topics[:], rows.subscriptions[:], rows.objects[:]
        del rows.exchanges[:], rows.bindings[:]
        rows.topics.extend(topics)
        rows.subscriptions.extend(s for s in catalog.rows.subscriptions if s.topic in numbers)
        topic_ids = {"", *(topic.topic_id for topic in topics)}
        subscription_ids = {"", *(row.subscription_id for row in rows.subscriptions)}
        rows.objects.extend(
            row
            for row in catalog.rows.objects
            if row.topic_id in topic_ids
            and row.subscription_id in subscription_ids
            and row.kind != NODE_KIND  # These describe the nodes of this cluster.
            and (row.topic_id or row.kind != QUEUE_KIND)  # These exist in a node's memory only.
        )
        exchanges, bindings = durable_topology(catalog.rows, subscription_ids)
        rows.exchanges.extend(exchanges)
        rows.bindings.extend(bindings)
        data = rows.SerializeToString(deterministic=True)
        name = manifest.blob_name(len(data), hashlib.sha256(data).hexdigest())
        await self._destination.put(name, data)
        began_at = datetime.fromtimestamp(began_at_ms // 1000, UTC)
        return Manifest(
            backup_id=f"{began_at:%Y%m%dT%H%M%S}{began_at_ms % 1000:03}Z-{secrets.token_hex(4)}",
            cluster_id=catalog.cluster_id,
            machine_version=catalog.machine_version,
            began_at_ms=began_at_ms,
            ended_at_ms=time.time_ns() // 1_000_000,
            catalog=name,
            topics=[
                TopicFiles(t.name, t.topic_id, [self._copied[p].files for p in _places([t])])
                for t in topics
            ],
        )


def _visible(catalog: ClusterCatalog) -> list[Topic]:
    return [topic for topic in catalog.rows.topics if not topic.is_hidden]


def _places(topics: list[Topic]) -> list[_Place]:
    return [(topic.topic_id, number) for topic in topics for number in range(topic.partitions)]


def _message(place: _Place) -> pb.BackupPlace:
    return pb.BackupPlace(topic_id=place[0], partition=place[1])
