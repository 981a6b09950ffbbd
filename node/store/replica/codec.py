"""Encodes commands as log entries (proto/node/v1/command.proto), and decodes them.

An append's batch is the last field of its message, and the first five bytes give that field's
position. Decoding therefore parses only the header and slices out the batch. The whole entry is
still a valid protobuf message.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable
from functools import lru_cache, partial
from itertools import compress
from operator import attrgetter
from typing import Any

from google.protobuf.message import DecodeError, Message

from cluster import features
from node.base.records.kafka_batches import KAFKA_ENCODED
from node.partition import commands as c
from node.partition.accounts.account import Cause
from node.partition.cleanup.holes import Hole
from node.partition.commands.positions import NO_LEADER_EPOCH
from node.partition.offset_bits import bytes_of
from node.partition.queues.update import (
    Eviction,
    ExpiredPart,
    GiveUp,
    GrantsAhead,
    LetterCopies,
    LetterRoute,
    QueueAcks,
    QueueUpdate,
    RecordGroup,
    Selection,
    SessionOpening,
    Sorting,
)
from node.v1 import command_pb2 as pb

_HEADER_TAG = 0x0D  # field 1, fixed32
_HEADER = struct.Struct("<BI")
_BATCH_TAG = 0x7A  # field 15, length-delimited
_BATCH_HEAD_BYTES = 6  # the tag and a length of always five bytes
_MIRRORED_TAG = b"\xe1\x03"  # field 60, fixed64
_MIRRORED_HEADER = struct.Struct("<BI2sQ")
_SEQUENCE_RULES = {rules.value: rules for rules in c.SequenceRules}
_UPDATE_FIELDS = QueueUpdate.__match_args__
_update_values = attrgetter(*_UPDATE_FIELDS)


class UnknownCommand(ValueError):
    """An entry is damaged, or comes from a newer version that did not mark it. The replica
    stops."""


def encode(command: c.Command) -> bytes:
    """Returns the data of a COMMAND entry."""
    data = _encode(command)
    stamp = command.stamp
    return mirrored(data, stamp.source_index) if type(stamp) is c.MirroredStamp else data


def mirrored(data: bytes, source_index: int = 0) -> bytes:
    """Marks an encoded command as that of a mirror. Raises UnknownCommand."""
    header_bytes = _header_bytes(data) + _MIRRORED_HEADER.size - _HEADER.size
    head = _MIRRORED_HEADER.pack(_HEADER_TAG, header_bytes, _MIRRORED_TAG, source_index)
    return b"".join((head, memoryview(data)[_HEADER.size :]))


def is_mirrored(data: bytes | memoryview) -> bool:
    """Returns whether `mirrored` has marked the command. It accepts any entry of a shared group."""
    return data[0] == _HEADER_TAG and data[_HEADER.size : _HEADER.size + 2] == _MIRRORED_TAG


def source_index(data: bytes) -> int:
    """Returns the index with which a command was `mirrored`."""
    *_, index = _MIRRORED_HEADER.unpack_from(data)
    return int(index)


def header_of(data: bytes | memoryview) -> pb.Command:
    """Returns a command's message without its batch. Raises UnknownCommand."""
    try:
        return pb.Command.FromString(bytes(data[_HEADER.size : _header_bytes(data)]))
    except DecodeError as error:
        raise UnknownCommand(f"not a command: {error}") from error


def _encode(command: c.Command) -> bytes:
    if type(command) is c.Append:
        return encode_append(command)
    message = pb.Command(
        log_time_ms=command.stamp.log_time_ms, wall_time_ms=command.stamp.wall_time_ms
    )
    _ENCODERS[type(command)](message, command)
    if command.stamp.ahead_ms:
        _date_ahead(message, command.stamp)
    header = message.SerializeToString()
    return _HEADER.pack(_HEADER_TAG, _HEADER.size + len(header)) + header


