"""Detects repeats of XADD with the options IDMP and IDMPAUTO, which name a producer and a message.

Redis bounds this memory for each producer and by settings of the stream, and answers a repeat with
an entry id. The topic's dedup window can do none of that. The argument `digests` is the digest of
the producer's name, followed by that of the message's.
"""

from __future__ import annotations

import struct
from binascii import hexlify
from collections.abc import Callable, Iterable
from itertools import chain
from typing import NamedTuple

from node.partition.redis_streams.ids import pack_id, unpack_id
from node.partition.state import VERSION_BYTE, FrozenSegment, SegmentReader

DIGEST_BYTES = 16
MESSAGES_MAX = 100_000  # Beyond this, the producers that have been silent longest are forgotten.

_HEAD_NAME = b"idempotence/head"
_PRODUCER_PREFIX = b"idempotence/producer/"
_HEAD = struct.Struct("<IIQQQ")  # duration_s, size_max, added, repeated, time of the last sweep
_ROW = struct.Struct("<16s16sQq")  # message digest, entry id, log time, offset
_TIME_AND_OFFSET = struct.Struct("<32xQq")  # of a row
_DEFAULTS = (100, 100, 0, 0, 0)  # the values of _HEAD for a new stream, which are not stored


class Remembered(NamedTuple):
    """A message's entry. `offset` is -1 unless a transaction has stored it, and may abort it."""

    entry_id: int
    log_time_ms: int
    offset: int = -1


