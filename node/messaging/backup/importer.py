"""Answers the calls that restore a backup into hidden topics and then make them visible."""

from __future__ import annotations

import asyncio
from collections.abc import Sized

from cluster import features
from cluster.api import Cluster
from cluster.controller import commands as c
from node.base.rpc.call import Call, Deadline
from node.base.rpc.errors import RequestRefused, bad_request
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
from node.messaging.backup.places import group_of
from node.messaging.backup.shared_importer import SharedImporter
from node.partition import commands
from node.partition.commands import UNSTAMPED
from node.store.metadata.assignment import assign_replicas
from node.store.metadata.catalog_access import CatalogAccess
from node.store.metadata.catalog_codec import CATALOG_CODEC
from node.store.metadata.copies import history_of
from node.store.metadata.objects.commands import ImportObjects
from node.store.metadata.objects.model import StoredObject
from node.store.metadata.partition_router import PartitionRouter, propose, topic_deleted
from node.store.metadata.restore import commands as r
from node.store.metadata.routing.commands import ImportTopology, TopologyChanged
from node.store.metadata.topics import commands as t
from node.store.metadata.topics.model import (
    Subscription,
    Topic,
)
from node.store.replica.local import LocalReplica
from node.store.storage.disk_watch import DiskRoom
from node.v1 import backup_pb2 as pb

