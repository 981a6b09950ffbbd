"""Remembers the entries that were added with IDMP or IDMPAUTO.

Redis bounds this memory for each producer and by settings of the stream, and answers a repeat with
an entry id. The topic's dedup window can do none of that. Names arrive as digests of 16 bytes.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from node.partition.redis_streams.ids import pack_id, unpack_id
from node.partition.state import VERSION_BYTE, FrozenSegment, SegmentReader

DIGEST_BYTES = 16
MESSAGES_MAX = 100_000  # Beyond this, the producers that have been silent longest are forgotten.

_HEAD_NAME, _PRODUCER_PREFIX = b"idempotence/head", b"idempotence/producer/"
_HEAD = struct.Struct("<IIQQQ")
_ROW = struct.Struct("<16s16sQq")
_DEFAULTS = (100, 100, 0, 0, 0)


class Remembered(NamedTuple):
    """`offset` is -1 unless a transaction has stored the entry, and may therefore abort it."""

    entry_id: int
    log_time_ms: int
    offset: int = -1


class IdempotenceWindow:
    """Holds up to `size_max` messages of each producer, for `duration_s` of log time."""

    def __init__(self) -> None:
        self.duration_s, self.size_max, self.added, self.repeated, self._swept_ms = _DEFAULTS
        self._producers: dict[bytes, dict[bytes, Remembered]] = {}  # oldest message first
        self._count = 0
        self._changed: dict[bytes, None] = {}
        self._stored_head: tuple[int, ...] = _DEFAULTS

    def find(self, digests: bytes, now_ms: int) -> Remembered | None:
        known = self._producers.get(digests[:DIGEST_BYTES], {}).get(digests[DIGEST_BYTES:])
        return known if known and known.log_time_ms > self._cutoff_ms(now_ms) else None

    def tracked(self, now_ms: int) -> tuple[int, int]:
        """Returns the number of producers and of messages that have not expired."""
        cutoff_ms = self._cutoff_ms(now_ms)
        counts = [
            sum(one.log_time_ms > cutoff_ms for one in messages.values())
            for messages in self._producers.values()
        ]
        return len(counts) - counts.count(0), sum(counts)

    def remember(self, digests: bytes, entry: Remembered) -> None:
        if self._count >= MESSAGES_MAX or self._swept_ms < self._cutoff_ms(entry.log_time_ms):
            self._sweep(entry.log_time_ms)
        producer, message = digests[:DIGEST_BYTES], digests[DIGEST_BYTES:]
        messages = self._producers.setdefault(producer, {})
        self._count -= len(messages)
        messages.pop(message, None)
        messages[message] = entry
        if len(messages) > self.size_max:
            del messages[next(iter(messages))]
        self._count += len(messages)
        self._changed[producer] = None
        self.added += 1

    def forget_aborted(self, first_offset: int, is_aborted: Callable[[int], object]) -> None:
        """Forgets the messages from `first_offset` on whose transaction was aborted."""
        for producer, messages in list(self._producers.items()):
            later = (item for item in messages.items() if item[1].offset >= first_offset)
            for message in [message for message, one in later if is_aborted(one.offset)]:
                del messages[message]
                self._count -= 1
                self._changed[producer] = None
            if not messages:
                del self._producers[producer]

    def configure(self, duration_s: int, size_max: int) -> None:
        """Forgets all messages if a setting changes, as Redis does. Zero keeps a setting."""
        settings = duration_s or self.duration_s, size_max or self.size_max
        if settings != (self.duration_s, self.size_max):
            self.duration_s, self.size_max = settings
            self._changed.update(dict.fromkeys(self._producers))
            self._producers, self._count = {}, 0

    def _cutoff_ms(self, now_ms: int) -> int:
        return now_ms - 1000 * self.duration_s

    def _sweep(self, now_ms: int) -> None:
        """Forgets the expired producers, and further ones until a tenth of the room is free."""
        self._swept_ms, cutoff_ms = now_ms, self._cutoff_ms(now_ms)
        by_age = sorted(
            (next(reversed(messages.values())).log_time_ms, producer)
            for producer, messages in self._producers.items()
        )
        for last_ms, producer in by_age:
            if last_ms > cutoff_ms and self._count <= MESSAGES_MAX * 9 // 10:
                break
            self._count -= len(self._producers.pop(producer))
            self._changed[producer] = None

    def mark_all_changed(self) -> None:
        self._changed.update(dict.fromkeys(self._producers))
        self._stored_head = _DEFAULTS

    def freeze(self) -> list[FrozenSegment]:
        frozen: list[FrozenSegment] = []
        changed, self._changed = self._changed, {}
        for producer in changed:
            messages = self._producers.get(producer)
            encode = partial(_encode, messages.copy()) if messages else None
            frozen.append((_PRODUCER_PREFIX + producer.hex().encode(), encode))
        head = (self.duration_s, self.size_max, self.added, self.repeated, self._swept_ms)
        if head != self._stored_head:
            self._stored_head, data = head, VERSION_BYTE + _HEAD.pack(*head)
            frozen.append((_HEAD_NAME, None if head == _DEFAULTS else lambda: data))
        return frozen

    def restore(self, name: bytes, data: bytes) -> None:
        reader = SegmentReader(name, data)
        if name == _HEAD_NAME:
            self._stored_head = head = reader.numbers(_HEAD)
            self.duration_s, self.size_max, self.added, self.repeated, self._swept_ms = head
            return
        messages = {
            message: Remembered(unpack_id(entry_id), log_time_ms, offset)
            for message, entry_id, log_time_ms, offset in reader.rest(_ROW)
        }
        self._producers[bytes.fromhex(name.removeprefix(_PRODUCER_PREFIX).decode())] = messages
        self._count += len(messages)


def _encode(messages: dict[bytes, Remembered]) -> bytes:
    rows = (_ROW.pack(name, pack_id(one.entry_id), *one[1:]) for name, one in messages.items())
    return VERSION_BYTE + b"".join(rows)
