"""Answers the calls that restore many shared topics at once."""

from __future__ import annotations

import asyncio
import hashlib
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import replace
from itertools import chain

from cluster import features
from cluster.api import Cluster
from cluster.controller import commands as c
from node.base.rpc.call import Call, Deadline
from node.base.rpc.errors import RequestRefused, bad_request, of_reply
from node.base.rpc.fan_out import ask_each
from node.log.placement.choice import shared_creation
from node.messaging.backup.batches import commands_of
from node.messaging.backup.import_steps import (
    check_batches,
    check_topic,
    checked_backup_id,
    parsed,
    propose_all,
    refuse_if_full,
    rows_of,
    subscription_command,
)
from node.messaging.backup.shared_exporter import shared_store_of
from node.partition import commands
from node.partition.commands import UNSTAMPED
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.catalog_access import CatalogAccess
from node.store.metadata.copies import history_of
from node.store.metadata.partition_router import LeaderNotReady, PartitionRouter, topic_deleted
from node.store.metadata.restore import commands as r
from node.store.metadata.topics.model import Topic
from node.store.replica.local import LocalReplica
from node.store.replica.shared_store import SharedStore
from node.store.storage.disk_watch import DiskRoom
from node.v1 import backup_pb2 as pb

TOPICS_MAX = 128  # in one request, which becomes one command of the catalog
# A restore slows down while a group has more instances than this that its leader has yet to load.
_BACKLOG_MAX = 256
_BACKLOG_PAUSES_MAX, _BACKLOG_PAUSE_S = 30, 0.05
_TOPICS_PER_STEP = 8


