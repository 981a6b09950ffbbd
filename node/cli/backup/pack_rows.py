"""Completes the packs of a backup with the catalog's rows of their topics."""

from __future__ import annotations

from array import array
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from itertools import chain

from node.base.rpc.fan_out import for_each
from node.cli.backup.calls import BackupCalls
from node.cli.backup.errors import BackupFailed
from node.cli.backup.manifest import Pack
from node.cli.backup.partition_copy import Destination
from node.cli.backup.small_topics import LatestCopy
from node.cli.backup.topology import dead_letter_exchanges
from node.cli.backup.transfer import TransferProgress
from node.store.metadata.objects.model import QUEUE_KIND
from node.v1 import backup_pb2 as pb
from node.v1.objects_pb2 import StoredObject
from node.v1.routing_pb2 import StoredBinding

_AT_ONCE = 4
_READS_MAX = 10
_NAME_BUCKETS = 256


@dataclass(slots=True)
class WrittenPacks:
    """`exchanges` are those that receive dead letters from the queues in the packs."""

    packs: list[Pack] = field(default_factory=list)
    exchanges: set[str] = field(default_factory=set)
    deleted_count: int = 0


class PackRows:
    """Reads the rows after all copies, so no pack has a topic that was deleted and created again.

    Schedules and bindings come from `catalog`, with which the copies agree.
    """

    def __init__(
        self, calls: BackupCalls, destination: Destination, catalog: pb.BackupCatalog
    ) -> None:
        self._calls = calls
        self._destination = destination
        self._exchanges = {f"{row.namespace}/{row.name}" for row in catalog.exchanges}
        self._objects = defaultdict[str, list[StoredObject]](list)  # by topic id
        self._bindings = defaultdict[str, list[StoredBinding]](list)  # by subscription id
        for stored in catalog.objects:
            if stored.kind != QUEUE_KIND:
                self._objects[stored.topic_id].append(stored)
        for binding in catalog.bindings:
            self._bindings[binding.subscription_id].append(binding)
        self._listed_names = _name_hashes(catalog)

    async def write(
        self, copies: Callable[[], Iterable[LatestCopy]], progress: TransferProgress
    ) -> WrittenPacks:
        """Reads some rows again if a name has passed from one topic to another between two
        readings. Raises BackupFailed, QuorumqError."""
        written = WrittenPacks()
        packs: dict[str, Pack] = {}
        names: dict[str, array[int]] = {}  # All three are by the file of the instances.
        deleted: dict[str, int] = {}

        async def write(copy: LatestCopy) -> None:
            instances, records = copy
            rows = await self._rows(list(records))
            names[instances], deleted[instances] = (
                _name_hashes(rows),
                len(records) - len(rows.topics),
            )
            routes = dead_letter_exchanges(rows).values()
            written.exchanges |= self._exchanges & {f"{r.namespace}/{r.exchange}" for r in routes}
            name = await self._destination.put_blob(rows.SerializeToString(deterministic=True))
            count = sum(records[row.number] for row in rows.topics)
            packs[instances] = Pack(name, instances, len(rows.topics), count)
            progress.partitions_done += len(records)

        wanted = copies()
        for _ in range(_READS_MAX):
            await for_each(wanted, write, _AT_ONCE)
            if not (repeated := _repeated([self._listed_names, *names.values()])):
                written.packs = [pack for _, pack in sorted(packs.items()) if pack.topics]
                written.deleted_count = sum(deleted.values())
                return written
            wanted = [copy for copy in copies() if not repeated.isdisjoint(names[copy[0]])]
        text = "no backup was written, because topics kept exchanging their names; run it again"
        raise BackupFailed("UNAVAILABLE", text)

    async def _rows(self, numbers: list[int]) -> pb.BackupCatalog:
        rows = await self._calls.topic_rows(numbers=numbers)
        for topic in rows.topics:
            rows.objects.extend(self._objects.get(topic.topic_id, ()))
            if not topic.is_shared:  # It has moved, and perhaps grown, since its copy.
                topic.is_shared, topic.partitions, topic.partition_epoch = True, 1, 1
                for name in ("growths", "slot_map", "pending_partitions"):
                    topic.ClearField(name)
        for subscription in rows.subscriptions:
            rows.bindings.extend(self._bindings.get(subscription.subscription_id, ()))
        return rows


def _name_hashes(rows: pb.BackupCatalog) -> array[int]:
    return array("q", (hash(topic.name) for topic in rows.topics))


def _repeated(arrays: Iterable[array[int]]) -> set[int]:
    """Counts in buckets, which needs a tenth of the memory."""
    buckets = [array("q") for _ in range(_NAME_BUCKETS)]
    for value in chain.from_iterable(arrays):
        buckets[value % _NAME_BUCKETS].append(value)
    return {value for one in buckets for value, count in Counter(one).items() if count > 1}
