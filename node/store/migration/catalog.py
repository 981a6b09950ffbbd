"""Translates the catalog rows and commands of commit b8c6abc, the first storage format."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Any

from cluster.controller.commands import (
    CatalogCommand,
    CatalogStamp,
    ReportConfiguration,
    SetFeatureLevel,
    StartOperation,
)
from cluster.controller.model import (
    CatalogGroup,
    Counters,
    Operation,
    OperationState,
    Replica,
    number_of,
)
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.catalog_codec import CATALOG_CODEC
from node.store.metadata.topics.commands import AdvanceVersion, CreateSubscription, DeleteTopic
from node.store.metadata.topics.model import Subscription, TopicCounters
from node.v1 import legacy_pb2 as legacy
from quorumq.v1.messaging_pb2 import StartPosition


class CatalogTranslator:
    """Loads a legacy checkpoint, then translates and applies the commands that follow it in order.

    b8c6abc kept a tombstone for each dropped replica, and raised the catalog version when a node
    confirmed the deletion. Tombstones no longer exist, but nodes compare catalog versions, and
    their checkpoints lie at different indexes. The translator therefore tracks the tombstones to
    reproduce every version exactly.
    """

    def __init__(self, segments: Iterable[bytes]) -> None:
        self.catalog = TopicCatalog()
        self._tombstones: dict[int, Replica] = {}
        rows: list[Any] = []
        for data in segments:
            segment = legacy.LegacyCatalogSegment.FromString(data)
            rows += _rows(segment)
            for row in segment.tombstones:
                self._tombstones[row.replica_id] = Replica(
                    replica_id=row.replica_id, node_id=row.node_id, incarnation=row.incarnation
                )
        self.catalog.restore(rows)

    def checkpoint(self) -> list[tuple[bytes, bytes]]:
        """Returns the whole catalog as named checkpoint segments in the current format."""
        return [
            (table.segment_name(block), CATALOG_CODEC.encode_segment(table.block(block)))
            for table in self.catalog.tables()
            for block in table.blocks()
        ]

    def translate(self, data: bytes) -> bytes:
        """Returns the next command of the log in the current format."""
        message = legacy.LegacyCatalogCommand.FromString(data)
        command: CatalogCommand
        if not message.HasField("confirm_deleted"):
            command = _command(message)
        elif self._remove_tombstones(message.confirm_deleted):
            command = AdvanceVersion()
        else:  # a repeated confirmation only advanced the clocks, as this command does
            command = SetFeatureLevel(level=self.catalog.counters.feature_level)
        stamp = CATALOG_CODEC.decode(CatalogStamp.__name__, message.stamp, CatalogStamp)
        before = self._droppable_replicas(command)
        self.catalog.apply(command, stamp)
        for replica in before - self._droppable_replicas(command):
            self._tombstones[replica.replica_id] = replica
        return CATALOG_CODEC.encode_command(command, stamp)

    def _droppable_replicas(self, command: CatalogCommand) -> set[Replica]:
        group_ids: tuple[int, ...] = ()
        if isinstance(command, ReportConfiguration):
            group_ids = (command.group_id,)
        elif isinstance(command, DeleteTopic):
            topic = self.catalog.topic_by_id(command.topic_id)
            group_ids = topic.group_ids if topic else ()
        groups = map(self.catalog.group, group_ids)
        return {replica for group in groups if group for replica in group.replicas}

    def _remove_tombstones(self, confirmation: legacy.LegacyConfirmDeleted) -> bool:
        """Returns whether the confirmation changed the legacy catalog."""
        changed = False
        for replica_id in confirmation.replica_ids:
            replica = self._tombstones.get(replica_id)
            if replica is not None and replica.incarnation == confirmation.incarnation:
                del self._tombstones[replica_id]
                # The tombstones of a removed or replaced node were dropped with it.
                changed |= self.catalog.is_current(replica.node_id, replica.incarnation)
        return changed


def _command(message: legacy.LegacyCatalogCommand) -> CatalogCommand:
    field = message.WhichOneof("command")
    if field is None:
        raise ValueError("the controller's log contains a command of an unknown kind")
    body = getattr(message, field)
    command: CatalogCommand = CATALOG_CODEC.decode(_type_name(field), body, CatalogCommand)
    if isinstance(command, CreateSubscription):
        return replace(command, start=_start(command.start))
    if isinstance(command, StartOperation):
        topic_id = legacy.LegacyStartOperation.FromString(body).topic_id
        return replace(command, owner=number_of(topic_id))
    return command


def _rows(segment: legacy.LegacyCatalogSegment) -> list[Any]:
    rows: list[Any] = []
    for counters in segment.counters:
        values = {name: getattr(counters, name) for name in counters.DESCRIPTOR.fields_by_name}
        moved = ("next_topic", "next_subscription", "next_producer_id")
        rows.append(TopicCounters(**{name: values.pop(name) for name in moved}))
        rows.append(Counters(**values))
    for field, encoded in segment.ListFields():
        if field.message_type is None:
            kind = _type_name(field.name)
            rows += (_updated_row(CATALOG_CODEC.decode(kind, row, object)) for row in encoded)
    return rows


def _updated_row(row: object) -> object:
    """Returns the row that replaying the translated commands would produce."""
    if isinstance(row, CatalogGroup):
        return replace(row, machine_version=1)
    if isinstance(row, Subscription):
        return replace(row, start=_start(row.start))
    if isinstance(row, Operation) and row.state != OperationState.RUNNING:
        return replace(row, progress="" if row.reason else row.message)
    return row


def _start(data: bytes) -> bytes:
    old = legacy.LegacyStartPosition.FromString(data)
    start = StartPosition()
    match old.WhichOneof("at"):
        case "earliest":
            start.earliest.SetInParent()
        case "latest":
            start.latest.SetInParent()
        case "time_ms":
            start.time_ms = old.time_ms
    return start.SerializeToString()


def _type_name(field: str) -> str:
    return field.title().replace("_", "")