def encode_append(append: c.Append, *, omits_batch: bool = False) -> bytes:
    """Encodes an append, the most frequent command. The batch is copied only once. With
    `omits_batch`, the result ends where the batch would begin."""
    stamp = append.stamp
    message = pb.Command(log_time_ms=stamp.log_time_ms, wall_time_ms=stamp.wall_time_ms)
    body = message.append
    body.record_count = append.record_count
    if append.features:
        body.features = append.features
    if append.producer is not None:
        body.producer_id = append.producer.producer_id
        body.producer_epoch = append.producer.epoch
        body.base_sequence = append.producer.base_sequence
    if append.producer_state:
        body.producer_state = append.producer_state
    if append.dedup_id:
        body.dedup_id = append.dedup_id
    if append.expected_next_offset is not None:
        body.expected_next_offset = append.expected_next_offset
    if append.partition_epoch:
        body.partition_epoch = append.partition_epoch
    if append.created_count:
        body.created_count = append.created_count
        body.created_min_ms = append.created_min_ms
        body.created_max_ms = append.created_max_ms
    if append.columns:
        body.columns = append.columns
    if append.grants:
        body.grants.extend(append.grants)
        message.machine_version = features.QUEUES
    if append.origin is not None:
        _fill(body.dead_letter_origin, append.origin)
        message.machine_version = features.ROUTED_LETTERS if append.origin.bits else features.QUEUES
    if append.producer is not None and append.producer.rules:
        body.sequence_rules = append.producer.rules
        message.machine_version = features.SELF_FENCING
    if append.dedup_ids:
        body.dedup_ids.extend(append.dedup_ids)
        message.machine_version = features.SHARED_DEDUP
    if append.transaction is not None:
        _fill_transaction(body.transaction, append.transaction)
        body.commits = append.commits
        message.machine_version = features.TRANSACTIONS
    if append.entries:
        body.entries = append.entries
        message.machine_version = features.REDIS_STREAMS
    if append.grants and append.grant_terms:
        body.grant_terms.extend(append.grant_terms)
        message.machine_version = features.GRANT_TERMS
    if append.kept is not None:
        body.kept = bytes_of(append.kept)
        message.machine_version = features.MIRRORS
    if append.features & KAFKA_ENCODED:
        message.machine_version = features.KAFKA_BATCHES
    if stamp.ahead_ms:
        _date_ahead(message, stamp)
    header = message.SerializeToString()
    start = _HEADER.pack(_HEADER_TAG, _HEADER.size + len(header))
    batch = b"" if omits_batch else append.batch
    return b"".join((start, header, _batch_head(len(append.batch)), batch))


def _date_ahead(message: pb.Command, stamp: c.Stamp) -> None:
    message.ahead_ms = stamp.ahead_ms
    message.machine_version = max(message.machine_version, features.DATES_AHEAD)


@lru_cache(maxsize=1024)
def _batch_head(size: int) -> bytes:
    # Field 15's tag and length. The length is a varint padded to five bytes, which every protobuf
    # parser reads, so that the batch's start follows from header_bytes alone.
    low = [size >> shift & 0x7F | 0x80 for shift in (0, 7, 14, 21)]
    return bytes((_BATCH_TAG, *low, size >> 28))


def decode(data: bytes | memoryview) -> c.Command:
    """Decodes an entry, with an append's batch as a slice of `data`. Raises UnknownCommand or
    NewerMachineVersion."""
    header_bytes = _header_bytes(data)
    try:
        message = pb.Command.FromString(bytes(data[_HEADER.size : header_bytes]))
    except DecodeError as error:
        raise UnknownCommand(f"not a command: {error}") from error
    if message.machine_version > features.MACHINE_VERSION:
        c.check_machine_version(message.machine_version)
    stamp = c.Stamp(message.log_time_ms, message.wall_time_ms)
    if message.HasField("source_index"):
        stamp = c.MirroredStamp(message.log_time_ms, message.wall_time_ms, message.source_index)
    stamp.ahead_ms = message.ahead_ms
    kind = message.WhichOneof("kind")
    if kind == "append":
        batch = data[header_bytes + _BATCH_HEAD_BYTES :]
        if header_bytes + _BATCH_HEAD_BYTES > len(data):
            raise UnknownCommand("an append without batch")
        return _decode_append(message.append, stamp, batch)
    if kind is None or header_bytes != len(data):
        raise UnknownCommand(f"a command of unknown kind, {len(data)} bytes")
    return _DECODERS[kind](getattr(message, kind), stamp)


