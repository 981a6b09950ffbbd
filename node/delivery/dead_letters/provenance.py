"""Establishes where dead letters come from, and records that for their redriven copies.

A redrive strips a dead letter's headers and then deletes the dead letter, which would leave nothing
that links the copy to its original. The link is therefore stored with the copy's batch, in columns
that the state machine treats as opaque and that consumers never receive.

The broker's own appends have an `origin`, which names their source and which no producer can set.
A *routed* letter has passed through a dead-letter exchange, and has its history in one header.
Other letters have a set of headers for each time that they were given up (letters.py).
"""

from __future__ import annotations

import re
from datetime import datetime

from node.base.records.deaths import LETTER_PREFIX, deaths_of, reason_of
from node.delivery.dead_letters.kept import failures_at
from node.delivery.dead_letters.letters import RETURN_PREFIX, Letter, letter_of
from node.delivery.dead_letters.targets import QueueAddress, TargetFinder, address_of
from node.partition.commands import ADDRESSED, Append
from node.partition.machine import PartitionMachine
from node.partition.queues.queue import Queue
from node.partition.queues.update import shown_reason
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.topics.model import Topic, namespace_of
from node.store.replica import codec
from node.store.replica.local import LocalReplica
from node.store.replica.rows import row_columns, row_features
from node.store.storage.record_index import RecordRow
from node.v1 import command_pb2
from node.v1 import monitoring_pb2 as pb
from quorumq.v1 import records_pb2
from quorumq.v1.records_pb2 import Record

# Before machine version 10, a routed letter has this dedup id. The group is its subscription's id.
_EARLIER_ID = re.compile(r"[^/]+/\d+/([^/]+)/\d+")
# The size of a transfer counts only its records, which lack the history of a kept letter.
_NOTED_ATTEMPTS_MAX = 2_000


def append_of(local: LocalReplica, row: RecordRow) -> Append | None:
    """Returns the command that stored a batch, or None if its log entry holds something else."""
    data = local.store.command_data(row)
    command = None if data is None else codec.decode(memoryview(data))
    return command if isinstance(command, Append) else None


def details_of(
    record: records_pb2.Record, append: Append | None
) -> tuple[pb.LetterDetails, int] | None:
    """Returns why a record was last given up and its offset then, or None for other records."""
    values, history = _latest_header_set(record)
    if "reason" not in values or "offset" not in values:
        return _routed_details(record, append)
    details = pb.LetterDetails(
        topic=values["topic"].decode(),
        partition=int.from_bytes(values["partition"]),
        subscription=values["subscription"].decode(),
        reason=values["reason"].decode(),
        failed_attempts=int.from_bytes(values.get("attempts", b"")),
        at_ms=int.from_bytes(values.get("last-at-ms", b"")),
    )
    for line in history:
        time, _, reason = line.decode().partition(" ")
        at_ms = round(datetime.fromisoformat(time).timestamp() * 1000)
        details.attempts.add(at_ms=at_ms, reason=reason)
    if append is not None and append.origin is not None and not append.features & ADDRESSED:
        details.topic_id = _source_topic_id(append.origin.topic_id)
        details.subscription_id = append.origin.subscription_id
    return details, int.from_bytes(values["offset"])


def _latest_header_set(record: Record) -> tuple[dict[str, bytes], list[bytes]]:
    """Returns the last set's values by name without the prefix, and all its `history` lines."""
    values: dict[str, bytes] = {}
    history: list[bytes] = []
    for header in record.headers:
        if not header.name.startswith(LETTER_PREFIX):
            continue
        name = header.name.removeprefix(LETTER_PREFIX)
        if name == "reason":  # A record that was given up again has a further set of headers.
            values = {}
            history = []
        if name == "history":
            history.append(header.value)
        values[name] = header.value
    return values, history


def _source_topic_id(origin_id: str) -> str:
    """Removes any suffix, such as the one that `numbered_by` adds after a forced recovery."""
    return origin_id.partition(" ")[0]


def is_given_up(append: Append | None) -> bool:
    """Returns whether the command has stored dead letters, as opposed to redriven copies."""
    origin = None if append is None else append.origin
    return origin is not None and not origin.topic_id.startswith(RETURN_PREFIX)


def _routed_details(
    record: records_pb2.Record, append: Append | None
) -> tuple[pb.LetterDetails, int] | None:
    """Reads the details from the header of a dead-letter exchange. A producer can write that
    too, so it counts only if the broker stored the batch."""
    history = deaths_of(record) if is_given_up(append) else None
    if history is None or not history.origin.topic or append is None or append.origin is None:
        return None
    origin = history.origin
    details = pb.LetterDetails(
        topic=origin.topic,
        topic_id=_source_topic_id(append.origin.topic_id),
        partition=origin.partition,
        subscription=origin.subscription,
        subscription_id=append.origin.subscription_id,
        reason=reason_of(history),
        failed_attempts=origin.failed_attempts,
        at_ms=origin.at_ms,
    )
    return details, origin.offset


class NotesBuilder:
    """Collects the RedriveNotes of one batch of copies. Kept letters have no dead-letter topic."""

    def __init__(self, dead_letter_topic: Topic | None, partition: int) -> None:
        self._notes = pb.RedriveNotes(dead_letter_partition=partition)
        if dead_letter_topic is not None:
            self._notes.dead_letter_topic = dead_letter_topic.name
            self._notes.dead_letter_topic_id = dead_letter_topic.topic_id
        self._indexes: dict[bytes, int] = {}
        self._is_complete = True

    def add(self, offset: int, body: bytes, append: Append | None) -> None:
        """Adds the dead letter at this offset, which `append` has stored."""
        found = details_of(records_pb2.Record.FromString(body), append)
        if found is None:
            self._is_complete = False
        else:
            self.add_details(offset, *found)

    def add_details(self, offset: int, details: pb.LetterDetails, source_offset: int) -> None:
        notes = self._notes
        # Equal details are stored once, and records refer to them by index.
        index = self._indexes.setdefault(details.SerializeToString(), len(self._indexes))
        if index == len(notes.details):
            notes.details.append(details)
        notes.dead_letter_offsets.append(offset)
        notes.source_offsets.append(source_offset)
        notes.details_indexes.append(index)

    def encode(self) -> bytes:
        """Returns no notes at all unless they cover every record of the batch."""
        return self._notes.SerializeToString() if self._is_complete else b""


