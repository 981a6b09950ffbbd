"""Commands <-> the bytes of log entries (proto/node/v1/command.proto): the only file knowing both.

The body of an append is the last field of its command, and the first five bytes say where that
field begins. So decoding parses the header alone, and the body is one slice. What is written is
nevertheless one valid protobuf message.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from dataclasses import fields
from typing import Any

from google.protobuf.message import DecodeError

from cluster import features
from node.partition.commands import (
    Append,
    AssignPartition,
    CancelRecords,
    Command,
    CommitPositions,
    Compact,
    Configure,
    DeadLetterOrigin,
    DedupOverflow,
    Deliver,
    DropPositions,
    EndCompaction,
    EndRedrive,
    ExpireProducers,
    FenceSlotMap,
    FinishImport,
    GroupMark,
    OpenProducer,
    OpenQueue,
    PositionCommit,
    ProducerSequence,
    PurgeQueue,
    Redrive,
    SeekQueue,
    SequenceRules,
    SetMachineVersion,
    Settings,
    SkipOffsets,
    StageState,
    Stamp,
    Trim,
    check_machine_version,
)
from node.partition.holes import Hole
from node.partition.offset_bits import bytes_of
from node.partition.queue_turn import (
    Eviction,
    GiveUp,
    GrantsAhead,
    QueueTurn,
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
_SEQUENCE_RULES = {rules.value: rules for rules in SequenceRules}


class UnknownCommand(ValueError):
    """An entry's bytes are no command that this code knows: they are damaged, or of a newer version
    that does not say so. The replica stops."""


def encode(command: Command) -> bytes:
    """The bytes of a COMMAND entry."""
    if type(command) is Append:
        return encode_append(command)
    message = pb.Command(
        log_time_ms=command.stamp.log_time_ms, wall_time_ms=command.stamp.wall_time_ms
    )
    _ENCODERS[type(command)](message, command)
    header = message.SerializeToString()
    return _HEADER.pack(_HEADER_TAG, _HEADER.size + len(header)) + header


def encode_append(append: Append) -> bytes:
    """The same for an append, the frequent case. Copies the batch once, into the entry."""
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
        message.machine_version = 2
    if append.origin is not None:
        origin = append.origin
        body.dead_letter_origin.topic_id = origin.topic_id
        body.dead_letter_origin.partition = origin.partition
        body.dead_letter_origin.subscription_id = origin.subscription_id
        body.dead_letter_origin.number = origin.number
        message.machine_version = features.ROUTED_LETTERS if origin.bits else 2
        body.dead_letter_origin.bits = bytes_of(origin.bits)
    if append.producer is not None and append.producer.rules:
        body.sequence_rules = append.producer.rules
        message.machine_version = features.SELF_FENCING
    if append.dedup_ids:
        body.dedup_ids.extend(append.dedup_ids)
        message.machine_version = features.SHARED_DEDUP
    header = message.SerializeToString()
    # Field 15's tag and length. The length is a varint padded to five bytes, which every protobuf
    # parser reads, so that the batch's place follows from header_bytes alone.
    size = len(append.batch)
    low = [size >> shift & 0x7F | 0x80 for shift in (0, 7, 14, 21)]
    return b"".join(
        (
            _HEADER.pack(_HEADER_TAG, _HEADER.size + len(header)),
            header,
            bytes((_BATCH_TAG, *low, size >> 28)),
            append.batch,
        )
    )


def decode(data: bytes | memoryview) -> Command:
    """What an entry says. The batch of an append is a slice of `data`. Raises UnknownCommand,
    NewerMachineVersion."""
    header_bytes = _header_bytes(data)
    try:
        message = pb.Command.FromString(bytes(data[_HEADER.size : header_bytes]))
    except DecodeError as error:
        raise UnknownCommand(f"not a command: {error}") from error
    check_machine_version(message.machine_version)
    stamp = Stamp(message.log_time_ms, message.wall_time_ms)
    kind = message.WhichOneof("kind")
    if kind == "append":
        batch = data[header_bytes + _BATCH_HEAD_BYTES :]
        if header_bytes + _BATCH_HEAD_BYTES > len(data):
            raise UnknownCommand("an append without batch")
        return _decode_append(message.append, stamp, batch)
    if kind is None or header_bytes != len(data):
        raise UnknownCommand(f"a command of unknown kind, {len(data)} bytes")
    return _DECODERS[kind](message, stamp)


def batch_of(data: bytes | memoryview) -> bytes:
    """The batch of an append's entry as it came from the producer, without decoding anything else.
    Raises UnknownCommand when the entry holds none."""
    at = _header_bytes(data) + _BATCH_HEAD_BYTES
    if at > len(data):
        raise UnknownCommand("a command without batch")
    return bytes(data[at:])


def latest_due_ms(columns: bytes, append_time_ms: int) -> int:
    """Returns the wall time from which every record of a batch with these columns is due."""
    parsed = pb.Columns.FromString(columns)
    relative_ms: int = append_time_ms + max(parsed.delay_ms, default=0)
    return max((relative_ms, *parsed.deliver_at_ms))


def _header_bytes(data: bytes | memoryview) -> int:
    """Where the header ends. The rest is guarded by the entry's CRC, not checked again."""
    try:
        tag, header_bytes = _HEADER.unpack_from(data)
    except struct.error as error:
        raise UnknownCommand(f"not a command: {len(data)} bytes") from error
    if tag != _HEADER_TAG or not _HEADER.size <= header_bytes <= len(data):
        raise UnknownCommand(f"not a command: {len(data)} bytes that begin {data[:5].hex()}")
    return int(header_bytes)