def batch_of(data: bytes | memoryview) -> bytes | memoryview:
    """Returns an append's batch as a slice of `data`, without decoding the rest of the entry.
    Raises UnknownCommand if the entry has no batch."""
    batch_start = _header_bytes(data) + _BATCH_HEAD_BYTES
    if batch_start > len(data):
        raise UnknownCommand("a command without batch")
    return data[batch_start:]


def without_batch(data: bytes) -> bytes:
    """Returns an encoded command up to its batch, if it has one. Raises UnknownCommand."""
    return data[: _header_bytes(data) + _BATCH_HEAD_BYTES]


def with_entry_ids(columns: bytes, id_runs: bytes) -> bytes:
    """Returns a Columns message that also has these ids."""
    return columns + pb.Columns(entry_ids=id_runs).SerializeToString()


def _header_bytes(data: bytes | memoryview) -> int:
    """Returns where the header ends. The entry's CRC protects the rest, so it is not checked."""
    try:
        tag, header_bytes = _HEADER.unpack_from(data)
    except struct.error as error:
        raise UnknownCommand(f"not a command: {len(data)} bytes") from error
    if tag != _HEADER_TAG or not _HEADER.size <= header_bytes <= len(data):
        raise UnknownCommand(f"not a command: {len(data)} bytes that begin {data[:5].hex()}")
    return int(header_bytes)


def _decode_append(body: pb.Append, stamp: c.Stamp, batch: bytes | memoryview) -> c.Append:
    producer_id = body.producer_id
    if (rules := _SEQUENCE_RULES.get(body.sequence_rules)) is None:
        raise UnknownCommand(f"sequence_rules {body.sequence_rules} is not known")
    append = c.Append(
        stamp,
        batch,
        body.record_count,
        c.ProducerSequence(producer_id, body.producer_epoch, body.base_sequence, rules)
        if producer_id
        else None,
        body.producer_state,
        body.dedup_id,
        body.expected_next_offset if body.HasField("expected_next_offset") else None,
        body.created_count,
        body.created_min_ms,
        body.created_max_ms,
        body.features,
        body.columns,
        tuple(body.grants),
        _read(c.DeadLetterOrigin, body.dead_letter_origin)
        if body.HasField("dead_letter_origin")
        else None,
        partition_epoch=body.partition_epoch,
        dedup_ids=tuple(body.dedup_ids[:]),
        entries=body.entries,
    )
    if append.grants:
        append.grant_terms = tuple(body.grant_terms[:])
    if rules and body.HasField("transaction"):
        append.transaction = _read_transaction(body.transaction)
        append.commits = body.commits
    if body.HasField("kept"):
        append.kept = bits_of(body.kept)
    return append


def bits_of(data: bytes) -> int:
    return int.from_bytes(data, "little")


# --- dataclasses whose fields have the same names in their messages ------------------------------


def _values(item: Any) -> dict[str, Any]:
    """Returns the fields of a dataclass, except its stamp, as the arguments of its message."""
    values = {name: getattr(item, name) for name in item.__match_args__ if name != "stamp"}
    if "bits" in values:
        values["bits"] = bytes_of(values["bits"])
    return values


def _fill(body: Message, item: object) -> None:
    body.SetInParent()
    body.MergeFrom(type(body)(**_values(item)))


