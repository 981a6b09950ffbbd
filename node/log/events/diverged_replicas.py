"""Keeps and reports the data of diverged replicas (cluster/divergence.py), and has them rebuilt.

A partition's replica is replaced on the running node, after the database has been copied aside. A
diverged catalog has issued ids that the cluster will issue again, so no replica on the node can be
trusted to be what its id says. The node then sets all its data aside, as after damage.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple, NoReturn

from cluster.api import Cluster, Conflict, Group, stored_entry
from cluster.controller.model import CONTROLLER_GROUP_ID
from cluster.interfaces import Entry, EntryKind
from cluster.tasks import TaskGroup
from node.base.work.pace import paced
from node.log.events.service import EventLog
from node.partition.commands import Append
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.events.model import EventResource, Scope, StoredEvent
from node.store.metadata.events.resources import Target
from node.store.metadata.topics.model import SHARED_TOPIC
from node.store.replica import codec, shared_entries
from node.store.storage.set_aside import CatalogDiverged, SetAsideData
from node.v1.shared_pb2 import InstanceCommands

logger = logging.getLogger(__name__)

DIVERGED_REPLICA = "DivergedReplica"
_REASON = "it has committed entries that the cluster lacks, as after a restore of disk snapshots"
_RETRY_S = 10.0
_QUIET_S = 5.0  # A conflict may first have to be settled by an election.


class _Finding(NamedTuple):
    text: str
    event: StoredEvent


class DivergedReplicas:
    """Handles the diverged replicas of one node."""

    def __init__(
        self, cluster: Cluster, catalog: TopicCatalog, events: EventLog, set_aside: SetAsideData
    ) -> None:
        self._cluster = cluster
        self._catalog = catalog
        self._events = events
        self._set_aside = set_aside

    async def run(self) -> NoReturn:
        resumption = self._cluster.resumption
        async with TaskGroup("diverged replicas") as tasks:
            while True:
                conflicts = await resumption.withdraw_diverged()
                groups = [conflict.group for conflict in conflicts]
                texts = await self._report(conflicts)
                if any(group.group_id == CONTROLLER_GROUP_ID for group in groups):
                    await self._give_up_all(texts)
                else:
                    await self._copy_aside(texts)
                    tasks.start(resumption.replace(groups), name="replacing")

    async def _give_up_all(self, findings: list[str]) -> None:
        """Restarts the node empty, once the conflicts of its partitions have come to light."""
        with suppress(TimeoutError):
            while True:
                await self._events.send_last()
                async with asyncio.timeout(_QUIET_S):
                    conflicts = await self._cluster.resumption.withdraw_diverged()
                findings += await self._report(conflicts)
        self._cluster.platform.failed(CatalogDiverged(_REASON, findings))

    async def _report(self, conflicts: Sequence[Conflict]) -> list[str]:
        findings = [finding for one in conflicts for finding in await self._findings(one)]
        async for finding in paced(findings):
            logger.critical("a replica has diverged, and is set aside: %s", finding.text)
            self._events.add(finding.event)
        return [finding.text for finding in findings]

    async def _copy_aside(self, findings: Sequence[str]) -> None:
        while True:
            try:
                return self._set_aside.add_copy(_REASON, findings)
            except OSError as error:
                logger.error("diverged replicas wait until they can be set aside: %s", error)
                await asyncio.sleep(_RETRY_S)

    async def _findings(self, conflict: Conflict) -> list[_Finding]:
        group = conflict.group
        first = await self._cluster.host.divergences.first_difference(conflict)
        entries = f"the log entries {first} to {group.last_index}"
        row = self._catalog.group(group.group_id)
        topic = self._catalog.topic(row.owner) if row else None
        if row is None or topic is None:
            what = "the catalog" if group.group_id == CONTROLLER_GROUP_ID else "a deleted topic"
            return [self._of_cluster(what, entries)]
        if topic.name != SHARED_TOPIC:
            records = await _count_records(group, first, is_shared=False)
            return list(self._of_topic(topic.number, row.partition, records[0], entries))
        findings = [self._of_cluster(f"shared group {row.partition}", entries)]
        records = await _count_records(group, first, is_shared=True)
        async for number, count in paced(list(records.items())):
            findings += self._of_topic(number, 0, count, "log entries")
        return findings

    def _of_cluster(self, what: str, entries: str) -> _Finding:
        text = f"{what}: {self._node()} had {entries}, which the cluster lacks"
        return _Finding(
            text, StoredEvent(DIVERGED_REPLICA, EventResource(Scope.CLUSTER), detail=text)
        )

    def _of_topic(
        self, number: int, partition: int, records: int, entries: str
    ) -> Iterator[_Finding]:
        if (topic := self._catalog.topic(number)) is not None:
            had = f"{self._node()} had {entries} with {records:,} records, which the cluster lacks"
            detail = f"partition {partition}: {had}"
            event = Target(self._catalog, topic).event(DIVERGED_REPLICA, detail)
            yield _Finding(f"{topic.name} {detail}", replace(event, messages=records))

    def _node(self) -> str:
        return f"node {self._cluster.me.parent_id or self._cluster.node_id}"


async def _count_records(group: Group, first: int, *, is_shared: bool) -> Counter[int]:
    """Counts the records in the entries from `first` on, by the number of each shared topic that
    these concern, or under 0. The stored commit index lags, so the count ignores it."""
    records = Counter[int]()
    async for index in paced(range(first, group.last_index + 1)):
        entry = stored_entry(group, index)
        if entry is None or entry.kind is not EntryKind.COMMAND:
            continue
        for number, data in _shared_commands(entry) if is_shared else [(0, entry.data)]:
            command = codec.decode(data)
            records[number] += command.record_count if isinstance(command, Append) else 0
    return records


def _shared_commands(entry: Entry) -> Iterator[tuple[int, bytes | memoryview]]:
    message = shared_entries.decode_entry(entry)
    if isinstance(message, InstanceCommands):
        for position, addressed in enumerate(message.commands):
            yield addressed.number, shared_entries.command_at(message, position)
