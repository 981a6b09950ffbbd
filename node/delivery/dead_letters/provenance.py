"""Records where redriven copies come from.

A redrive strips a dead letter's headers and then deletes the dead letter, which would leave nothing
that links the copy to its original. The link is therefore stored with the copy's batch, in columns
that the state machine treats as opaque and that consumers never receive.
"""

from __future__ import annotations

from datetime import datetime

from node.base.records.deaths import LETTER_PREFIX, deaths_of, reason_of
from node.delivery.dead_letters.letters import RETURN_PREFIX
from node.partition.commands import ADDRESSED, Append
from node.partition.machine import PartitionMachine
from node.store.metadata.topics.model import Topic
from node.store.replica import codec
from node.store.replica.local import LocalReplica
from node.store.replica.store import row_columns, row_features
from node.store.storage.record_index import RecordRow
from node.v1 import command_pb2
from node.v1 import monitoring_pb2 as pb
from quorumq.v1 import records_pb2


def append_of(local: LocalReplica, row: RecordRow) -> Append | None:
    """Returns the command that stored a batch, or None if its log entry holds something else."""
    data = local.store.command_data(row)
    command = None if data is None else codec.decode(memoryview(data))
    return command if isinstance(command, Append) else None


def details_of(
    record: records_pb2.Record, append: Append | None
) -> tuple[pb.LetterDetails, int] | None:
    """Returns why a record was last given up and its offset then, or None for other records."""
    values: dict[str, bytes] = {}
    history: list[bytes] = []
    for header in record.headers:
        if not header.name.startswith(LETTER_PREFIX):
            continue
        name = header.name.removeprefix(LETTER_PREFIX)
        if name == "reason":  # A record that was given up again has a further set of headers.
            values, history = {}, []
        if name == "history":
            history.append(header.value)
        values[name] = header.value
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
        details.topic_id = append.origin.topic_id.partition(" ")[0]  # See `numbered_by`.
        details.subscription_id = append.origin.subscription_id
    return details, int.from_bytes(values["offset"])


def is_given_up(append: Append | None) -> bool:
    """Returns whether the command has stored dead letters, as opposed to redriven copies."""
    origin = None if append is None else append.origin
    return origin is not None and not origin.topic_id.startswith(RETURN_PREFIX)


def _routed_details(
    record: records_pb2.Record, append: Append | None
) -> tuple[pb.LetterDetails, int] | None:
    """A producer can write the header too, so it counts only if the broker stored the batch."""
    history = deaths_of(record) if is_given_up(append) else None
    if history is None or not history.origin.topic or append is None or append.origin is None:
        return None
    origin = history.origin
    details = pb.LetterDetails(
        topic=origin.topic,
        topic_id=append.origin.topic_id.partition(" ")[0],
        partition=origin.partition,
        subscription=origin.subscription,
        subscription_id=append.origin.subscription_id,
        reason=reason_of(history),
        failed_attempts=origin.failed_attempts,
        at_ms=origin.at_ms,
    )
    return details, origin.offset


class NotesBuilder:
    """Collects the RedriveNotes of one batch of copies."""

    def __init__(self, dead_letter_topic: Topic, partition: int) -> None:
        self._notes = pb.RedriveNotes(
            dead_letter_topic=dead_letter_topic.name,
            dead_letter_topic_id=dead_letter_topic.topic_id,
            dead_letter_partition=partition,
        )
        self._indexes: dict[bytes, int] = {}
        self._is_complete = True

    def add(self, offset: int, body: bytes, append: Append | None) -> None:
        """Adds the dead letter at this offset, which `append` has stored."""
        found = details_of(records_pb2.Record.FromString(body), append)
        if found is None:
            self._is_complete = False
            return
        notes, (details, source_offset) = self._notes, found
        index = self._indexes.setdefault(details.SerializeToString(), len(self._indexes))
        if index == len(notes.details):
            notes.details.append(details)
        notes.dead_letter_offsets.append(offset)
        notes.source_offsets.append(source_offset)
        notes.details_indexes.append(index)

    def encode(self) -> bytes:
        """Returns no notes at all unless they cover every record of the batch."""
        return self._notes.SerializeToString() if self._is_complete else b""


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
    return machine.mirror.addressee(columns.subscription_id), pb.RedriveNotes.FromString(
        columns.redrive_notes
    )