def _read[T](kind: type[T], body: Message, *values: object) -> T:
    """Builds a dataclass from `values` and, for its remaining fields, from its message."""
    for name in kind.__match_args__[len(values) :]:  # type: ignore[attr-defined]
        value = bits_of(getattr(body, name)) if name == "bits" else getattr(body, name)
        values += (value if isinstance(value, int | str | bytes) else tuple(value),)
    return kind(*values)


# --- queue updates: the changes that one Deliver command makes to one queue ----------------------


def _encode_deliver(message: pb.Command, command: c.Deliver) -> None:
    message.machine_version = features.QUEUES
    message.deliver.SetInParent()
    for update in command.updates:
        if update.dropped_reason or update.keeps_attempts:
            message.machine_version = features.FAILED_ATTEMPTS
        # An update uses few of its fields, and protobuf is slow for each one that it is given.
        fields = _update_values(update)
        values = dict(zip(compress(_UPDATE_FIELDS, fields), filter(None, fields), strict=True))
        for name, value in values.items():
            if name in _UPDATE_LISTS:
                encode_item, _ = _UPDATE_LISTS[name]
                values[name] = map(encode_item, value)
        if (ahead := update.ahead) is not None:
            values["ahead"] = pb.GrantsAhead(next_offset=ahead.next_offset, granted=ahead.granted)
        if update.letter_route is not None:
            values["letter_route"] = pb.LetterRoute(**update.letter_route._asdict())
        message.deliver.turns.add(**values)


def _decode_update(body: pb.QueueTurn) -> QueueUpdate:
    update = QueueUpdate(0)
    for field, value in body.ListFields():
        name = field.name
        if name in _UPDATE_LISTS:
            _, decode_item = _UPDATE_LISTS[name]
            value = tuple(map(decode_item, value))
        elif name == "ahead":
            value = GrantsAhead(value.next_offset, tuple(value.granted))
        elif name == "letter_route":
            key = value.routing_key if value.HasField("routing_key") else None
            value = LetterRoute(value.exchange, key, value.end_number)
        elif not isinstance(value, (int, str, bytes)):
            value = tuple(value)
        setattr(update, name, value)
    return update


# An update may have a selection or a group for each record, so these avoid `_values` and `_read`.
def _encode_selection(selection: Selection) -> pb.Selection:
    bits = bytes_of(selection.bits)
    return pb.Selection(
        session=selection.session, lease_ms=selection.lease_ms, source=selection.source, bits=bits
    )


def _decode_selection(body: pb.Selection) -> Selection:
    return Selection(body.session, body.lease_ms, body.source, bits_of(body.bits))


def _encode_sorting(sorting: Sorting) -> dict[str, Any]:
    groups = [
        pb.RecordGroup(
            bits=bytes_of(group.bits),
            priority=group.priority,
            due_at_ms=group.due_at_ms,
            expires_at_ms=group.expires_at_ms,
            is_unwanted=group.is_unwanted,
            tenant=group.tenant,
            joins=group.joins,
            is_deferred=group.is_deferred,
        )
        for group in sorting.groups
    ]
    return _values(sorting) | {"groups": groups}


def _decode_sorting(body: pb.Sorting) -> Sorting:
    groups = (
        RecordGroup(
            bits_of(group.bits),
            group.priority,
            group.due_at_ms,
            group.expires_at_ms,
            group.is_unwanted,
            group.tenant,
            group.joins,
            group.is_deferred,
        )
        for group in body.groups
    )
    return Sorting(body.first, body.count, tuple(groups), body.source, body.source_due_at_ms)


# The encoder and the decoder of each item, for the fields of an update that are lists of messages.
_UPDATE_LISTS: dict[str, tuple[Callable[[Any], object], Callable[[Any], object]]] = {
    "opened": (_values, partial(_read, SessionOpening)),
    "given_up": (_values, partial(_read, GiveUp)),
    "evicted": (_values, partial(_read, Eviction)),
    "dropped_parts": (_values, partial(_read, ExpiredPart)),
    "sorted": (_encode_sorting, _decode_sorting),
    "selected": (_encode_selection, _decode_selection),
    "letter_copies": (_values, partial(_read, LetterCopies)),
    "reasons": (lambda r: pb.FailureReason(entry=r[0], reason=r[1]), attrgetter("entry", "reason")),
}