class SharedImporter:
    """Does for a batch of small shared topics what BackupImporter does for one topic."""

    def __init__(
        self, cluster: Cluster, router: PartitionRouter, access: CatalogAccess, disk: DiskRoom
    ) -> None:
        self._cluster = cluster
        self._router = router
        self._access = access
        self._catalog = access.catalog
        self._disk = disk
        self._import = router.offer("backup.import_instances", self._import_here, changes=True)

    async def begin_shared_restore(
        self, request: pb.BeginSharedRestoreRequest, call: Call
    ) -> pb.BeginSharedRestoreResponse:
        deadline, backup_id = Deadline.of(call), checked_backup_id(request.backup_id)
        rows = parsed(pb.BackupCatalog, request.rows, "rows")
        if not 1 <= len(rows.topics) <= TOPICS_MAX:
            raise bad_request("rows", f"must have 1 to {TOPICS_MAX} topics")
        for row in {(t.settings, t.replication_factor): t for t in rows.topics}.values():
            check_topic(row, self._catalog)
        await self._router.ensure_cluster_version(features.SHARED_GROUPS)
        topics, first = _hidden_topics(self._catalog, rows), rows.topics[0]

        def command() -> r.CreateHiddenSharedTopics:
            factor = first.replication_factor
            one = shared_creation(self._cluster, self._catalog, first.name, factor, first.settings)
            return r.CreateHiddenSharedTopics(
                backup_id=backup_id,
                topics=topics,
                replication_factor=factor,
                assignment=one.assignment,
                group_settings=one.group_settings,
            )

        await self._access.command(command, c.Done, deadline)
        if (response := self._begun(backup_id, topics)) is None:
            # The command has stopped at a refusal, which a repeat reports.
            await self._access.command(command, c.Done, deadline)
            if (response := self._begun(backup_id, topics)) is None:
                raise RequestRefused("OPERATION_CONFLICT", "the restore was aborted")
        return response

    def _begun(
        self, backup_id: str, topics: Iterable[r.HiddenSharedTopic]
    ) -> pb.BeginSharedRestoreResponse | None:
        """Returns None if a topic or a subscription is missing."""
        catalog, response = self._catalog, pb.BeginSharedRestoreResponse()
        for one in topics:
            topic = catalog.hidden_topic(one.name) or catalog.topic_by_name(one.name)
            if topic is None or topic.restored_by != r.restore_mark(backup_id, one.original_id):
                return None
            begun = response.topics.add()
            begun.topic.number, begun.topic.topic_id = topic.number, topic.topic_id
            begun.topic.is_hidden = topic.is_hidden
            for row in one.subscriptions if topic.is_hidden else ():
                if (known := catalog.subscription_by_name(topic.number, row.name)) is None:
                    return None
                begun.subscription_ids.append(known.subscription_id)
            for queue in one.queues if topic.is_hidden else ():
                if (stored := catalog.objects.get((queue.kind, queue.name))) is None:
                    return None
                if stored.topic_id != topic.topic_id:
                    response.existing_objects.append(f"{queue.kind} {queue.name}")
        return response

    async def import_instances(
        self, request: pb.ImportInstancesRequest, call: Call
    ) -> pb.ImportInstancesResponse:
        deadline = Deadline.of(call)
        _check_count(len(request.instances))
        await self._access.current(deadline)
        by_host: dict[int, pb.ImportInstancesRequest] = defaultdict(pb.ImportInstancesRequest)
        for one in request.instances:
            if (topic := self._shared_topic(one.number)).is_hidden:
                by_host[self._catalog.host_of(topic.group_ids[0])].instances.append(one)
        answers = await ask_each(
            list(by_host),
            lambda host: self._router.ask(host, self._import, by_host[host], deadline),
        )
        return pb.ImportInstancesResponse(is_complete=all(one.is_complete for one in answers))

    async def end_shared_restore(
        self, request: pb.EndSharedRestoreRequest, call: Call
    ) -> pb.EndSharedRestoreResponse:
        _check_count(len(request.numbers))
        await self._router.ensure_cluster_version(features.SHARED_GROUPS)
        if not request.discards:
            asked = pb.ImportInstancesRequest(
                instances=(pb.BackupInstance(number=number) for number in request.numbers)
            )
            if not (await self.import_instances(asked, call)).is_complete:
                raise RequestRefused("OPERATION_CONFLICT", "some topics have not been restored yet")
        command = r.EndHiddenTopics(numbers=tuple(request.numbers), discards=request.discards)
        await self._access.command(lambda: command, c.Done, Deadline.of(call))
        return pb.EndSharedRestoreResponse()

    def _shared_topic(self, number: int) -> Topic:
        if (topic := self._catalog.topic(number)) is None:
            raise topic_deleted()
        if topic.is_hidden and not topic.is_shared:
            raise bad_request("number", f"topic {topic.name} is not shared")
        return topic

    async def _import_here(
        self, host: LocalReplica, request: pb.ImportInstancesRequest
    ) -> pb.ImportInstancesResponse:
        """Proposes all commands at once, since FinishImport is refused if records are missing."""
        store = shared_store_of(host)
        await self._wait_for_keeper(store, host.partition)
        if any(one.number >= self._catalog.numbers.next_topic for one in request.instances):
            raise LeaderNotReady("the topics are not known here yet")
        proposals, missing = list[asyncio.Future[object]](), list[int]()
        try:
            for count, one in enumerate(request.instances, 1):
                if not _is_imported(store, one.number):
                    missing.append(one.number)
                    proposals += await self._propose(store, one) if one.state else ()
                if count % _TOPICS_PER_STEP == 0:
                    await asyncio.sleep(0)
        finally:
            store.unload_unused()
            applied = asyncio.gather(*proposals, return_exceptions=True)
        replies = await applied
        is_complete = all(_is_imported(store, number) for number in missing)
        refusals = [one for one in replies if isinstance(one, commands.CommandRefused)]
        if not is_complete and refusals and refusals[0].reason != commands.Reason.EXPECTED_OFFSET:
            raise of_reply(refusals[0])
        return pb.ImportInstancesResponse(is_complete=is_complete)

    async def _propose(
        self, store: SharedStore, one: pb.BackupInstance
    ) -> list[asyncio.Future[object]]:
        if not self._shared_topic(one.number).is_hidden:
            raise RequestRefused("OPERATION_CONFLICT", "the topic is not being restored")
        local = self._router.instances.get(store.id_of(one.number), is_brief=True)
        if local is None:
            raise LeaderNotReady("the partition is not ready")
        refuse_if_full(self._cluster, self._router, self._disk, local)
        check_batches(one.batches)
        state = (
            commands.StageState(UNSTAMPED, 0, one.state),
            commands.FinishImport(UNSTAMPED, hashlib.sha256(one.state).hexdigest()),
        )
        appends = commands_of(one.batches, local.store.machine.next_offset)
        return await propose_all(local, chain(appends, state))

    async def _wait_for_keeper(self, store: SharedStore, slot: int) -> None:
        """Each revealed topic is loaded once, and those that wait for it occupy memory."""
        for _ in range(_BACKLOG_PAUSES_MAX):
            counters = self._catalog.shared.counters
            notices = counters.next_notices[slot] - counters.first_notices[slot]
            if max(len(store.awake) - len(store.held), notices // 2) <= _BACKLOG_MAX:
                return
            await asyncio.sleep(_BACKLOG_PAUSE_S)


def _is_imported(store: SharedStore, number: int) -> bool:
    return store.exists(number) and store.instance(number).machine.imports.is_complete


def _check_count(count: int) -> None:
    if count > TOPICS_MAX:
        raise bad_request("topics", f"at most {TOPICS_MAX} are allowed at a time")


def _hidden_topics(
    catalog: TopicCatalog, rows: pb.BackupCatalog
) -> tuple[r.HiddenSharedTopic, ...]:
    subscriptions, queues, names = defaultdict(list), defaultdict(list), {}
    for row in rows_of(rows.subscriptions):
        subscriptions[row.topic].append(subscription_command("", row))
        names[row.subscription_id] = row.name
    for row in rows_of(rows.objects):
        name = names.get(row.subscription_id, "")
        queues[row.topic_id].append(replace(row, topic_id="", subscription_id=name))
    return tuple(
        r.HiddenSharedTopic(
            original_id=row.topic_id,
            name=row.name,
            settings=row.settings,
            created_at_ms=row.created_at_ms,
            subscriptions=tuple(subscriptions[row.number]),
            queues=tuple(queues[row.topic_id]),
            **history_of(catalog, row),
        )
        for row in rows.topics
    )
