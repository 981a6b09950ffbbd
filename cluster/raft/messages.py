"""The messages that the replicas of a group exchange, and the entries and state that they persist.

Field names follow the Raft paper and dissertation (Ongaro, 2014). Replicas are addressed by replica
id. The controller never reuses one, so a wiped node cannot answer in place of its former replica.
cluster/wire.py defines the encoding of messages.

Indexes and terms start at 1, and 0 means "none". A message's `term` is the sender's current term,
except in `PreVote`, where it is the term in which the sender would campaign.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import IntEnum
from operator import attrgetter
from typing import Any, NamedTuple

from zlib_ng.zlib_ng import crc32  # the same checksum as zlib's, computed in hardware

from cluster.buffers import Buffers, Encoded

_HEADER = struct.Struct("<BIQ")  # kind, crc, term
_CRC_PREFIX = struct.Struct("<BQQ")  # kind, term, index
HEADER_BYTES = _HEADER.size
_COPIED_BYTES_MAX = 4 << 10  # up to this size, a copy is faster than a memoryview


class EntryKind(IntEnum):
    NOOP = 1  # a new leader's first entry, with no data (dissertation §6.4)
    COMMAND = 2  # data is an opaque command for the state machine
    CONFIGURATION = 3  # data is an encoded Configuration (cluster/raft/configuration.py)


_KINDS = {int(kind): kind for kind in EntryKind}


@dataclass(slots=True, eq=False)
class Entry:
    """One entry of a group's log.

    The leader builds `encoded` once, and every replica receives and stores those same bytes:

        1 byte kind, 4 bytes crc, 8 bytes term (little-endian), data

    The index is not stored: it follows from the key on disk or the position in a message. The
    CRC-32 covers the index as well as the term, kind and data, so it also detects a misplaced
    entry.

    `size` is the length of the data. `command` is the decoded data of an entry proposed on this
    node, which saves the state machine from decoding it; the state machine clears it. The other
    fields never change.
    """

    index: int
    term: int
    kind: EntryKind
    encoded: bytes
    size: int
    command: Any = None

    @classmethod
    def create(cls, *, index: int, term: int, kind: EntryKind, data: Encoded) -> Entry:
        parts = data.parts if isinstance(data, Buffers) else (data,)
        crc = crc32(_CRC_PREFIX.pack(kind, term, index))
        for part in parts:
            crc = crc32(part, crc)
        encoded = b"".join((_HEADER.pack(kind, crc, term), *parts))
        return cls(index, term, kind, encoded, len(encoded) - HEADER_BYTES)

    @classmethod
    def decode(cls, index: int, encoded: bytes) -> Entry:
        """Raises ValueError if the entry is corrupt or of an unknown kind."""
        size = len(encoded) - HEADER_BYTES
        if size < 0:
            raise ValueError(f"entry {index}: {len(encoded)} bytes are too few")
        number, crc, term = _HEADER.unpack_from(encoded)
        kind = _KINDS.get(number)
        if kind is None:
            raise ValueError(f"entry {index}: unknown kind {number}")
        data = memoryview(encoded)[HEADER_BYTES:]
        if crc != crc32(data, crc32(_CRC_PREFIX.pack(number, term, index))):
            raise ValueError(f"entry {index} of term {term}: wrong CRC")
        return cls(index, term, kind, encoded, size)

    @property
    def data(self) -> bytes | memoryview:
        if self.size <= _COPIED_BYTES_MAX:
            return self.encoded[HEADER_BYTES:]
        return memoryview(self.encoded)[HEADER_BYTES:]

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Entry):
            return NotImplemented
        return self.index == other.index and self.encoded == other.encoded


_size_of = attrgetter("size")


def data_bytes(entries: Iterable[Entry]) -> int:
    """Returns the total size of the entries' data."""
    return sum(map(_size_of, entries))


class HardState(NamedTuple):
    """The state that must be durable before a replica answers a vote request or an append.

    `commit_index` is only a hint that speeds up a restart. Losing it is safe.
    """

    term: int = 0
    voted_for: int = 0
    commit_index: int = 0


@dataclass(slots=True)
class Message:
    """The base of all messages. `sender` and `to` are replica ids within one group."""

    sender: int
    to: int
    term: int


@dataclass(slots=True)
class PreVote(Message):
    """Asks whether the receiver would vote for the sender in `term`, without changing the
    receiver's term or vote."""

    last_log_index: int
    last_log_term: int


@dataclass(slots=True)
class PreVoteReply(Message):
    """`term` is the proposed term if the pre-vote is granted, and otherwise the voter's own."""

    granted: bool


@dataclass(slots=True)
class RequestVote(Message):
    """Requests a vote. `leadership_transfer` means that the current leader asked for this election,
    so the receiver disregards that leader's lease (dissertation §4.2.3)."""

    last_log_index: int
    last_log_term: int
    leadership_transfer: bool = False


@dataclass(slots=True)
class RequestVoteReply(Message):
    granted: bool


@dataclass(slots=True)
class AppendEntries(Message):
    """Carries contiguous entries from prev_log_index + 1. Without entries it is only a probe."""

    prev_log_index: int
    prev_log_term: int
    leader_commit: int
    entries: list[Entry] = field(default_factory=list)


@dataclass(slots=True)
class AppendEntriesReply(Message):
    """On success, the sender's log matches the leader's and is durable up to `match_index`.

    On failure, it has no entry of prev_log_term at prev_log_index. `match_index` then echoes that
    index, so that the leader can recognize a stale rejection. `conflict_index` is the sender's last
    index with a term <= prev_log_term, and `conflict_term` is that term. The leader probes there
    next.

    With `may_lag`, nothing on the sender's node waits for commits, so they need no announcement.
    """

    success: bool
    match_index: int
    conflict_index: int = 0
    conflict_term: int = 0
    may_lag: bool = False


@dataclass(slots=True)
class Heartbeat(Message):
    """Asserts leadership and carries the commit index.

    `leader_commit` never exceeds the follower's match index, because its later entries may differ
    from the leader's. `read_round` is the latest ReadIndex round. `quiesce` asks the follower to
    stop its election timer.
    """

    leader_commit: int
    read_round: int = 0
    quiesce: bool = False


@dataclass(slots=True)
class HeartbeatReply(Message):
    """Echoes `read_round`. `quiesced` confirms that the follower has stopped its timer, which it
    does only if it has stored and committed exactly the leader's log.

    `last_log_index` is the end of the follower's log. It is part of the wire format, but the leader
    does not read it.
    """

    read_round: int = 0
    quiesced: bool = False
    last_log_index: int = 0


@dataclass(slots=True)
class InstallSnapshot(Message):
    """Tells a follower that needs compacted entries to fetch a checkpoint at `snapshot_index` or
    later from the sender's node. The data travels on a separate stream."""

    snapshot_index: int
    snapshot_term: int


@dataclass(slots=True)
class InstallSnapshotReply(Message):
    """On success, the checkpoint is installed and durable, and the log continues at
    `snapshot_index` + 1."""

    success: bool
    snapshot_index: int


@dataclass(slots=True)
class TimeoutNow(Message):
    """Tells a follower to campaign immediately. It is the last step of a leadership transfer."""