# --- transactions --------------------------------------------------------------------------------


def encode_transaction(ref: c.TransactionRef) -> bytes:
    """Returns a serialized TransactionRef message, as nodes forward it with a batch."""
    body = pb.TransactionRef()
    _fill_transaction(body, ref)
    return body.SerializeToString()


def decode_transaction(data: bytes) -> c.TransactionRef:
    return _read_transaction(pb.TransactionRef.FromString(data))


def _fill_transaction(body: pb.TransactionRef, ref: c.TransactionRef) -> None:
    body.producer_id = ref.producer_id
    body.number = ref.number
    body.started_ms = ref.started_ms
    body.name = ref.name


def _read_transaction(body: pb.TransactionRef) -> c.TransactionRef:
    return c.TransactionRef(body.producer_id, body.number, body.started_ms, body.name)


def acks_message(acks: QueueAcks) -> pb.QueueAcks:
    values = _values(acks)
    values["given_up"] = map(_values, acks.given_up)
    return pb.QueueAcks(**values)


def acks_of(body: pb.QueueAcks) -> QueueAcks:
    given_up = tuple(_read(GiveUp, one) for one in body.given_up)
    return QueueAcks(
        body.subscription_id, body.failed_attempts_max, tuple(body.acknowledged), given_up
    )


def _encode_inputs(message: pb.Command, command: c.StageInputs) -> None:
    message.machine_version = max(features.TRANSACTIONS, _version_of_marks(command.positions))
    body = message.stage_inputs
    _fill_transaction(body.transaction, command.transaction)
    body.acks.extend(map(acks_message, command.acks))
    body.positions.extend(map(position_message, command.positions))
    body.commits = command.commits
    if command.mqtt_receipt:
        message.machine_version = features.MQTT
        body.mqtt_receipt = command.mqtt_receipt


def _decode_inputs(body: pb.StageInputs, stamp: c.Stamp) -> c.StageInputs:
    acks = tuple(map(acks_of, body.acks))
    positions = tuple(map(position_of, body.positions))
    ref = _read_transaction(body.transaction)
    return c.StageInputs(stamp, ref, acks, positions, body.commits, body.mqtt_receipt)


def _encode_end(message: pb.Command, command: c.EndTransaction) -> None:
    message.machine_version = features.TRANSACTIONS
    _fill_transaction(message.end_transaction.transaction, command.transaction)
    message.end_transaction.commit = command.commit


# --- other commands ------------------------------------------------------------------------------


def _encode_commits(message: pb.Command, command: c.CommitPositions) -> None:
    message.commit_positions.SetInParent()
    message.commit_positions.commits.extend(map(position_message, command.commits))
    if version := _version_of_marks(command.commits):
        message.machine_version = version


def _version_of_marks(commits: tuple[c.PositionCommit, ...]) -> int:
    """Returns the machine version that the commits' consumer group marks need, or 0 for none."""
    epochs = [commit.mark.leader_epoch for commit in commits if commit.mark is not None]
    if any(epoch != NO_LEADER_EPOCH for epoch in epochs):
        return features.COMMITTED_EPOCHS
    return features.GROUPS if epochs else 0


def position_message(commit: c.PositionCommit) -> pb.PositionCommit:
    body = pb.PositionCommit(
        subscription_id=commit.subscription_id,
        position=commit.position,
        generation=commit.generation,
        metadata=commit.metadata,
        cause=commit.cause,
    )
    if commit.mark is not None:
        body.mark.epoch = commit.mark.epoch
        body.mark.sequence = commit.mark.sequence
        body.mark.offset = commit.mark.offset
        if commit.mark.leader_epoch != NO_LEADER_EPOCH:
            body.mark.leader_epoch = commit.mark.leader_epoch
    return body