def kept_notes(
    topic: Topic, partition: int, subscription: str, queue: Queue | None, offsets: list[int]
) -> bytes:
    """Returns the RedriveNotes of the copies of dead letters that still lie in their queue."""
    failures = {} if queue is None else failures_at(queue, offsets)
    notes = NotesBuilder(None, partition)
    attempts_left = _NOTED_ATTEMPTS_MAX
    for offset in offsets:
        details = _source(topic, partition, subscription)
        if (failure := failures.get(offset)) is not None:
            details.reason = shown_reason(failure.reason)
            details.failed_attempts = failure.history.failed_attempts
            details.at_ms = failure.given_up_at_ms
            for attempt in failure.history.attempts if attempts_left > 0 else ():
                details.attempts.add(at_ms=attempt.at_ms, reason=shown_reason(attempt.reason))
        attempts_left -= len(details.attempts)
        notes.add_details(offset, details, offset)
    return notes.encode()


def move_notes(topic: Topic, partition: int, subscription: str, offsets: list[int]) -> bytes:
    """Returns the RedriveNotes of copies that a move has taken from a queue's backlog."""
    source = _source(topic, partition, subscription)
    return pb.RedriveNotes(moved_from=source, moved_offsets=offsets).SerializeToString()


def _source(topic: Topic, partition: int, subscription: str) -> pb.LetterDetails:
    return pb.LetterDetails(
        topic=topic.name, topic_id=topic.topic_id, partition=partition, subscription=subscription
    )


def former_id(topic: Topic) -> str:
    """Returns a topic's id in its backup or at its mirror's source, which older notes name."""
    return topic.source_id or topic.restored_by.rpartition(" ")[2]


def is_from(details: pb.LetterDetails, topic: Topic) -> bool:
    """Returns False if the record belonged to an earlier topic of the same name."""
    return details.topic_id in ("", topic.topic_id, former_id(topic))


def redrive_of(machine: PartitionMachine, row: RecordRow) -> tuple[str, pb.RedriveNotes] | None:
    """Returns the subscription id and the notes of a redriven batch, or None for other batches.

    The notes are empty if an earlier release took part in the redrive.
    """
    if not row_features(row) & ADDRESSED:
        return None
    columns = command_pb2.Columns.FromString(row_columns(row))
    notes = pb.RedriveNotes.FromString(columns.redrive_notes)
    return machine.mirror.addressee(columns.subscription_id), notes


class LetterRecognizer:
    """Distinguishes dead letters from records that only resemble one, for one scan.

    A producer can write the header of a dead-letter exchange, and could thereby have a redrive
    deliver to another team's queue. The header therefore needs evidence that the broker wrote it.
    """

    def __init__(self, catalog: TopicCatalog, topic: Topic, local: LocalReplica) -> None:
        self._catalog = catalog
        self._topic = topic
        self._local = local
        self._targets = TargetFinder(catalog)
        # These cache `_has_origin` for the latest batch.
        self._batch_offset = -1
        self._batch_has_origin = False

    def letter_of(self, record: Record, row: RecordRow) -> Letter | None:
        """Returns how a record of this batch was last given up, or None if it is no dead letter.

        Raises CorruptEntry.
        """
        # An exchange removes the headers of a dead-letter topic, so those are the later ones.
        if (letter := letter_of(record)) is not None:
            return letter
        if (history := deaths_of(record)) is None:
            return None
        death = history.deaths[0]
        origin = history.origin
        # The name is used, because a restore may have renamed the namespace.
        namespace = namespace_of(self._topic.name)
        source = address_of(self._catalog, namespace, death.queue, origin.topic)
        if not source.topic or not (self._has_origin(row) or self._is_earlier(record, row, source)):
            return None
        partition = origin.partition if origin.topic else None
        at_ms = origin.at_ms or death.first_at_ms
        return Letter(reason_of(history), source.topic, partition, source.subscription, at_ms)

    def _has_origin(self, row: RecordRow) -> bool:
        """Returns whether the broker itself has stored the batch as dead letters."""
        if self._batch_offset != row.base_offset:
            self._batch_has_origin = is_given_up(append_of(self._local, row))
            self._batch_offset = row.base_offset
        return self._batch_has_origin

    def _is_earlier(self, record: Record, row: RecordRow, source: QueueAddress) -> bool:
        """Accepts the letters that an upgrade or a restore has left without an origin.

        If the source queue still exists, it must match: a restored letter must be in one of its
        dead-letter targets, and a letter of an earlier release must name it in the dedup id.
        """
        catalog = self._catalog
        machine = self._local.store.machine
        if machine.origins.precedes_upgrade(machine.machine_version, row.base_offset):
            return True
        topic = catalog.topic_by_name(source.topic)
        queue = topic and catalog.subscription_by_name(topic.number, source.subscription)
        if machine.origins.is_imported(row.base_offset):
            return not queue or self._topic.name in self._targets.targets_of(queue)
        match = _EARLIER_ID.fullmatch(record.dedup_id)
        return match is not None and (not queue or queue.subscription_id == match[1])
