"""Encodes and decodes peer traffic. It is the only module that knows both the messages of
cluster/raft and the protobuf of proto/cluster/v1.

    encode_envelope(s), decode_stream_request    Envelopes on a peer stream
    encode_chunk, decode_chunk                   one CatchUpChunk
    encode_catch_up_request, decode_catch_up_request

Decoding raises ValueError for anything that is not a complete message. frames.py detects corruption
in transit, but each entry's CRC is verified too: it dates from the entry's creation, so it also
reveals corruption on the sender's disk or in its memory. An unknown message kind is an error,
because a node must not act on part of an input that it does not understand.

The messages of a group keep their order. Across groups, only heartbeats move ahead.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache
from operator import attrgetter
from typing import Any

from google.protobuf.message import DecodeError

from cluster.buffers import Buffer
from cluster.interfaces import (
    CatchUpChunk,
    CatchUpRequest,
    CheckpointMeta,
    Envelope,
    Leads,
    Load,
    NodeBeat,
)
from cluster.raft.configuration import Configuration
from cluster.raft.messages import (
    AppendEntries,
    AppendEntriesReply,
    Entry,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    InstallSnapshotReply,
    Message,
    PreVote,
    PreVoteReply,
    RequestVote,
    RequestVoteReply,
    TimeoutNow,
    data_bytes,
)
from cluster.v1 import peer_pb2 as pb

# The sections of an encoded envelope. Decoding yields messages in this order.
_HEARTBEATS, _REPLIES, _MESSAGES = 0, 1, 2
_COLUMNS: dict[type[Message], int] = {Heartbeat: _HEARTBEATS, HeartbeatReply: _REPLIES}


class _Shape:
    """Maps one kind of message to a GroupMessage.

    `names` lists the protobuf fields that follow sender, to and term, in the order of the
    constructor's arguments. `attrgetter` reads them all in C.
    """

    def __init__(self, kind: pb.MessageKind, message: type[Message], *names: str) -> None:
        self.kind = kind
        self.message: Callable[..., Message] = message
        self.names = ("sender", "recipient", "term", *names)
        fields = message.__match_args__[: len(self.names)]
        self.read_message: Callable[[Message], tuple[Any, ...]] = attrgetter(*fields)
        self.read_wire: Callable[[pb.GroupMessage], tuple[Any, ...]] = attrgetter(*self.names)


_SHAPES = (
    _Shape(pb.MESSAGE_KIND_PRE_VOTE, PreVote, "index", "log_term"),
    _Shape(pb.MESSAGE_KIND_PRE_VOTE_REPLY, PreVoteReply, "flag"),
    _Shape(pb.MESSAGE_KIND_REQUEST_VOTE, RequestVote, "index", "log_term", "flag"),
    _Shape(pb.MESSAGE_KIND_REQUEST_VOTE_REPLY, RequestVoteReply, "flag"),
    # Its entries are encoded separately.
    _Shape(pb.MESSAGE_KIND_APPEND_ENTRIES, AppendEntries, "index", "log_term", "leader_commit"),
    _Shape(
        pb.MESSAGE_KIND_APPEND_ENTRIES_REPLY,
        AppendEntriesReply,
        "flag",
        "index",
        "conflict_index",
        "conflict_term",
        "may_lag",
    ),
    _Shape(pb.MESSAGE_KIND_HEARTBEAT, Heartbeat, "index", "read_round", "flag"),
    _Shape(pb.MESSAGE_KIND_HEARTBEAT_REPLY, HeartbeatReply, "read_round", "flag", "index"),
    _Shape(pb.MESSAGE_KIND_INSTALL_SNAPSHOT, InstallSnapshot, "index", "log_term"),
    _Shape(pb.MESSAGE_KIND_INSTALL_SNAPSHOT_REPLY, InstallSnapshotReply, "flag", "index"),
    _Shape(pb.MESSAGE_KIND_TIMEOUT_NOW, TimeoutNow),
)
# Length-delimited fields of peer.proto: (number << 3) | 2.
_ENVELOPE_TAG = bytes((1 << 3 | 2,))  # StreamRequest.envelopes
_MESSAGE_TAG = bytes((2 << 3 | 2,))  # Envelope.messages
_ENTRY_TAG = bytes((12 << 3 | 2,))  # GroupMessage.entries
_INDEX_MAX = (1 << 64) - 1
_PIECE_BYTES_MAX = 1 << 20
_JOINED_BYTES_MAX = 16 << 10  # below this, copying is faster than sending a separate buffer

_SHAPE_OF_MESSAGE = {shape.message: shape for shape in _SHAPES}
_SHAPE_OF_KIND = {int(shape.kind): shape for shape in _SHAPES}


def encode_envelope(envelope: Envelope) -> list[bytes]:
    """Encodes a StreamRequest with one envelope, as a list of buffers.

    Large entries are not copied: the buffers are the log's own bytes, shared by all peers.
    Concatenating several results yields one valid StreamRequest.

    The framing around messages and entries is written by hand, because protobuf would copy an
    entry's data three times (measured at 256 KiB: 270 us against 10).
    """
    parts: list[bytes] = [b""]  # reserved for the beat and the heartbeat columns
    head = None if envelope.beat is None else pb.Envelope(beat=_encode_beat(envelope.beat))
    messages = envelope.messages
    if len(messages) == 1:  # even a heartbeat, for which columns would cost more
        _put_message(parts, *messages[0])
    elif messages:
        head = pb.Envelope() if head is None else head
        _put_messages(head, parts, messages)
    if head is not None:
        parts[0] = head.SerializeToString()
    size = sum(map(len, parts))
    parts[:0] = (_ENVELOPE_TAG, _varint(size))
    return [b"".join(parts)] if size <= _JOINED_BYTES_MAX else _join_small_parts(parts)


def _join_small_parts(parts: list[bytes]) -> list[bytes]:
    joined: list[bytes] = []
    small: list[bytes] = []
    for part in parts:
        if len(part) <= _JOINED_BYTES_MAX:
            small.append(part)
        else:
            joined += (b"".join(small), part)
            small.clear()
    return [*joined, b"".join(small)] if small else joined


def encode_envelopes(envelope: Envelope) -> list[list[bytes]]:
    """Encodes an envelope, splitting a large one into several StreamRequests.

    The peer can then process the first while the rest are in transit. Order is preserved, the beat
    comes last, and a single message is never split.
    """
    if len(envelope.messages) <= 1:
        return [encode_envelope(envelope)]
    pieces: list[list[bytes]] = []
    piece, size = list[tuple[int, Message]](), 0
    for group_id, message in envelope.messages:
        message_bytes = data_bytes(message.entries) if type(message) is AppendEntries else 0
        if piece and size + message_bytes > _PIECE_BYTES_MAX:
            pieces.append(encode_envelope(Envelope(None, piece)))
            piece, size = [], 0
        piece.append((group_id, message))
        size += message_bytes
    pieces.append(encode_envelope(Envelope(envelope.beat, piece)))
    return pieces


def decode_stream_request(data: Buffer) -> list[Envelope]:
    """Decodes a StreamRequest. Raises ValueError."""
    try:
        request = pb.StreamRequest.FromString(data)  # type: ignore[arg-type] # It takes views.
    except DecodeError as error:
        raise ValueError(f"not a StreamRequest: {error}") from error
    envelopes = []
    # Slicing a repeated field is faster than iterating it, which ends by raising IndexError.
    for wire in request.envelopes[:]:
        messages: list[tuple[int, Message]] = []
        if wire.HasField("heartbeats"):
            for group_id, sender, to, term, commit, read_round, quiesce in _rows(wire.heartbeats):
                heartbeat = Heartbeat(sender, to, term, commit, read_round, quiesce)
                messages.append((group_id, heartbeat))
        if wire.HasField("heartbeat_replies"):
            rows = _rows(wire.heartbeat_replies)
            for group_id, sender, to, term, last, read_round, quiesced in rows:
                reply = HeartbeatReply(sender, to, term, read_round, quiesced, last)
                messages.append((group_id, reply))
        for wire_message in wire.messages[:]:
            messages.append((wire_message.group_id, _decode_message(wire_message)))
        for group_id, message in messages:
            if not (message.sender and message.to):
                raise ValueError(f"group {group_id}: {message} names no replica")
        beat = _decode_beat(wire.beat) if wire.HasField("beat") else None
        envelopes.append(Envelope(beat, messages))
    return envelopes


def encode_chunk(chunk: CatchUpChunk) -> bytes:
    """Encodes a chunk as a CatchUpResponse."""
    _check_chunk(chunk)
    response = pb.CatchUpResponse(
        done=chunk.done, is_difference=chunk.is_difference, size_bytes=chunk.size_bytes
    )
    if (meta := chunk.meta) is not None:
        response.meta.index = meta.index
        response.meta.term = meta.term
        response.meta.configuration = meta.configuration.encode()
        response.meta.live_index = meta.live_index
    if chunk.entries:
        response.entry_indexes.extend([entry.index for entry in chunk.entries])
        response.entries.extend([entry.encoded for entry in chunk.entries])
    for name, content in chunk.segments:
        response.segments.add(name=name, data=content)
    for key, value in chunk.rows:
        response.rows.add(name=key, data=value)
    return response.SerializeToString()


def decode_chunk(data: bytes) -> CatchUpChunk:
    """Decodes a CatchUpResponse. Raises ValueError."""
    try:
        response = pb.CatchUpResponse.FromString(data)
    except DecodeError as error:
        raise ValueError(f"not a catch-up chunk: {error}") from error
    indexes = response.entry_indexes
    if len(indexes) != len(response.entries):
        raise ValueError(f"{len(response.entries)} entries with {len(indexes)} indexes")
    chunk = CatchUpChunk(
        meta=_decode_meta(response.meta) if response.HasField("meta") else None,
        entries=[
            Entry.decode(index, entry)
            for index, entry in zip(indexes, response.entries, strict=True)
        ],
        segments=[(segment.name, segment.data) for segment in response.segments],
        rows=[(row.name, row.data) for row in response.rows],
        done=response.done,
        is_difference=response.is_difference,
        size_bytes=response.size_bytes,
    )
    _check_chunk(chunk)
    return chunk


def encode_catch_up_request(request: CatchUpRequest) -> bytes:
    return pb.CatchUpRequest(
        group_id=request.group_id,
        from_replica=request.from_replica,
        to_replica=request.to_replica,
        applied_index=request.applied_index,
        staged_index=request.staged_index,
        holdings=request.holdings,
    ).SerializeToString()


def decode_catch_up_request(data: bytes) -> CatchUpRequest:
    """Decodes a CatchUpRequest. Raises ValueError."""
    try:
        request = pb.CatchUpRequest.FromString(data)
    except DecodeError as error:
        raise ValueError(f"not a CatchUpRequest: {error}") from error
    return CatchUpRequest(
        request.group_id,
        request.from_replica,
        request.to_replica,
        request.applied_index,
        request.staged_index,
        request.holdings,
    )


def _encode_beat(beat: NodeBeat) -> pb.NodeBeat:
    wire = pb.NodeBeat(
        wall_ms=beat.wall_ms,
        avoids_leadership=beat.avoids_leadership,
        asks_leads=beat.asks_leads,
        disk_full=beat.disk_full,
        ignored_jump_ms=beat.ignored_jump_ms,
        unconfirmed_ms=beat.unconfirmed_ms,
        reserve_bytes=beat.reserve_bytes,
        is_short_of_cpu=beat.load.is_short_of_cpu,
        backlogs=beat.load.backlogs,
        delivered_per_s=beat.load.delivered_per_s,
        is_last_resort=beat.is_last_resort,
        flush_ms=beat.flush_ms,
        disk_hangs=beat.disk_hangs,
    )
    if beat.leads is not None:
        wire.leads.version, wire.leads.since = beat.leads.version, beat.leads.since
        wire.leads.group_ids.extend([group_id for group_id, _ in beat.leads.groups])
        wire.leads.terms.extend([term for _, term in beat.leads.groups])
    return wire


def _put_messages(
    head: pb.Envelope, parts: list[bytes], messages: Sequence[tuple[int, Message]]
) -> None:
    columns: tuple[list[tuple[int, Message]], list[tuple[int, Message]]] = ([], [])
    latest_section: dict[int, int] = {}  # by group id
    for group_id, message in messages:
        section = _COLUMNS.get(type(message), _MESSAGES)
        if (after := latest_section.get(group_id, _HEARTBEATS)) > section:
            section = _MESSAGES  # in a column it would overtake an earlier message
        if section != after:
            latest_section[group_id] = section
        if section == _MESSAGES:
            _put_message(parts, group_id, message)
        else:
            columns[section].append((group_id, message))
    if columns[_HEARTBEATS]:
        _fill_heartbeats(head.heartbeats, columns[_HEARTBEATS])
    if columns[_REPLIES]:
        _fill_replies(head.heartbeat_replies, columns[_REPLIES])


def _put_message(parts: list[bytes], group_id: int, message: Message) -> None:
    """Appends the message as a field of an Envelope.

    Concatenated protobuf encodings merge, so the fields that stay the same for a whole term are
    encoded only once. The two frequent kinds name the rest of their fields directly.
    """
    shape = _SHAPE_OF_MESSAGE[type(message)]
    fixed = _encode_address(group_id, shape.kind, message.sender, message.to, message.term)
    entries: list[bytes] = []
    if type(message) is AppendEntries:
        fixed += _encode_position(
            message.prev_log_index, message.prev_log_term, message.leader_commit
        )
        for entry in message.entries:
            entries += (_ENTRY_TAG, _varint(len(entry.encoded)), entry.encoded)
    elif type(message) is AppendEntriesReply and not (
        message.conflict_index or message.conflict_term
    ):
        body = pb.GroupMessage(
            flag=message.success, index=message.match_index, may_lag=message.may_lag
        )
        fixed += body.SerializeToString()
    else:
        fields = zip(shape.names[3:], shape.read_message(message)[3:], strict=True)
        fixed += pb.GroupMessage(**dict(fields)).SerializeToString()
    parts += (_MESSAGE_TAG, _varint(len(fixed) + sum(map(len, entries))), fixed, *entries)


@lru_cache(maxsize=4096)
def _encode_address(group_id: int, kind: pb.MessageKind, sender: int, to: int, term: int) -> bytes:
    address = pb.GroupMessage(group_id=group_id, kind=kind, sender=sender, recipient=to, term=term)
    return address.SerializeToString()


@lru_cache(maxsize=256)  # a group's followers usually receive the same append in one turn
def _encode_position(index: int, log_term: int, leader_commit: int) -> bytes:
    position = pb.GroupMessage(index=index, log_term=log_term, leader_commit=leader_commit)
    return position.SerializeToString()


@lru_cache(maxsize=1024)
def _varint(number: int) -> bytes:
    encoded = bytearray()
    while number >= 0x80:
        encoded.append(number & 0x7F | 0x80)
        number >>= 7
    encoded.append(number)
    return bytes(encoded)


def _fill_heartbeats(out: pb.Heartbeats, pairs: list[tuple[int, Message]]) -> None:
    _fill_common(out, pairs)
    beats = [m for _, m in pairs if isinstance(m, Heartbeat)]
    out.indexes.extend([m.leader_commit for m in beats])
    out.read_rounds.extend([m.read_round for m in beats])
    out.quiesce.extend([m.quiesce for m in beats])


def _fill_replies(out: pb.Heartbeats, pairs: list[tuple[int, Message]]) -> None:
    _fill_common(out, pairs)
    replies = [m for _, m in pairs if isinstance(m, HeartbeatReply)]
    out.indexes.extend([m.last_log_index for m in replies])
    out.read_rounds.extend([m.read_round for m in replies])
    out.quiesce.extend([m.quiesced for m in replies])


def _fill_common(out: pb.Heartbeats, pairs: list[tuple[int, Message]]) -> None:
    out.group_ids.extend([group_id for group_id, _ in pairs])
    out.senders.extend([m.sender for _, m in pairs])
    out.recipients.extend([m.to for _, m in pairs])
    out.terms.extend([m.term for _, m in pairs])


def _decode_message(wire: pb.GroupMessage) -> Message:
    shape = _SHAPE_OF_KIND.get(wire.kind)
    if shape is None:
        raise ValueError(f"unknown message kind {wire.kind}")
    message = shape.message(*shape.read_wire(wire))
    if entries := wire.entries[:]:
        if type(message) is not AppendEntries:
            raise ValueError(f"{message} with entries")
        first = message.prev_log_index + 1
        if message.prev_log_index + len(entries) > _INDEX_MAX:
            raise ValueError(f"{len(entries)} entries from {first} on exceed the last index")
        message.entries = list(map(Entry.decode, itertools.count(first), entries))
    return message


def _rows(columns: pb.Heartbeats) -> Iterator[tuple[int, int, int, int, int, int, bool]]:
    lists = (
        columns.group_ids,
        columns.senders,
        columns.recipients,
        columns.terms,
        columns.indexes,
        columns.read_rounds,
        columns.quiesce,
    )
    lengths = [len(column) for column in lists]
    if min(lengths) != max(lengths):
        raise ValueError(f"heartbeat columns of unequal length: {lengths}")
    return zip(*lists, strict=True)


def _decode_beat(wire: pb.NodeBeat) -> NodeBeat:
    leads = None
    if wire.HasField("leads"):
        group_ids, terms = wire.leads.group_ids, wire.leads.terms
        if len(group_ids) != len(terms):
            raise ValueError(f"{len(group_ids)} led groups with {len(terms)} terms")
        groups = tuple(zip(group_ids, terms, strict=True))
        leads = Leads(groups, wire.leads.version, wire.leads.since)
    flags = wire.avoids_leadership, wire.asks_leads, wire.disk_full
    jumps_ms = wire.ignored_jump_ms, wire.unconfirmed_ms
    load = Load(wire.is_short_of_cpu, wire.backlogs, wire.delivered_per_s)
    disk = wire.flush_ms if wire.HasField("flush_ms") else None, wire.disk_hangs
    return NodeBeat(
        wire.wall_ms, leads, *flags, *jumps_ms, wire.reserve_bytes, load, wire.is_last_resort, *disk
    )


def _decode_meta(wire: pb.CheckpointMeta) -> CheckpointMeta:
    try:
        configuration = Configuration.decode(wire.configuration)
    except AssertionError as error:  # unsorted ids or ids in two roles: bad input, not a bug
        raise ValueError(f"checkpoint {wire.index}: {error}") from error
    return CheckpointMeta(wire.index, wire.term, configuration, wire.live_index)


def _check_chunk(chunk: CatchUpChunk) -> None:
    parts = (chunk.meta is not None, bool(chunk.entries), bool(chunk.segments), chunk.done)
    if sum(parts) != 1:
        raise ValueError(
            f"a catch-up chunk carries one thing; meta, entries, segments, done: {parts}"
        )
    if chunk.rows and not chunk.entries:
        raise ValueError(f"{len(chunk.rows)} derived rows without the entries they come from")
    indexes = [entry.index for entry in chunk.entries]
    if any(low >= high for low, high in itertools.pairwise(indexes)):
        raise ValueError(f"catch-up entries do not rise: {indexes[:10]}")