def _decode_append(body: pb.Append, stamp: Stamp, batch: bytes | memoryview) -> Append:
    producer_id = body.producer_id
    if (rules := _SEQUENCE_RULES.get(body.sequence_rules)) is None:
        raise UnknownCommand(f"sequence_rules {body.sequence_rules} is not known")
    return Append(
        stamp,
        batch,
        body.record_count,
        ProducerSequence(producer_id, body.producer_epoch, body.base_sequence, rules)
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
        _origin(body.dead_letter_origin) if body.HasField("dead_letter_origin") else None,
        partition_epoch=body.partition_epoch,
        dedup_ids=tuple(body.dedup_ids[:]),
    )


def _origin(origin: pb.DeadLetterOrigin) -> DeadLetterOrigin:
    bits = int.from_bytes(origin.bits, "little")
    return DeadLetterOrigin(
        origin.topic_id, origin.partition, origin.subscription_id, origin.number, bits
    )


def _put_commit_positions(message: pb.Command, command: CommitPositions) -> None:
    message.commit_positions.SetInParent()
    for commit in command.commits:
        body = message.commit_positions.commits.add(
            subscription_id=commit.subscription_id,
            position=commit.position,
            generation=commit.generation,
            metadata=commit.metadata,
        )
        if commit.mark is not None:
            message.machine_version = 8
            body.mark.epoch = commit.mark.epoch
            body.mark.sequence = commit.mark.sequence
            body.mark.offset = commit.mark.offset


def _put_deliver(message: pb.Command, command: Deliver) -> None:
    is_newer = any(turn.dropped_reason or turn.keeps_attempts for turn in command.turns)
    message.machine_version = 3 if is_newer else 2
    message.deliver.SetInParent()
    for turn in command.turns:
        add_turn(message.deliver, turn)


def _put_redrive(message: pb.Command, command: Redrive) -> None:
    message.machine_version = 2
    body = message.redrive
    body.operation = command.operation
    body.base_offset = command.base_offset
    body.bits = bytes_of(command.bits)
    body.subscription_id = command.subscription_id
    body.topic_id = command.topic_id
    body.partition = command.partition


def _put_trim(message: pb.Command, command: Trim) -> None:
    message.trim.SetInParent()
    message.trim.first_offset = command.first_offset
    message.trim.is_purge = command.is_purge
    message.trim.holes.extend(number for hole in command.holes for number in hole)
    message.machine_version = 2 if command.holes else 0


def _put_compact(message: pb.Command, command: Compact) -> None:
    message.machine_version = features.COMPACTION
    message.compact.base_offset = command.base_offset
    message.compact.bits = bytes_of(command.bits)
    message.compact.stored_bytes = command.stored_bytes


def _put_configure(message: pb.Command, command: Configure) -> None:
    settings = command.settings
    message.configure.version = settings.version
    message.configure.dedup_window_count = settings.dedup_window_count
    message.configure.dedup_overflow = int(settings.dedup_overflow)  # type: ignore[assignment]
    message.configure.dedup_window_ms = settings.dedup_window_ms
    message.configure.producer_expiry_ms = settings.producer_expiry_ms