def position_of(body: pb.PositionCommit) -> c.PositionCommit:
    generation = body.generation if body.HasField("generation") else None
    mark = None
    if body.HasField("mark"):
        mark = c.GroupMark(body.mark.epoch, body.mark.sequence, body.mark.offset)
        if body.mark.HasField("leader_epoch"):
            mark.leader_epoch = body.mark.leader_epoch
    cause = Cause(body.cause) if body.cause else Cause.UNSPECIFIED
    return c.PositionCommit(
        body.subscription_id, body.position, generation, body.metadata, mark, cause
    )


def _encode_trim(message: pb.Command, command: c.Trim) -> None:
    message.trim.SetInParent()
    message.trim.first_offset = command.first_offset
    message.trim.is_purge = command.is_purge
    message.trim.holes.extend(number for hole in command.holes for number in hole)
    message.machine_version = features.QUEUES if command.holes else 0  # Holes came with queues.


def _decode_trim(body: pb.Trim, stamp: c.Stamp) -> c.Trim:
    holes = tuple(map(Hole, *_columns(body.holes[:], len(Hole._fields))))
    return c.Trim(stamp, body.first_offset, holes, body.is_purge)


def _columns(numbers: list[int], width: int) -> list[list[int]]:
    """Splits a flattened list of tuples, each of `width` numbers, into one list per field."""
    return [numbers[column::width] for column in range(width)]


def encode_segment(segment: c.RemoteSegment) -> bytes:
    return _segment_message(segment).SerializeToString()


def decode_segment(data: bytes) -> c.RemoteSegment:
    return _segment_of(pb.RemoteSegment.FromString(data))


def _segment_message(segment: c.RemoteSegment) -> pb.RemoteSegment:
    values = _values(segment)
    values["blocks"] = [number for block in segment.blocks for number in block]
    return pb.RemoteSegment(**values)


def _segment_of(body: pb.RemoteSegment) -> c.RemoteSegment:
    blocks = tuple(map(c.RemoteBlock, *_columns(body.blocks[:], len(c.RemoteBlock._fields))))
    return c.RemoteSegment(body.name, body.key, body.base_offset, blocks)


def _encode_offload(message: pb.Command, command: c.Offload) -> None:
    message.machine_version = features.TIERING
    message.offload.CopyFrom(_segment_message(command.segment))


def _decode_configure(body: pb.Configure, stamp: c.Stamp) -> c.Configure:
    settings = _read(c.Settings, body)
    try:
        settings.dedup_overflow = c.DedupOverflow(body.dedup_overflow)
    except ValueError as error:
        raise UnknownCommand(f"dedup_overflow {body.dedup_overflow} is not known") from error
    return c.Configure(stamp, settings)


def _encode_places(message: pb.Command, command: c.AwaitPlaces | c.NoteDecision) -> None:
    message.machine_version = features.MIRRORS
    is_awaiting = isinstance(command, c.AwaitPlaces)
    body: Message = message.await_places if is_awaiting else message.note_decision
    body.SetInParent()
    body.MergeFrom(type(body)(**_values(command) | {"places": place_messages(command.places)}))


def place_messages(places: Iterable[c.LogPlace]) -> list[pb.LogPlace]:
    return [pb.LogPlace(**_values(place)) for place in places]


def places_of(messages: Iterable[pb.LogPlace]) -> tuple[c.LogPlace, ...]:
    return tuple(c.LogPlace(one.topic_id, one.partition, one.index) for one in messages)