class IdempotenceWindow:
    """Holds up to `size_max` messages of each producer, for `duration_s` of log time.

    `added` and `repeated` count the new and the repeated messages. Expired messages are ignored at
    once, but stay until newer ones displace them or a *sweep* removes their producer.
    """

    def __init__(self) -> None:
        self.duration_s, self.size_max, self.added, self.repeated, self._swept_ms = _DEFAULTS
        # Rows by producer and message, oldest message first. They are kept packed as _ROW, because
        # the garbage collector does not visit bytes.
        self._producers: dict[bytes, dict[bytes, bytes]] = {}
        self._last_ms: dict[bytes, int] = {}  # the log time of each producer's newest message
        self._message_count = 0
        self._changed_producers: dict[bytes, None] = {}  # since the last checkpoint
        self._stored_head: tuple[int, ...] = _DEFAULTS  # as of the last checkpoint

    def find(self, digests: bytes, now_ms: int) -> Remembered | None:
        producer = digests[:DIGEST_BYTES]
        message = digests[DIGEST_BYTES:]
        if row := self._producers.get(producer, {}).get(message):
            _, entry_id, log_time_ms, offset = _ROW.unpack(row)
            if log_time_ms > self._cutoff_ms(now_ms):
                return Remembered(unpack_id(entry_id), log_time_ms, offset)
        return None

    def tracked(self, now_ms: int) -> tuple[int, int]:
        """Returns the number of producers and of messages that have not expired."""
        cutoff_ms = self._cutoff_ms(now_ms)
        rows = chain.from_iterable(map(dict.values, self._producers.values()))
        messages = sum(ms > cutoff_ms for ms, _ in map(_TIME_AND_OFFSET.unpack, rows))
        return sum(ms > cutoff_ms for ms in self._last_ms.values()), messages

    def remember(self, digests: bytes, entry: Remembered) -> None:
        if self._message_count >= MESSAGES_MAX or self._swept_ms < self._cutoff_ms(
            entry.log_time_ms
        ):
            self._sweep(entry.log_time_ms)
        producer = digests[:DIGEST_BYTES]
        message = digests[DIGEST_BYTES:]
        messages = self._producers.setdefault(producer, {})
        self._message_count -= len(messages)
        messages.pop(message, None)  # A message that is added again becomes the newest.
        messages[message] = _ROW.pack(
            message, pack_id(entry.entry_id), entry.log_time_ms, entry.offset
        )
        self._last_ms[producer] = entry.log_time_ms
        if len(messages) > self.size_max:
            del messages[next(iter(messages))]
        self._message_count += len(messages)
        self._changed_producers[producer] = None
        self.added += 1

    def forget_aborted(self, first_offset: int, is_aborted: Callable[[int], object]) -> None:
        """Forgets the messages from `first_offset` on whose transaction was aborted."""
        aborted = []
        for producer, messages in self._producers.items():
            for message, row in messages.items():
                _, offset = _TIME_AND_OFFSET.unpack(row)
                if offset >= first_offset and is_aborted(offset):
                    aborted.append((producer, message))
        for producer, message in aborted:
            del self._producers[producer][message]
        self._message_count -= len(aborted)
        for producer in dict.fromkeys(producer for producer, _ in aborted):
            self._changed_producers[producer] = None
            if rows := self._producers[producer].values():
                newest_ms, _ = _TIME_AND_OFFSET.unpack(next(reversed(rows)))
                self._last_ms[producer] = newest_ms
            else:
                del self._producers[producer], self._last_ms[producer]

    def configure(self, duration_s: int, size_max: int) -> None:
        """Forgets all messages if a setting changes, as Redis does. Zero keeps a setting."""
        settings = duration_s or self.duration_s, size_max or self.size_max
        if settings != (self.duration_s, self.size_max):
            self.duration_s, self.size_max = settings
            self._changed_producers.update(dict.fromkeys(self._producers))
            self._producers = {}
            self._last_ms = {}
            self._message_count = 0

    def _cutoff_ms(self, now_ms: int) -> int:
        return now_ms - 1000 * self.duration_s

    def _sweep(self, now_ms: int) -> None:
        """Forgets the expired producers, and further ones until a tenth of the room is free."""
        self._swept_ms = now_ms
        cutoff_ms = self._cutoff_ms(now_ms)
        self._forget([producer for producer, ms in self._last_ms.items() if ms <= cutoff_ms])
        target_count = MESSAGES_MAX * 9 // 10
        excess = self._message_count - target_count
        if excess > 0:
            oldest = self._silent_longest(excess)  # That is enough, since each has a message.
            # The generator is lazy, so it sees the count fall.
            self._forget(producer for producer in oldest if self._message_count > target_count)

    def _silent_longest(self, count: int) -> list[bytes]:
        """Returns the `count` oldest producers and any that tie with them, by time and digest."""
        oldest_times = sorted(self._last_ms.values())[:count]
        newest_ms = oldest_times[-1]
        oldest = sorted(producer for producer, ms in self._last_ms.items() if ms <= newest_ms)
        oldest.sort(key=self._last_ms.__getitem__)  # Sorting tuples is several times slower.
        return oldest

    def _forget(self, producers: Iterable[bytes]) -> None:
        for producer in producers:
            self._message_count -= len(self._producers.pop(producer))
            del self._last_ms[producer]
            self._changed_producers[producer] = None

    def mark_all_changed(self) -> None:
        self._changed_producers.update(dict.fromkeys(self._producers))
        self._stored_head = _DEFAULTS

    def freeze(self) -> list[FrozenSegment]:
        """Returns each changed segment with a function that encodes it, or None to delete it."""
        frozen: list[FrozenSegment] = []
        changed, self._changed_producers = self._changed_producers, {}
        for producer in changed:
            messages = self._producers.get(producer)
            # Joining the rows now costs less than copying them for later.
            encode = b"".join((VERSION_BYTE, *messages.values())).__bytes__ if messages else None
            frozen.append((_PRODUCER_PREFIX + hexlify(producer), encode))
        head = (self.duration_s, self.size_max, self.added, self.repeated, self._swept_ms)
        if head != self._stored_head:
            self._stored_head = head
            data = VERSION_BYTE + _HEAD.pack(*head)
            frozen.append((_HEAD_NAME, None if head == _DEFAULTS else lambda: data))
        return frozen

    def restore(self, name: bytes, data: bytes) -> None:
        reader = SegmentReader(name, data)
        if name == _HEAD_NAME:
            self._stored_head = head = reader.numbers(_HEAD)
            self.duration_s, self.size_max, self.added, self.repeated, self._swept_ms = head
            return
        producer = bytes.fromhex(name.removeprefix(_PRODUCER_PREFIX).decode())
        messages = self._producers[producer] = {}
        for row in reader.rest(_ROW):
            message, _, log_time_ms, _ = row
            messages[message] = _ROW.pack(*row)
            self._last_ms[producer] = log_time_ms
        self._message_count += len(messages)