_ENCODERS: dict[type, Callable[..., None]] = {
    CommitPositions: _put_commit_positions,
    Deliver: _put_deliver,
    Redrive: _put_redrive,
    Trim: _put_trim,
    Compact: _put_compact,
    Configure: _put_configure,
}


def _commit_positions(message: pb.Command, stamp: Stamp) -> Command:
    return CommitPositions(
        stamp,
        tuple(
            PositionCommit(
                commit.subscription_id,
                commit.position,
                commit.generation if commit.HasField("generation") else None,
                commit.metadata,
                GroupMark(commit.mark.epoch, commit.mark.sequence, commit.mark.offset)
                if commit.HasField("mark")
                else None,
            )
            for commit in message.commit_positions.commits
        ),
    )


def _deliver(message: pb.Command, stamp: Stamp) -> Command:
    return Deliver(stamp, tuple(map(decode_turn, message.deliver.turns)))


def _redrive(message: pb.Command, stamp: Stamp) -> Command:
    body = message.redrive
    return Redrive(
        stamp,
        body.operation,
        body.base_offset,
        bits_of(body.bits),
        body.subscription_id,
        body.topic_id,
        body.partition,
    )


def _trim(message: pb.Command, stamp: Stamp) -> Command:
    holes = map(Hole, *[iter(message.trim.holes)] * 5)
    return Trim(stamp, message.trim.first_offset, tuple(holes), message.trim.is_purge)


def _compact(message: pb.Command, stamp: Stamp) -> Command:
    body = message.compact
    return Compact(stamp, body.base_offset, bits_of(body.bits), body.stored_bytes)


def _configure(message: pb.Command, stamp: Stamp) -> Command:
    body = message.configure
    try:
        overflow = DedupOverflow(body.dedup_overflow)
    except ValueError as error:
        raise UnknownCommand(f"dedup_overflow {body.dedup_overflow} is not known") from error
    settings = Settings(
        body.version,
        body.dedup_window_count,
        overflow,
        body.dedup_window_ms,
        body.producer_expiry_ms,
    )
    return Configure(stamp, settings)


_DECODERS: dict[str, Callable[[pb.Command, Stamp], Command]] = {
    "commit_positions": _commit_positions,
    "deliver": _deliver,
    "redrive": _redrive,
    "trim": _trim,
    "compact": _compact,
    "configure": _configure,
}


def _plain(kind: type[Any], name: str, *, machine_version: int = 0) -> None:
    """A command whose fields, behind its stamp, are those of its message."""
    names = [field.name for field in fields(kind)][1:]

    def put(message: pb.Command, command: Command) -> None:
        message.machine_version = machine_version
        body = getattr(message, name)
        body.SetInParent()
        for field in names:
            value = getattr(command, field)
            if isinstance(value, tuple):
                getattr(body, field).extend(value)
            else:
                setattr(body, field, value)

    def take(message: pb.Command, stamp: Stamp) -> Command:
        body = getattr(message, name)
        values = [getattr(body, field) for field in names]
        command: Command = kind(
            stamp, *(v if isinstance(v, int | str | bytes) else tuple(v) for v in values)
        )
        return command

    _ENCODERS[kind], _DECODERS[name] = put, take


_plain(OpenProducer, "open_producer")
_plain(AssignPartition, "assign_partition", machine_version=2)
_plain(DropPositions, "drop_positions")
_plain(OpenQueue, "open_queue", machine_version=2)
_plain(SeekQueue, "seek_queue", machine_version=2)
_plain(CancelRecords, "cancel_records", machine_version=2)
_plain(EndRedrive, "end_redrive", machine_version=2)
_plain(ExpireProducers, "expire_producers")
_plain(SetMachineVersion, "set_machine_version")
_plain(SkipOffsets, "skip_offsets", machine_version=6)
_plain(StageState, "stage_state", machine_version=6)
_plain(FinishImport, "finish_import", machine_version=6)
_plain(PurgeQueue, "purge_queue", machine_version=7)
_plain(EndCompaction, "end_compaction", machine_version=features.COMPACTION)
_plain(FenceSlotMap, "fence_slot_map", machine_version=8)


