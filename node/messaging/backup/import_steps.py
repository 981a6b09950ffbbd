"""Checks the requests of a restore, and turns them into commands."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Any

from google.protobuf.message import DecodeError

from cluster.api import Cluster, RaftRefused
from node.base.rpc.errors import RequestRefused, bad_request
from node.messaging.backup.batches import BATCHES_MAX
from node.partition import commands
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.catalog_codec import CATALOG_CODEC
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.topics import commands as t
from node.store.metadata.topics.growth import is_growth_history
from node.store.metadata.topics.model import (
    NUMBER_MAX,
    PARTITIONS_PER_TOPIC_MAX,
    Subscription,
)
from node.store.metadata.topics.topic_settings import feature_level_of, violations
from node.store.replica import codec
from node.store.replica.local import LocalReplica
from node.store.storage.disk_watch import DiskRoom
from node.v1 import backup_pb2 as pb
from node.v1 import catalog_pb2, command_pb2
from quorumq.channel import M
from quorumq.v1 import admin_pb2
from quorumq.v1.messaging_pb2 import StartPosition

_SLICE_COMMANDS = 100


def _restored_start(row: Subscription) -> bytes:
    """Turns a start that depends on the creation time, which a restore changes, into a time."""
    start = parsed(StartPosition, row.start, "subscriptions.start")
    if start.HasField("time_ms"):
        start.time_ms = min(start.time_ms, row.created_at_ms)
    elif start.WhichOneof("at") not in ("earliest", "offset"):
        start.time_ms = row.created_at_ms
    return start.SerializeToString()


async def propose_all(
    local: LocalReplica, wanted: Iterable[commands.Command]
) -> list[asyncio.Future[object]]:
    """Proposes commands in order, until the group refuses one. Raises if that is the first."""
    term, proposals = local.group.term, []
    try:
        for command in wanted:
            proposals.append(local.group.propose(codec.encode(command), expected_term=term))
            if len(proposals) % _SLICE_COMMANDS == 0:
                await asyncio.sleep(0)
    except RaftRefused:
        if not proposals:
            raise
    return proposals


def check_topic(topic: catalog_pb2.Topic, catalog: TopicCatalog) -> None:
    if not 1 <= topic.partitions <= PARTITIONS_PER_TOPIC_MAX or not topic.replication_factor:
        raise bad_request("topic", "the number of partitions or replicas is invalid")
    if not is_growth_history(rows_of(topic.growths), topic.partitions):
        raise bad_request("topic.growths", "do not lead to the topic's number of partitions")
    config = parsed(admin_pb2.TopicConfig, topic.settings, "topic.settings")
    if wrong := violations(config, feature_level_max=feature_level_of(catalog)):
        raise RequestRefused("BAD_CONFIG", f"topic {topic.name}: {': '.join(wrong[0])}")


def subscription_command(topic_id: str, row: Subscription) -> t.CreateSubscription:
    return t.CreateSubscription(
        topic_id=topic_id,
        name=row.name,
        kind=row.kind,
        settings=row.settings,
        start=_restored_start(row),
    )


def check_batches(page: pb.BackupBatches) -> None:
    """Rejects what would stop the replicas that apply it."""
    if len(page.batches) > BATCHES_MAX:
        raise bad_request("batches", f"at most {BATCHES_MAX} are allowed at a time")
    for batch in page.batches:
        end = batch.base_offset + batch.record_count
        if not batch.base_offset < end <= NUMBER_MAX or batch.append_time_ms < 0:
            raise bad_request("batches", f"the batch at offset {batch.base_offset} is invalid")
        parsed(command_pb2.Columns, batch.columns, "batches")


def parsed(message_type: type[M], data: bytes, field: str) -> M:
    try:
        return message_type.FromString(data)
    except DecodeError as error:
        raise bad_request(field, f"cannot be decoded: {error}") from error


def rows_of(messages: Any) -> tuple[Any, ...]:
    try:
        return tuple(map(CATALOG_CODEC.row_of, messages))
    except ValueError as error:
        raise bad_request(
            "rows", f"a row has a value that this node does not know: {error}"
        ) from error


def checked_backup_id(backup_id: str) -> str:
    if not 1 <= len(backup_id) <= 100:
        raise bad_request("backup_id", "must have 1 to 100 characters")
    return backup_id


def refuse_if_full(
    cluster: Cluster, router: PartitionRouter, disk: DiskRoom, local: LocalReplica
) -> None:
    router.refuse_if_full(local, disk_full=disk.full)
    if cluster.platform.engine.pressure >= 1.0:
        raise RequestRefused("THROTTLED", "the disk is behind")
