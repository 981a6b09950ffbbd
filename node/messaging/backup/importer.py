"""Answers the calls of `quorumq backup restore`.

A restore creates hidden topics, which clients cannot see, fills their partitions, imports the other
catalog rows, and then makes the topics visible. Every call may be repeated.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sized
from dataclasses import replace
from typing import Any

from cluster.api import Cluster
from cluster.controller import commands as c
from node.base.rpc.call import Call, Deadline
from node.base.rpc.errors import RequestRefused, bad_request
from node.base.rpc.fan_out import ask_each
from node.log.placement.choice import shared_creation
from node.messaging.backup.partition_restore import PartitionRestore, parsed
from node.messaging.backup.places import group_of
from node.store.metadata.assignment import assign_replicas
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.catalog_access import CatalogAccess
from node.store.metadata.catalog_codec import CATALOG_CODEC
from node.store.metadata.copies import history_of
from node.store.metadata.objects.commands import ImportObjects
from node.store.metadata.objects.model import StoredObject
from node.store.metadata.partition_router import (
    PartitionRouter,
    topic_deleted,
)
from node.store.metadata.restore import commands as r
from node.store.metadata.routing.commands import ImportTopology, TopologyChanged
from node.store.metadata.topics import commands as t
from node.store.metadata.topics.growth import is_growth_history
from node.store.metadata.topics.model import (
    PARTITIONS_PER_TOPIC_MAX,
    Subscription,
    Topic,
)
from node.store.metadata.topics.topic_settings import feature_level_of, violations
from node.store.storage.disk_watch import DiskRoom
from node.v1 import backup_pb2 as pb
from node.v1 import catalog_pb2
from quorumq.v1 import admin_pb2
from quorumq.v1.messaging_pb2 import StartPosition

ROWS_MAX = 500
TOPICS_MAX = 128  # in one request, which becomes one command of the catalog


class BackupImporter:
    """Writes through the logs of the controller and the partitions, so a restore is replicated and
    survives failures like any other change."""

    def __init__(
        self, cluster: Cluster, router: PartitionRouter, access: CatalogAccess, disk: DiskRoom
    ) -> None:
        self._cluster = cluster
        self._router = router
        self._access = access
        self._catalog = access.catalog
        self._leaders = PartitionRestore(cluster, router, disk)

    async def begin_restore(
        self, request: pb.BeginRestoreRequest, call: Call
    ) -> pb.BeginRestoreResponse:
        """Creates a hidden topic and its subscriptions, and returns their new ids."""
        deadline = Deadline.of(call)
        _check_count("subscriptions", len(request.subscriptions), ROWS_MAX)
        rows: tuple[Subscription, ...] = _rows_of(request.subscriptions)
        _checked_backup_id(request.backup_id)
        _check_topic(request.topic, self._catalog)
        created = await self._access.command(
            lambda: self._create_command(request), t.TopicCreated, deadline
        )
        topic = self._topic(created.topic_id)
        response = pb.BeginRestoreResponse(topic=CATALOG_CODEC.message_of(topic))
        if topic.is_hidden:
            ids = await ask_each(rows, lambda row: self._subscribe(topic, row, deadline))
            response.subscription_ids.extend(ids)
        return response

    async def import_catalog(
        self, request: pb.ImportCatalogRequest, call: Call
    ) -> pb.ImportCatalogResponse:
        """Imports the rows other than topics, and reports those that existed before the restore."""
        deadline = Deadline.of(call)
        rows = parsed(pb.BackupCatalog, request.rows, "rows")
        tables: list[Sized] = [rows.producers, rows.users, rows.tokens, rows.acls, rows.quotas]
        tables += rows.objects, rows.exchanges, rows.bindings
        _check_count("rows", sum(map(len, tables)), ROWS_MAX)
        command = r.ImportRows(
            backup_id=_checked_backup_id(request.backup_id),
            next_producer_id=rows.next_producer_id,
            producers=_rows_of(rows.producers),
            users=_rows_of(rows.users),
            tokens=_rows_of(rows.tokens),
            acls=_rows_of(rows.acls),
            quotas=_rows_of(rows.quotas),
        )
        await self._access.current(deadline)
        existing_objects = await self._import_objects(_rows_of(rows.objects), deadline)
        existing_objects += await self._import_topology(rows, deadline)
        await self._access.command(lambda: command, c.Done, deadline)
        producers = (self._catalog.producer(row.name) for row in command.producers)
        users = (self._catalog.users.get(row.name) for row in command.users)
        mark = r.restore_mark(request.backup_id)
        return pb.ImportCatalogResponse(
            producer_ids=[row.producer_id for row in producers if row is not None],
            existing_users=[row.name for row in users if row and row.request_id != mark],
            existing_objects=existing_objects,
        )

    async def _import_objects(
        self, rows: tuple[StoredObject, ...], deadline: Deadline
    ) -> list[str]:
        """Imports objects. Returns the kind and name of each that conflicts with a stored one."""
        if not rows:
            return []
        await self._access.command(lambda: ImportObjects(objects=rows), c.Done, deadline)
        conflicts = []
        for row in rows:
            stored = self._catalog.objects.get((row.kind, row.name))
            if stored is not None and (stored.topic_id, stored.value) != (row.topic_id, row.value):
                conflicts.append(f"{row.kind} {row.name}")
        return conflicts

    async def _import_topology(self, rows: pb.BackupCatalog, deadline: Deadline) -> list[str]:
        """Imports exchanges and bindings. Returns the exchanges that differ from stored ones."""
        if not rows.exchanges and not rows.bindings:
            return []
        command = ImportTopology(
            exchanges=_rows_of(rows.exchanges), bindings=_rows_of(rows.bindings)
        )
        await self._access.command(lambda: command, TopologyChanged, deadline)
        conflicts = []
        for row in command.exchanges:
            stored = self._catalog.exchange(row.namespace, row.name)
            if stored and stored.difference(row):
                conflicts.append(f"exchange {row.namespace}/{row.name}")
        return conflicts

    async def import_partition(
        self, request: pb.ImportPartitionRequest, call: Call
    ) -> pb.ImportPartitionResponse:
        deadline = Deadline.of(call)
        group_id = await group_of(self._access, request.place, deadline)
        return await self._router.ask(group_id, self._leaders.partition, request, deadline)

    async def end_restore(self, request: pb.EndRestoreRequest, call: Call) -> pb.EndRestoreResponse:
        """Makes a hidden topic visible if all its partitions are complete, or discards it."""
        deadline = Deadline.of(call)
        await self._access.current(deadline)
        topic = None if request.discards else self._topic(request.topic_id)
        if topic is not None and topic.is_hidden:
            asked = pb.ImportPartitionRequest()  # An empty request only returns the progress.
            answers = await ask_each(
                topic.group_ids,
                lambda group: self._router.ask(group, self._leaders.partition, asked, deadline),
            )
            if not all(answer.is_complete for answer in answers):
                text = f"some partitions of {topic.name} have not been restored yet"
                raise RequestRefused("OPERATION_CONFLICT", text)
        command = r.EndHiddenTopic(topic_id=request.topic_id, discards=request.discards)
        await self._access.command(lambda: command, c.Done, deadline)
        return pb.EndRestoreResponse()

    def _topic(self, topic_id: str) -> Topic:
        if (topic := self._catalog.topic_by_id(topic_id)) is None:
            raise topic_deleted()
        return topic

    def _create_command(self, request: pb.BeginRestoreRequest) -> r.CreateHiddenTopic:
        topic = request.topic
        cluster = self._cluster
        catalog = self._catalog
        factor = topic.replication_factor
        rotation = catalog.numbers.next_topic
        if topic.is_shared:
            creation = shared_creation(cluster, catalog, topic.name, factor, topic.settings)
        else:
            creation = t.CreateTopic(
                name=topic.name,
                partitions=topic.partitions,
                replication_factor=factor,
                settings=topic.settings,
                assignment=assign_replicas(cluster, topic.partitions, factor, rotation),
            )
        return r.CreateHiddenTopic(
            backup_id=request.backup_id,
            original_id=topic.topic_id,
            created_at_ms=topic.created_at_ms,
            growths=_rows_of(topic.growths),
            **history_of(self._catalog, topic),
            topic=creation,
        )

    async def _subscribe(self, topic: Topic, row: Subscription, deadline: Deadline) -> str:
        if (known := self._catalog.subscription_by_name(topic.number, row.name)) is not None:
            return known.subscription_id
        command = _subscription_command(topic.topic_id, row)
        created = await self._access.command(lambda: command, t.SubscriptionCreated, deadline)
        return created.subscription_id

    # Small shared topics, of which one request restores many

    async def begin_shared_restore(
        self, request: pb.BeginSharedRestoreRequest, call: Call
    ) -> pb.BeginSharedRestoreResponse:
        """Creates many hidden shared topics with one command, and returns their new ids."""
        deadline = Deadline.of(call)
        backup_id = _checked_backup_id(request.backup_id)
        rows = parsed(pb.BackupCatalog, request.rows, "rows")
        if not 1 <= len(rows.topics) <= TOPICS_MAX:
            raise bad_request("rows", f"must have 1 to {TOPICS_MAX} topics")
        distinct = {(row.settings, row.replication_factor): row for row in rows.topics}
        for row in distinct.values():
            _check_topic(row, self._catalog)
        topics = _hidden_topics(self._catalog, rows)
        first = rows.topics[0]

        def command() -> r.CreateHiddenSharedTopics:
            factor = first.replication_factor
            creation = shared_creation(
                self._cluster, self._catalog, first.name, factor, first.settings
            )
            return r.CreateHiddenSharedTopics(
                backup_id=backup_id,
                topics=topics,
                replication_factor=factor,
                assignment=creation.assignment,
                group_settings=creation.group_settings,
            )

        await self._access.command(command, c.Done, deadline)
        if (response := self._created_ids(backup_id, topics)) is None:
            # The command has stopped at a refusal, which a repeat reports.
            await self._access.command(command, c.Done, deadline)
            if (response := self._created_ids(backup_id, topics)) is None:
                raise RequestRefused("OPERATION_CONFLICT", "the restore was aborted")
        return response

    def _created_ids(
        self, backup_id: str, topics: Iterable[r.HiddenSharedTopic]
    ) -> pb.BeginSharedRestoreResponse | None:
        """Returns the ids of the created rows, or None if any of them is missing."""
        catalog = self._catalog
        response = pb.BeginSharedRestoreResponse()
        for wanted in topics:
            topic = catalog.hidden_topic(wanted.name) or catalog.topic_by_name(wanted.name)
            if topic is None or topic.restored_by != r.restore_mark(backup_id, wanted.original_id):
                return None
            begun = response.topics.add()
            begun.topic.number = topic.number
            begun.topic.topic_id = topic.topic_id
            begun.topic.is_hidden = topic.is_hidden
            if not topic.is_hidden:
                continue
            for row in wanted.subscriptions:
                if (subscription := catalog.subscription_by_name(topic.number, row.name)) is None:
                    return None
                begun.subscription_ids.append(subscription.subscription_id)
            for queue in wanted.queues:
                if (stored := catalog.objects.get((queue.kind, queue.name))) is None:
                    return None
                if stored.topic_id != topic.topic_id:
                    response.existing_objects.append(f"{queue.kind} {queue.name}")
        return response

    async def import_instances(
        self, request: pb.ImportInstancesRequest, call: Call
    ) -> pb.ImportInstancesResponse:
        """Passes the data of shared topics to the leaders of their Raft groups, their hosts. An
        instance that has only its number asks whether it is complete."""
        deadline = Deadline.of(call)
        _check_count("topics", len(request.instances), TOPICS_MAX)
        await self._access.current(deadline)
        by_host: dict[int, pb.ImportInstancesRequest] = defaultdict(pb.ImportInstancesRequest)
        for instance in request.instances:
            topic = self._shared_topic(instance.number)
            if topic.is_hidden:
                by_host[self._catalog.host_of(topic.group_ids[0])].instances.append(instance)
        answers = await ask_each(
            list(by_host),
            lambda host: self._router.ask(host, self._leaders.instances, by_host[host], deadline),
        )
        return pb.ImportInstancesResponse(is_complete=all(one.is_complete for one in answers))

    async def end_shared_restore(
        self, request: pb.EndSharedRestoreRequest, call: Call
    ) -> pb.EndSharedRestoreResponse:
        _check_count("topics", len(request.numbers), TOPICS_MAX)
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


def _check_count(field: str, count: int, count_max: int) -> None:
    if count > count_max:
        raise bad_request(field, f"at most {count_max} are allowed at a time")


def _hidden_topics(
    catalog: TopicCatalog, rows: pb.BackupCatalog
) -> tuple[r.HiddenSharedTopic, ...]:
    """Groups the rows by topic. A queue refers to its subscription by name, since the new ids are
    not known yet."""
    subscriptions = defaultdict(list)
    queues = defaultdict(list)
    names = {}
    for row in _rows_of(rows.subscriptions):
        subscriptions[row.topic].append(_subscription_command("", row))
        names[row.subscription_id] = row.name
    for row in _rows_of(rows.objects):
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


def _check_topic(topic: catalog_pb2.Topic, catalog: TopicCatalog) -> None:
    if not 1 <= topic.partitions <= PARTITIONS_PER_TOPIC_MAX or not topic.replication_factor:
        raise bad_request("topic", "the number of partitions or replicas is invalid")
    if not is_growth_history(_rows_of(topic.growths), topic.partitions):
        raise bad_request("topic.growths", "do not lead to the topic's number of partitions")
    config = parsed(admin_pb2.TopicConfig, topic.settings, "topic.settings")
    if wrong := violations(config, feature_level_max=feature_level_of(catalog)):
        raise RequestRefused("BAD_CONFIG", f"topic {topic.name}: {': '.join(wrong[0])}")


def _subscription_command(topic_id: str, row: Subscription) -> t.CreateSubscription:
    return t.CreateSubscription(
        topic_id=topic_id,
        name=row.name,
        kind=row.kind,
        settings=row.settings,
        start=_restored_start(row),
    )


def _restored_start(row: Subscription) -> bytes:
    """Turns a start that depends on the creation time, which a restore changes, into a time."""
    start = parsed(StartPosition, row.start, "subscriptions.start")
    if start.HasField("time_ms"):
        start.time_ms = min(start.time_ms, row.created_at_ms)
    elif start.WhichOneof("at") not in ("earliest", "offset"):
        start.time_ms = row.created_at_ms
    return start.SerializeToString()


def _rows_of(messages: Any) -> tuple[Any, ...]:
    try:
        return tuple(map(CATALOG_CODEC.row_of, messages))
    except ValueError as error:
        raise bad_request(
            "rows", f"a row has a value that this node does not know: {error}"
        ) from error


def _checked_backup_id(backup_id: str) -> str:
    if not 1 <= len(backup_id) <= 100:
        raise bad_request("backup_id", "must have 1 to 100 characters")
    return backup_id