def add_turn(deliver: pb.Deliver, turn: QueueTurn) -> None:
    deliver.turns.add(
        queue=turn.queue,
        failed_attempts_max=turn.failed_attempts_max,
        opened=[
            pb.SessionOpening(
                session_id=opening.session_id,
                timeout_ms=opening.timeout_ms,
                consumer_name=opening.consumer_name,
            )
            for opening in turn.opened
        ],
        settled=turn.settled,
        returned=turn.returned,
        given_up=[
            pb.GiveUp(
                lease_id=give_up.lease_id,
                first=give_up.first,
                count=give_up.count,
                reason=give_up.reason,
                headers=give_up.headers,
            )
            for give_up in turn.given_up
        ],
        extended=turn.extended,
        closed=turn.closed,
        expired=turn.expired,
        dropped=turn.dropped,
        dropped_reason=turn.dropped_reason,
        keeps_attempts=turn.keeps_attempts,
        reasons=[pb.FailureReason(entry=entry, reason=text) for entry, text in turn.reasons],
        retry_rows_max=turn.retry_rows_max,
        extended_ranges=turn.extended_ranges,
        disconnected=turn.disconnected,
        is_only_partition=turn.is_only_partition,
        settles_waiting=turn.settles_waiting,
        counts_every_delivery=turn.counts_every_delivery,
        lease_total_ms_max=turn.lease_total_ms_max,
        undelivered=turn.undelivered,
        evicted=[pb.Eviction(source=one.source, bits=bytes_of(one.bits)) for one in turn.evicted],
        evicted_reason=turn.evicted_reason,
        presence=turn.presence,
        had_consumer=turn.had_consumer,
        purged_below=turn.purged_below,
        reclaimed=turn.reclaimed,
        sorted=map(_sorting_message, turn.sorted),
        selected=map(_selection_message, turn.selected),
        dead_lettered_below=turn.dead_lettered_below,
        granted=turn.granted,
        ahead=None
        if turn.ahead is None
        else pb.GrantsAhead(next_offset=turn.ahead.next_offset, granted=turn.ahead.granted),
    )


def _selection_message(chosen: Selection) -> pb.Selection:
    bits = bytes_of(chosen.bits)
    return pb.Selection(
        session=chosen.session, lease_ms=chosen.lease_ms, source=chosen.source, bits=bits
    )


def decode_turn(turn: pb.QueueTurn) -> QueueTurn:
    return QueueTurn(
        turn.queue,
        turn.failed_attempts_max,
        tuple(
            SessionOpening(opening.session_id, opening.timeout_ms, opening.consumer_name)
            for opening in turn.opened
        ),
        tuple(turn.settled),
        tuple(turn.returned),
        tuple(
            GiveUp(give_up.lease_id, give_up.first, give_up.count, give_up.reason, give_up.headers)
            for give_up in turn.given_up
        ),
        tuple(turn.extended),
        tuple(turn.closed),
        tuple(turn.expired),
        tuple(turn.dropped),
        tuple(map(_sorting, turn.sorted)),
        turn.dead_lettered_below,
        tuple(turn.granted),
        GrantsAhead(turn.ahead.next_offset, tuple(turn.ahead.granted))
        if turn.HasField("ahead")
        else None,
        tuple(
            Selection(chosen.session, chosen.lease_ms, chosen.source, bits_of(chosen.bits))
            for chosen in turn.selected
        ),
        turn.dropped_reason,
        turn.keeps_attempts,
        tuple((told.entry, told.reason) for told in turn.reasons),
        turn.retry_rows_max,
        tuple(turn.extended_ranges),
        tuple(turn.disconnected),
        turn.is_only_partition,
        turn.settles_waiting,
        turn.counts_every_delivery,
        turn.lease_total_ms_max,
        tuple(turn.undelivered),
        tuple(Eviction(one.source, bits_of(one.bits)) for one in turn.evicted),
        turn.evicted_reason,
        tuple(turn.presence),
        turn.had_consumer,
        turn.purged_below,
        reclaimed=tuple(turn.reclaimed),
    )


def bits_of(data: bytes) -> int:
    return int.from_bytes(data, "little")


def _sorting_message(sorting: Sorting) -> pb.Sorting:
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
    return pb.Sorting(
        first=sorting.first,
        count=sorting.count,
        groups=groups,
        source=sorting.source,
        source_due_at_ms=sorting.source_due_at_ms,
    )


def _sorting(sorting: pb.Sorting) -> Sorting:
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
        for group in sorting.groups
    )
    return Sorting(
        sorting.first, sorting.count, tuple(groups), sorting.source, sorting.source_due_at_ms
    )