ROWS_MAX = 500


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
        self._disk = disk
        self.shared = SharedImporter(cluster, router, access, disk)
        self._import = router.offer(
            "backup.import",
            self._import_here,
            changes=True,
        )

    async def begin_restore(
        self, request: pb.BeginRestoreRequest, call: Call
    ) -> pb.BeginRestoreResponse:
        deadline = Deadline.of(call)
        if len(request.subscriptions) > ROWS_MAX:
            raise bad_request("subscriptions", f"at most {ROWS_MAX} are allowed at a time")
        rows: tuple[Subscription, ...] = rows_of(request.subscriptions)
        checked_backup_id(request.backup_id)
        check_topic(request.topic, self._catalog)
        await self._require_version(deadline)
        if request.topic.growths:
            await self._router.ensure_cluster_version(features.GROWTH)
        if request.topic.is_shared:
            await self._router.ensure_cluster_version(features.SHARED_GROUPS)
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
        deadline = Deadline.of(call)
        rows = parsed(pb.BackupCatalog, request.rows, "rows")
        tables: list[Sized] = [rows.producers, rows.users, rows.tokens, rows.acls, rows.quotas]
        tables += rows.objects, rows.exchanges, rows.bindings
        if sum(map(len, tables)) > ROWS_MAX:
            raise bad_request("rows", f"at most {ROWS_MAX} are allowed at a time")
        command = r.ImportRows(
            backup_id=checked_backup_id(request.backup_id),
            next_producer_id=rows.next_producer_id,
            producers=rows_of(rows.producers),
            users=rows_of(rows.users),
            tokens=rows_of(rows.tokens),
            acls=rows_of(rows.acls),
            quotas=rows_of(rows.quotas),
        )
        await self._require_version(deadline)
        if any(token.signing_secret for token in command.tokens):
            await self._router.ensure_cluster_version(features.ACCESS_KEYS)
        if command.acls:
            version = max(row.rule.machine_version for row in command.acls)
            await self._router.ensure_cluster_version(version)
        existing_objects = await self._import_objects(rows_of(rows.objects), deadline)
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
        """Returns the kind and name of each row whose place another object has taken."""
        if not rows:
            return []
        await self._router.ensure_cluster_version(features.PROTOCOLS)
        await self._access.command(lambda: ImportObjects(objects=rows), c.Done, deadline)
        return [
            f"{row.kind} {row.name}"
            for row in rows
            if (stored := self._catalog.objects.get((row.kind, row.name))) is not None
            and (stored.topic_id, stored.value) != (row.topic_id, row.value)
        ]

    async def _import_topology(self, rows: pb.BackupCatalog, deadline: Deadline) -> list[str]:
        """Returns the name of each exchange whose place a different one has taken."""
        if not rows.exchanges and not rows.bindings:
            return []
        command = ImportTopology(exchanges=rows_of(rows.exchanges), bindings=rows_of(rows.bindings))
        await self._router.ensure_cluster_version(features.ROUTING)
        await self._access.command(lambda: command, TopologyChanged, deadline)
        return [
            f"exchange {row.namespace}/{row.name}"
            for row in command.exchanges
            if (stored := self._catalog.exchange(row.namespace, row.name))
            and stored.difference(row)
        ]

    async def import_partition(
        self, request: pb.ImportPartitionRequest, call: Call
    ) -> pb.ImportPartitionResponse:
        deadline = Deadline.of(call)
        group_id = await group_of(self._access, request.place, deadline)
        return await self._router.ask(group_id, self._import, request, deadline)

    async def end_restore(self, request: pb.EndRestoreRequest, call: Call) -> pb.EndRestoreResponse:
        deadline = Deadline.of(call)
        await self._require_version(deadline)
        if not request.discards and (topic := self._topic(request.topic_id)).is_hidden:
            asked = pb.ImportPartitionRequest()
            answers = await ask_each(
                topic.group_ids,
                lambda group: self._router.ask(group, self._import, asked, deadline),
            )
            if not all(answer.is_complete for answer in answers):
                text = f"some partitions of {topic.name} have not been restored yet"
                raise RequestRefused("OPERATION_CONFLICT", text)
        command = r.EndHiddenTopic(topic_id=request.topic_id, discards=request.discards)
        await self._access.command(lambda: command, c.Done, deadline)
        return pb.EndRestoreResponse()

    async def _require_version(self, deadline: Deadline) -> None:
        await self._access.current(deadline)
        await self._router.ensure_cluster_version(features.RESTORE)

    def _topic(self, topic_id: str) -> Topic:
        if (topic := self._catalog.topic_by_id(topic_id)) is None:
            raise topic_deleted()
        return topic

    def _create_command(self, request: pb.BeginRestoreRequest) -> r.CreateHiddenTopic:
        topic, cluster, catalog = request.topic, self._cluster, self._catalog
        factor, rotation = topic.replication_factor, catalog.numbers.next_topic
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
            growths=rows_of(topic.growths),
            **history_of(self._catalog, topic),
            topic=creation,
        )

    async def _subscribe(self, topic: Topic, row: Subscription, deadline: Deadline) -> str:
        if (known := self._catalog.subscription_by_name(topic.number, row.name)) is not None:
            return known.subscription_id
        command = subscription_command(topic.topic_id, row)
        created = await self._access.command(lambda: command, t.SubscriptionCreated, deadline)
        return created.subscription_id

    async def _import_here(
        self, local: LocalReplica, request: pb.ImportPartitionRequest
    ) -> pb.ImportPartitionResponse:
        """Runs on the leader. Commands carry no present time, so that records keep their own."""
        if not local.store.machine.imports.is_complete:
            if not self._catalog.is_hidden(local.topic):
                raise RequestRefused("OPERATION_CONFLICT", "the topic is not being restored")
            if request.batches or request.state:
                refuse_if_full(self._cluster, self._router, self._disk, local)
            if request.batches:
                check_batches(page := parsed(pb.BackupBatches, request.batches, "batches"))
                # The response tells how far the partition got, and the caller continues from there.
                appends = commands_of(page, local.store.machine.next_offset)
                await asyncio.gather(*await propose_all(local, appends), return_exceptions=True)
            if request.state:
                await propose(
                    local, commands.StageState(UNSTAMPED, request.state_part, request.state)
                )
            if request.state_sha256:
                await propose(local, commands.FinishImport(UNSTAMPED, request.state_sha256))
        machine = local.store.machine
        return pb.ImportPartitionResponse(
            next_offset=machine.next_offset, is_complete=machine.imports.is_complete
        )
