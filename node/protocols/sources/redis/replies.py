"""Parses what a mirror's Redis source replies about a stream, its entries and its groups.

A map arrives as a flat list of names and values. An error reply is a ResponseError value, for which
`checked` raises. An entry id `MS-SEQ` is held as one integer.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from redis.exceptions import ResponseError

from node.api.redis_streams.entries import pack_id
from node.protocols.redis.entry_ids import parse_id
from node.protocols.sources.redis.link import Command
from node.v1 import stream_copy_pb2 as pb

TIME: Command = ("TIME",)
_IDEMPOTENCE_DEFAULT = 100  # for IDMP-DURATION and IDMP-MAXSIZE, which Redis has since 8.6


class StreamBlocked(Exception):
    """A stream cannot be copied as it is. The message is shown to operators."""


class StaleView(Exception):
    """The stream, a group or the copy has changed between two steps, which have to start over."""


class Entry(NamedTuple):
    id: int
    fields: list[bytes]


class Group(NamedTuple):
    name: bytes
    consumers: int
    pending: int
    last_id: int
    entries_read: int | None


@dataclass(slots=True)
class StreamView:
    """A stream's summary at one moment. `ends` has its first and last entry, unless it is empty.

    The groups were read before the rest, so none has been given an entry beyond `last_id`.
    """

    at_ms: int  # by the source's clock
    length: int
    last_id: int
    max_deleted_id: int
    head: pb.StreamHead  # the stream's counters, deadline and settings, as the copy stores them
    ends: list[Entry]
    groups: list[Group]
    idempotent_ids: int  # how many ids of XADD IDMP the source remembers

    @property
    def entries_mark(self) -> int:
        """A hash that changes with the entries, and is small enough to keep for every stream."""
        ends = ((entry.id, *entry.fields) for entry in self.ends)
        return hash((self.length, self.head.SerializeToString(), *ends))


def view_commands(key: bytes) -> list[Command]:
    return [("XINFO", "GROUPS", key), ("XINFO", "STREAM", key), ("PEXPIRETIME", key)]


def view_of(at_ms: int, replies: Sequence[Any]) -> StreamView | None:
    """Parses the replies to `view_commands`. Returns None if the key is not a stream.

    Raises StreamBlocked and StaleView.
    """
    if _is_missing(replies[1]):
        return None
    groups, stream, deadline_ms = map(checked, replies)
    info = _fields(stream)
    last_id = parse_id(info[b"last-generated-id"])
    deleted_id = parse_id(info[b"max-deleted-entry-id"])
    head = pb.StreamHead(
        last_id=pack_id(last_id),
        entries_added=info[b"entries-added"],
        max_deleted_id=pack_id(deleted_id),
        deadline_ms=max(0, deadline_ms),
        idempotence_duration_s=info.get(b"idmp-duration") or _IDEMPOTENCE_DEFAULT,
        idempotence_size_max=info.get(b"idmp-maxsize") or _IDEMPOTENCE_DEFAULT,
    )
    ends = entries_of([entry for entry in (info[b"first-entry"], info[b"last-entry"]) if entry])
    tracked = info.get(b"iids-tracked", 0)
    return StreamView(
        at_ms, info[b"length"], last_id, deleted_id, head, ends, groups_of(groups), tracked
    )


def groups_of(reply: Any) -> list[Group]:
    return [
        Group(
            info[b"name"],
            info[b"consumers"],
            info[b"pending"],
            parse_id(info[b"last-delivered-id"]),
            info[b"entries-read"],
        )
        for info in map(_fields, checked(reply))
    ]


def entries_of(reply: Any) -> list[Entry]:
    return [Entry(parse_id(text), fields) for text, fields in checked(reply)]


def consumers_of(reply: Any, now_ms: int) -> tuple[list[pb.ConsumerCopy], int]:
    """Parses XINFO CONSUMERS. Also returns a hash of the names and their pending counts."""
    consumers = []
    counts = []
    for info in map(_fields, checked(reply)):
        inactive_ms = info.get(b"inactive", info[b"idle"])  # Redis 7.0 has only one time.
        consumers.append(
            pb.ConsumerCopy(
                name=info[b"name"],
                seen_at_ms=max(0, now_ms - info[b"idle"]),
                active_at_ms=_time_ms(now_ms, inactive_ms),
            )
        )
        counts.append((info[b"name"], info[b"pending"]))
    return consumers, hash(tuple(counts))


def pending_of(reply: Any, now_ms: int) -> list[pb.PendingCopy]:
    return [
        pb.PendingCopy(
            id=pack_id(parse_id(text)),
            consumer=consumer,
            delivered_at_ms=_time_ms(now_ms, idle_ms),
            deliveries=deliveries,
        )
        for text, consumer, idle_ms, deliveries in checked(reply)
    ]


def time_of(reply: Any) -> int:
    seconds, microseconds = checked(reply)
    return int(seconds) * 1000 + int(microseconds) // 1000


def checked(reply: Any) -> Any:
    """Raises StaleView if the key or the group is missing, and StreamBlocked for other errors."""
    if _is_missing(reply):
        raise StaleView
    if isinstance(reply, ResponseError):
        raise StreamBlocked(f"Redis has refused to describe it: {str(reply)[:300]}")
    return reply


def shown(name: bytes) -> str:
    return name[:200].decode(errors="backslashreplace")


def _is_missing(reply: Any) -> bool:
    is_error = isinstance(reply, ResponseError)
    return is_error and str(reply).startswith(("no such key", "WRONGTYPE", "NOGROUP"))


def _time_ms(now_ms: int, idle_ms: int) -> int:
    """Returns when an idle time began, or -1 if Redis reports that there was no activity."""
    return -1 if idle_ms < 0 else max(0, now_ms - idle_ms)


def _fields(reply: list[Any]) -> dict[bytes, Any]:
    return dict(zip(reply[::2], reply[1::2], strict=True))
