"""Answers the calls that restore a backup into hidden topics and then make them visible."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sized
from typing import Any

from google.protobuf.message import DecodeError

from cluster import features
from cluster.api import Cluster, RaftRefused
from cluster.controller import commands as c
from node.api.backup.places import group_of
from node.base.rpc.call import Call, Deadline
from node.base.rpc.errors import RequestRefused, bad_request
from node.base.rpc.fan_out import ask_each
from node.partition import commands
from node.partition.commands import UNSTAMPED, Stamp
from node.store.metadata.assignment import assign_replicas
from node.store.metadata.catalog_access import CatalogAccess
from node.store.metadata.catalog_codec import CATALOG_CODEC
from node.store.metadata.objects.commands import ImportObjects
from node.store.metadata.objects.model import StoredObject
from node.store.metadata.partition_router import PartitionRouter, propose, topic_deleted
from node.store.metadata.restore import commands as r
from node.store.metadata.routing.commands import ImportTopology, TopologyChanged
from node.store.metadata.topics import commands as t
from node.store.metadata.topics.growth import is_growth_history
from node.store.metadata.topics.model import (
    NUMBER_MAX,
    PARTITIONS_PER_TOPIC_MAX,
    Subscription,
    Topic,
)
from node.store.metadata.topics.topic_settings import feature_level_of, violations
from node.store.replica import codec
from node.store.replica.local import LocalReplica
from node.store.storage.disk_watch import DiskRoom
from node.v1 import backup_pb2 as pb
from node.v1 import command_pb2
from quorumq.channel import M
from quorumq.v1 import admin_pb2
from quorumq.v1.messaging_pb2 import StartPosition

BATCHES_MAX = 1_000
ROWS_MAX = 500
_SLICE_COMMANDS = 100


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
        rows: tuple[Subscription, ...] = _rows_of(request.subscriptions)
        self._check_topic(request)
        await self._require_version(deadline)
        if request.topic.growths:
            await self._router.ensure_cluster_version(features.GROWTH)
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
        rows = _parsed(pb.BackupCatalog, request.rows, "rows")
        tables: list[Sized] = [rows.producers, rows.users, rows.tokens, rows.acls, rows.quotas]
        tables += rows.objects, rows.exchanges, rows.bindings
        if sum(map(len, tables)) > ROWS_MAX:
            raise bad_request("rows", f"at most {ROWS_MAX} are allowed at a time")
        command = r.ImportRows(
            backup_id=_backup_id(request.backup_id),
            next_producer_id=rows.next_producer_id,
            producers=_rows_of(rows.producers),
            users=_rows_of(rows.users),
            tokens=_rows_of(rows.tokens),
            acls=_rows_of(rows.acls),
            quotas=_rows_of(rows.quotas),
        )
        await self._require_version(deadline)
        if any(token.signing_secret for token in command.tokens):
            await self._router.ensure_cluster_version(features.ACCESS_KEYS)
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
        command = ImportTopology(
            exchanges=_rows_of(rows.exchanges), bindings=_rows_of(rows.bindings)
        )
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

    def _check_topic(self, request: pb.BeginRestoreRequest) -> None:
        topic = request.topic
        _backup_id(request.backup_id)
        if not 1 <= topic.partitions <= PARTITIONS_PER_TOPIC_MAX or not topic.replication_factor:
            raise bad_request("topic", "the number of partitions or replicas is invalid")
        if not is_growth_history(_rows_of(topic.growths), topic.partitions):
            raise bad_request("topic.growths", "do not lead to the topic's number of partitions")
        config = _parsed(admin_pb2.TopicConfig, topic.settings, "topic.settings")
        if wrong := violations(config, feature_level_max=feature_level_of(self._catalog)):
            raise RequestRefused("BAD_CONFIG", f"topic {topic.name}: {': '.join(wrong[0])}")

    def _create_command(self, request: pb.BeginRestoreRequest) -> r.CreateHiddenTopic:
        topic = request.topic
        rotation = self._catalog.numbers.next_topic
        assignment = assign_replicas(
            self._cluster, topic.partitions, topic.replication_factor, rotation
        )
        return r.CreateHiddenTopic(
            backup_id=request.backup_id,
            original_id=topic.topic_id,
            created_at_ms=topic.created_at_ms,
            growths=_rows_of(topic.growths),
            topic=t.CreateTopic(
                name=topic.name,
                partitions=topic.partitions,
                replication_factor=topic.replication_factor,
                settings=topic.settings,
                assignment=assignment,
            ),
        )

    async def _subscribe(self, topic: Topic, row: Subscription, deadline: Deadline) -> str:
        if (known := self._catalog.subscription_by_name(topic.number, row.name)) is not None:
            return known.subscription_id
        command = t.CreateSubscription(
            topic_id=topic.topic_id,
            name=row.name,
            kind=row.kind,
            settings=row.settings,
            start=_restored_start(row),
        )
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
                self._router.refuse_if_full(local, disk_full=self._disk.full)
                if self._cluster.platform.engine.pressure >= 1.0:
                    raise RequestRefused("THROTTLED", "the disk is behind")
            if request.batches:
                await _append(local, _checked_batches(request.batches))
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


def _restored_start(row: Subscription) -> bytes:
    """Turns a start that depends on the creation time, which a restore changes, into a time."""
    start = _parsed(StartPosition, row.start, "subscriptions.start")
    if start.HasField("time_ms"):
        start.time_ms = min(start.time_ms, row.created_at_ms)
    elif start.WhichOneof("at") not in ("earliest", "offset"):
        start.time_ms = row.created_at_ms
    return start.SerializeToString()


async def _append(local: LocalReplica, page: pb.BackupBatches) -> None:
    """Each command names the offset at which it applies, so a repeated one stores nothing."""
    term, proposals = local.group.term, []
    try:
        for command in _commands(page, local.store.machine.next_offset):
            proposals.append(local.group.propose(codec.encode(command), expected_term=term))
            if len(proposals) % _SLICE_COMMANDS == 0:
                await asyncio.sleep(0)
    except RaftRefused:
        if not proposals:
            raise
    # The response tells how far the partition got, and the caller continues from there.
    await asyncio.gather(*proposals, return_exceptions=True)


def _commands(page: pb.BackupBatches, next_offset: int) -> Iterator[commands.Command]:
    for batch in page.batches:
        if batch.base_offset < next_offset:
            continue
        if batch.base_offset > next_offset:
            yield commands.SkipOffsets(UNSTAMPED, next_offset, batch.base_offset)
        yield commands.Append(
            Stamp(0, batch.append_time_ms),
            batch.batch,
            batch.record_count,
            expected_next_offset=batch.base_offset,
            created_count=batch.record_count,
            created_min_ms=batch.created_min_ms,
            created_max_ms=batch.created_max_ms,
            features=batch.features,
            columns=batch.columns,
        )
        next_offset = batch.base_offset + batch.record_count


def _checked_batches(data: bytes) -> pb.BackupBatches:
    """Rejects what would stop the replicas that apply it."""
    page = _parsed(pb.BackupBatches, data, "batches")
    if len(page.batches) > BATCHES_MAX:
        raise bad_request("batches", f"at most {BATCHES_MAX} are allowed at a time")
    for batch in page.batches:
        end = batch.base_offset + batch.record_count
        if not batch.base_offset < end <= NUMBER_MAX or batch.append_time_ms < 0:
            raise bad_request("batches", f"the batch at offset {batch.base_offset} is invalid")
        _parsed(command_pb2.Columns, batch.columns, "batches")
    return page


def _parsed(message_type: type[M], data: bytes, field: str) -> M:
    try:
        return message_type.FromString(data)
    except DecodeError as error:
        raise bad_request(field, f"cannot be decoded: {error}") from error


def _rows_of(messages: Any) -> tuple[Any, ...]:
    try:
        return tuple(map(CATALOG_CODEC.row_of, messages))
    except ValueError as error:
        raise bad_request(
            "rows", f"a row has a value that this node does not know: {error}"
        ) from error


def _backup_id(backup_id: str) -> str:
    if not 1 <= len(backup_id) <= 100:
        raise bad_request("backup_id", "must have 1 to 100 characters")
    return backup_id
