"""Fills partitions from a backup, on their leaders. Their topics are hidden until the restore ends.

A response tells how far the partitions have got, and the caller repeats a request until it is
stored. A request without records or state only returns that progress.

An import appends the records, *stages* the partition's state in parts, and ends with FinishImport,
which installs that state. `host` is the replica of an instance's shared group.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

from google.protobuf.message import DecodeError

from cluster.api import Cluster
from node.base.rpc.errors import RequestRefused, bad_request
from node.base.work.pace import paced
from node.log.copying.bulk import BulkWriter
from node.log.copying.importer import (
    CommandWriter,
    PartitionImporter,
    filling_commands,
    kept_loaded,
)
from node.messaging.backup.captures import BATCHES_MAX
from node.messaging.backup.shared_exporter import shared_store_of
from node.partition import commands
from node.partition.commands import UNSTAMPED
from node.store.metadata.partition_router import LeaderNotReady, PartitionRouter, topic_deleted
from node.store.metadata.topics.model import (
    NUMBER_MAX,
)
from node.store.replica.local import LocalReplica
from node.store.replica.shared_store import SharedStore
from node.store.storage.disk_watch import DiskRoom
from node.v1 import backup_pb2 as pb
from node.v1 import command_pb2
from quorumq.channel import WireMessage

# A restore slows down while a group has more instances than this that its leader has yet to load.
_BACKLOG_MAX = 256
_BACKLOG_PAUSES_MAX = 30
_BACKLOG_PAUSE_S = 0.05


class PartitionRestore:
    """Offers one operation for a single partition, and one for instances of a shared group."""

    def __init__(self, cluster: Cluster, router: PartitionRouter, disk: DiskRoom) -> None:
        self._cluster = cluster
        self._router = router
        self._catalog = router.catalog
        self._disk = disk
        self.partition = router.offer("backup.import", self._partition, changes=True)
        self.instances = router.offer("backup.import_instances", self._instances, changes=True)

    async def _partition(
        self, local: LocalReplica, request: pb.ImportPartitionRequest
    ) -> pb.ImportPartitionResponse:
        """Performs those steps of an import for which the request has data."""
        if not local.store.machine.imports.is_complete:
            self._require_hidden(local.topic)
            if request.batches or request.state:
                self._require_room(local)
            if request.batches:
                await self._append(local, parsed(pb.BackupBatches, request.batches, "batches"))
            writer = CommandWriter(self._cluster, local)
            if request.state:
                await PartitionImporter(writer, local).stage_part(request.state_part, request.state)
            if request.state_sha256:
                await writer.command(local, commands.FinishImport(UNSTAMPED, request.state_sha256))
            await writer.flush()
        machine = local.store.machine
        return pb.ImportPartitionResponse(
            next_offset=machine.next_offset, is_complete=machine.imports.is_complete
        )

    async def _append(self, local: LocalReplica, page: pb.BackupBatches) -> None:
        _check_batches(page)
        writer = CommandWriter(self._cluster, local)
        with suppress(RequestRefused):  # An earlier attempt may have stored the same batches.
            await PartitionImporter(writer, local).append(page)
            await writer.flush()

    async def _instances(
        self, host: LocalReplica, request: pb.ImportInstancesRequest
    ) -> pb.ImportInstancesResponse:
        """Imports small instances whole. Their commands need not wait for each other, since
        FinishImport is refused if records are missing."""
        store = shared_store_of(host)
        await self._wait_for_backlog(store, host.partition)
        if any(one.number >= self._catalog.numbers.next_topic for one in request.instances):
            raise LeaderNotReady("the topics are not known here yet")
        writer = CommandWriter(self._cluster, host)
        bulk = BulkWriter(self._router, writer, host)
        missing = []
        try:
            async for instance in paced(request.instances):
                if instance.state and await self._import_unloaded(bulk, host, instance):
                    continue
                if not _is_imported(store, instance.number):
                    missing.append(instance.number)
                    if instance.state:
                        await self._load_and_import(writer, store, instance)
            await bulk.send()
            await writer.flush()
            is_complete = all(_is_imported(store, number) for number in missing)
        except RequestRefused as refused:
            if refused.reason != "EXPECTED_OFFSET":
                raise
            is_complete = False  # An earlier attempt has stored some of the same batches.
        return pb.ImportInstancesResponse(is_complete=is_complete)

    async def _import_unloaded(
        self, bulk: BulkWriter, host: LocalReplica, instance: pb.BackupInstance
    ) -> bool:
        """Imports an empty instance without loading it. Returns False if that is not possible."""
        topic = self._catalog.topic(instance.number)
        if topic is None or not bulk.may_import(topic.number, instance):
            return False
        self._require_hidden(topic.number)
        self._require_room(host)
        _check_batches(instance.batches)
        filling, digest = filling_commands(instance)
        return await bulk.add_import(topic, [*filling, commands.FinishImport(UNSTAMPED, digest)])

    async def _load_and_import(
        self, writer: CommandWriter, store: SharedStore, instance: pb.BackupInstance
    ) -> None:
        if self._catalog.topic(instance.number) is None:
            raise topic_deleted()
        local = self._router.instances.get(store.id_of(instance.number), is_brief=True)
        if local is None:
            raise LeaderNotReady("the partition is not ready")
        self._require_hidden(local.topic)
        self._require_room(local)
        _check_batches(instance.batches)
        importer = PartitionImporter(writer, local)
        with kept_loaded(local):
            await importer.append(instance.batches)
            digest = await importer.stage(instance.state)
            await writer.command(local, commands.FinishImport(UNSTAMPED, digest))

    def _require_hidden(self, number: int) -> None:
        if not self._catalog.is_hidden(number):
            raise RequestRefused("OPERATION_CONFLICT", "the topic is not being restored")

    def _require_room(self, local: LocalReplica) -> None:
        self._router.refuse_if_full(local, disk_full=self._disk.full)
        if self._cluster.platform.engine.pressure >= 1.0:
            raise RequestRefused("THROTTLED", "the disk is behind")

    async def _wait_for_backlog(self, store: SharedStore, slot: int) -> None:
        """Pauses while many restored topics await their first load, because they occupy memory."""
        for _ in range(_BACKLOG_PAUSES_MAX):
            counters = self._catalog.shared.counters
            notices = counters.next_notices[slot] - counters.first_notices[slot]
            awaiting_load = len(store.awake) - len(store.cache.held)
            if max(awaiting_load, notices // 2) <= _BACKLOG_MAX:
                return
            await asyncio.sleep(_BACKLOG_PAUSE_S)


def _is_imported(store: SharedStore, number: int) -> bool:
    return store.cache.exists(number) and store.cache.load(number).machine.imports.is_complete


def _check_batches(page: pb.BackupBatches) -> None:
    """Rejects malformed batches, which would stop the replicas that apply them."""
    if len(page.batches) > BATCHES_MAX:
        raise bad_request("batches", f"at most {BATCHES_MAX} are allowed at a time")
    for batch in page.batches:
        end = batch.base_offset + batch.record_count
        if not batch.base_offset < end <= NUMBER_MAX or batch.append_time_ms < 0:
            raise bad_request("batches", f"the batch at offset {batch.base_offset} is invalid")
        parsed(command_pb2.Columns, batch.columns, "batches")


def parsed[M: WireMessage](message_type: type[M], data: bytes, field: str) -> M:
    try:
        return message_type.FromString(data)
    except DecodeError as error:
        raise bad_request(field, f"cannot be decoded: {error}") from error
