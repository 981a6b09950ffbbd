"""Decides which queue and partition a redriven record goes to, and whether it fits there.

A dead letter returns to the queue that gave it up, unless the request names a destination. Within
that queue, it goes to the partition that owns its key.

Limits are checked here, before the record departs. Afterwards the destination could not refuse it,
because an earlier attempt may have stored it. For example, if a queue with `length_max` 100 holds
98 records, the first two letters of a step get a destination, and the others get QUEUE_FULL.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from node.base.filters.topic_filters import name_fault
from node.base.records.groups import ordering_key
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.delivery.dead_letters.letters import (
    Letter,
    is_bare,
    without_letter,
)
from node.delivery.dead_letters.redrive_receiver import RedriveReceiver
from node.store.metadata.catalog_access import CatalogAccess
from node.store.metadata.former_queues import is_remnant
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.policies.exemptions import is_mqtt_queue
from node.store.metadata.policies.queues import settings_with_policies
from node.store.metadata.policies.topics import effective_settings
from node.store.metadata.topics.key_hashes import has_owned, partition_of_key
from node.store.metadata.topics.model import Subscription, SubscriptionKind, Topic
from node.store.metadata.topics.subscription_settings import QueueRules
from node.store.metadata.topics.topic_settings import settings_of
from node.v1 import consume_pb2 as pb
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import records_pb2

ASK_TIMEOUT_S = 2.0  # A step should answer before the coordinator repeats it.
_FIRST_EPOCH = 1  # Every partition that existed before a growth refuses it.

GONE = RequestRefused("SUBSCRIPTION_NOT_FOUND", "the subscription was deleted meanwhile")
QUEUE_FULL = RequestRefused("QUOTA", "the queue has reached a limit; repeat when it has room")
QUEUE_DELETED = RequestRefused(
    "BAD_REQUEST",
    "the queue was deleted, and its remnant takes no messages: name another destination, as with"
    " `--to TOPIC SUBSCRIPTION`",
)
_FOR_A_STREAM = RequestRefused(
    "BAD_REQUEST",
    "a subscription of kind STREAM cannot receive a record that the others of its topic do not:"
    " name a queue subscription instead, as with `--to TOPIC SUBSCRIPTION`",
)
_NO_MQTT_TOPIC = RequestRefused(
    "BAD_REQUEST", "MQTT clients cannot receive a record whose subject or key is no MQTT topic"
)
_BARE = RequestRefused("BAD_REQUEST", "the dead letter was stored without a copy of its record")
_TOO_LARGE = RequestRefused("RECORD_TOO_LARGE", "a record exceeds the queue's record_bytes_max")

# A record as it is stored at its source, and its history if it is a dead letter.
Original = tuple[Letter | None, records_pb2.Record]


class Destination(NamedTuple):
    subscription_id: str = ""  # empty if the letters are discarded
    topic_id: str = ""
    partition: int = 0


class _Queue(NamedTuple):
    topic: Topic
    row: Subscription
    is_mqtt: bool


@dataclass(slots=True)
class _Room:
    """Counts what one partition of a queue can still take."""

    records: int = sys.maxsize
    size_bytes: int = sys.maxsize  # of values
    stored_bytes: int = sys.maxsize  # of whole records

    def take(self, record: records_pb2.Record) -> bool:
        """Returns whether a record fits. No smaller one may overtake one that does not."""
        self.records -= 1
        self.size_bytes -= len(record.value)
        self.stored_bytes -= record.ByteSize()
        return min(self.records, self.size_bytes, self.stored_bytes) >= 0


class Destinations:
    """Finds the destinations of one step, and counts the room that its records will take."""

    def __init__(
        self,
        router: PartitionRouter,
        access: CatalogAccess,
        receiver: RedriveReceiver,
        wanted: admin.RedriveRequest,
    ) -> None:
        self._router = router
        self._access = access
        self._receiver = receiver
        self._wanted = wanted
        # This caches the destination of each source topic and subscription.
        self._queues: dict[tuple[str, str], _Queue | RequestRefused] = {}
        self._rooms: dict[Destination, _Room] = {}

    async def reserve(
        self, letter: Letter, record: records_pb2.Record
    ) -> Destination | RequestRefused:
        """Returns where a letter goes and takes room for it there, or returns why it stays.

        Raises RequestRefused if that is not known now.
        """
        wanted = self._wanted
        if wanted.discard:
            return Destination()
        if is_bare(record):
            return _BARE
        source = letter.topic, letter.subscription
        if source not in self._queues:
            self._queues[source] = await self._queue_of(letter)
        queue = self._queues[source]
        if isinstance(queue, RequestRefused):
            return _without_names(queue, wanted)
        if queue.is_mqtt and not _has_mqtt_topic(record.SerializeToString(), letter):
            return _NO_MQTT_TOPIC
        partition = _partition_of(queue.topic, letter, record)
        to = Destination(queue.row.subscription_id, queue.topic.topic_id, partition)
        if wanted.dry_run:  # It needs no right on the destination, so it must not reveal a backlog.
            return to
        if len(record.value) > settings_of(queue.topic).limits.record_bytes_max:
            return _TOO_LARGE
        if to not in self._rooms:
            self._rooms[to] = await self._room_in(queue, partition)
        return to if self._rooms[to].take(record) else QUEUE_FULL

    async def _queue_of(self, letter: Letter) -> _Queue | RequestRefused:
        """Returns the letter's destination, or why it has none. Raises RequestRefused if that is
        not known now."""
        wanted = self._wanted
        names = (letter.topic, letter.subscription)
        wanted_id = wanted.source_subscription_id
        if wanted.destination_topic:
            names = (wanted.destination_topic, wanted.destination_subscription)
            wanted_id = ""
        elif not letter.topic:
            text = "a record is not a dead letter, so it has no source: name a destination"
            return RequestRefused("BAD_REQUEST", text)
        elif wanted.allowed_topics and letter.topic not in wanted.allowed_topics:
            text = "a dead letter comes from a topic that is not among allowed_topics"
            return RequestRefused("PERMISSION_DENIED", text)
        try:
            within = Deadline(ASK_TIMEOUT_S)
            topic, row = await self._access.subscription(*names, wanted_id or None, within)
        except RequestRefused as refused:
            if refused.error.retriable:
                raise
            return refused
        if row.kind is not SubscriptionKind.QUEUE:
            return _FOR_A_STREAM
        if is_remnant(row):
            return QUEUE_DELETED
        return _Queue(topic, row, is_mqtt_queue(self._router.catalog, row))

    async def _room_in(self, queue: _Queue, partition: int) -> _Room:
        """Returns what fits within a queue's length limits and its topic's `retention_bytes`.

        Raises RequestRefused.
        """
        catalog = self._router.catalog
        rules = settings_with_policies(catalog, queue.row).rules or QueueRules()
        retention_bytes = effective_settings(catalog, queue.topic).retention_bytes
        room = _Room()
        # A move holds up its source until it is stored, so it first asks if the leader is there.
        if not (rules.has_length_limit or retention_bytes or self._wanted.moves_backlog):
            return room
        group_id = queue.topic.group_ids[partition]
        request = pb.RedriveBacklogRequest(subscription_id=queue.row.subscription_id)
        within = Deadline(ASK_TIMEOUT_S)
        backlog = await self._router.ask(group_id, self._receiver.backlog, request, within)
        if rules.length_max is not None:
            room.records = rules.length_max - backlog.records
        if rules.length_bytes_max is not None:
            room.size_bytes = rules.length_bytes_max - backlog.stored_bytes
        if retention_bytes:
            room.stored_bytes = retention_bytes - backlog.stored_bytes
        return room


def epoch_of(target: Topic, partition: int, originals: Sequence[Original]) -> int:
    """Returns an epoch that the partition refuses if a key has moved since the letters left."""
    if target.growths:
        for letter, record in originals:
            is_hashed = ordering_key(record) is not None
            if is_hashed and _partition_of(target, letter, record) != partition:
                return _FIRST_EPOCH
    return target.partition_epoch


def _partition_of(topic: Topic, letter: Letter | None, record: records_pb2.Record) -> int:
    """Returns the partition that now owns the record's key or group. A record returns to its former
    partition if it has neither, or if its producer chose that partition by another rule."""
    former = None if letter is None else letter.partition
    if (key := ordering_key(record)) is not None:
        is_return = (
            letter is not None
            and letter.topic == topic.name
            and (letter.at_ms >= topic.created_at_ms or bool(topic.restored_by))
        )
        if former is None or not is_return or has_owned(topic, former, key):
            return partition_of_key(topic, key)
    return (former or 0) % topic.partitions


def _has_mqtt_topic(body: bytes, letter: Letter) -> bool:
    """Returns whether an MQTT client can receive the copy. Its queue would discard any other."""
    copy = records_pb2.Record.FromString(without_letter(body, is_letter=bool(letter.topic)))
    try:
        return not name_fault(copy.subject or copy.key.decode())
    except UnicodeDecodeError:
        return False


def _without_names(refused: RequestRefused, wanted: admin.RedriveRequest) -> RequestRefused:
    """Removes the names of sources from the error of a dry run, which needs no right on them."""
    is_named = refused.reason not in ("BAD_REQUEST", "PERMISSION_DENIED")
    if wanted.dry_run and is_named and not wanted.destination_topic:
        text = "the queue that gave them up no longer exists; `quorumq dlq summary` lists sources"
        return RequestRefused(refused.reason, text)
    return refused