_ENCODERS: dict[type, Callable[..., None]] = {
    c.CommitPositions: _encode_commits,
    c.Deliver: _encode_deliver,
    c.Trim: _encode_trim,
    c.Offload: _encode_offload,
    c.AwaitPlaces: _encode_places,
    c.NoteDecision: _encode_places,
    c.StageInputs: _encode_inputs,
    c.EndTransaction: _encode_end,
    c.Configure: lambda message, command: _fill(message.configure, command.settings),
}
_DECODERS: dict[str, Callable[[Any, c.Stamp], c.Command]] = {
    "commit_positions": lambda body, stamp: c.CommitPositions(
        stamp, tuple(map(position_of, body.commits))
    ),
    "deliver": lambda body, stamp: c.Deliver(stamp, tuple(map(_decode_update, body.turns))),
    "trim": _decode_trim,
    "offload": lambda body, stamp: c.Offload(stamp, _segment_of(body)),
    "stage_inputs": _decode_inputs,
    "end_transaction": lambda body, stamp: c.EndTransaction(
        stamp, _read_transaction(body.transaction), body.commit
    ),
    "configure": _decode_configure,
    "await_places": lambda body, stamp: c.AwaitPlaces(stamp, places_of(body.places)),
    "note_decision": lambda body, stamp: c.NoteDecision(
        stamp, body.producer_id, body.number, places_of(body.places)
    ),
}


def _register(kind: type[Any], name: str, machine_version: int = 0) -> None:
    """Registers a command whose fields, after its stamp, are those of the message `name`."""

    def encode_fields(message: pb.Command, command: c.Command) -> None:
        message.machine_version = machine_version
        _fill(getattr(message, name), command)

    _ENCODERS[kind] = encode_fields
    _DECODERS[name] = partial(_read, kind)


_register(c.OpenProducer, "open_producer")
_register(c.DropPositions, "drop_positions")
_register(c.ExpireProducers, "expire_producers")
_register(c.SetMachineVersion, "set_machine_version")
_register(c.AssignPartition, "assign_partition", features.STREAM_OWNERS)
_register(c.OpenQueue, "open_queue", features.QUEUES)
_register(c.SeekQueue, "seek_queue", features.QUEUES)
_register(c.CancelRecords, "cancel_records", features.QUEUES)
_register(c.Redrive, "redrive", features.QUEUES)
_register(c.EndRedrive, "end_redrive", features.QUEUES)
_register(c.RefuseTransfer, "refuse_transfer", features.REFUSED_TRANSFERS)
_register(c.ChangeStreamFailures, "change_stream_failures", features.STREAM_FAILURES)
_register(c.SkipOffsets, "skip_offsets", features.RESTORE)
_register(c.StageState, "stage_state", features.RESTORE)
_register(c.FinishImport, "finish_import", features.RESTORE)
_register(c.PurgeQueue, "purge_queue", features.LEASE_OPTIONS)
_register(c.Compact, "compact", features.COMPACTION)
_register(c.EndCompaction, "end_compaction", features.COMPACTION)
_register(c.FenceSlotMap, "fence_slot_map", features.GROWTH)
_register(c.ChangeEntries, "change_entries", features.REDIS_STREAMS)
_register(c.CorrectTime, "correct_time", features.TIME_CORRECTION)
_register(c.ChangeGroup, "change_group", features.REDIS_STREAMS)
_register(c.MarkIdle, "mark_idle", features.QUEUE_IDLE_MARKS)
_register(c.Coordinate, "coordinate", features.TRANSACTIONS)
_register(c.RequireCatalog, "require_catalog", features.MIRRORS)
_register(c.MoveCursor, "move_cursor", features.MIRRORS)
_register(c.BeginCopy, "begin_copy", features.MIRRORS)
_register(c.FinishCopy, "finish_copy", features.MIRRORS)
_register(c.Promote, "promote", features.MIRRORS)
_register(c.TruncateUndoLog, "truncate_undo_log", features.UNDO_LOGS)
_register(c.ChangeGroupRows, "change_group_rows", features.GROUP_COORDINATORS)
_register(c.ChangeMqttSession, "change_mqtt_session", features.MQTT)
_register(c.RememberIds, "remember_ids", features.DRAINED_HISTORY)
