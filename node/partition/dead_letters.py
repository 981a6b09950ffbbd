"""Remembers which dead letters of other queues are stored here, so that none is stored twice.

An *origin* is one partition of the queue that has given up the records. It numbers its dead letters
in ascending order, and repeats them until it learns that they are stored.

A batch has consecutive numbers from `origin.number` on, unless an exchange has routed it. Then this
partition gets only some of the numbers: bit i of `origin.bits` stands for `origin.number` + i.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from cluster import features
from node.partition.buckets import SUBSCRIPTION_BUCKETS, BucketTable, subscription_bucket
from node.partition.commands import CommandRefused, DeadLetterOrigin, Reason
from node.partition.offset_bits import bytes_of, range_bits
from node.partition.queues.queue import Queue
from node.partition.state import VERSION_BYTE, SegmentReader

_PREFIX = b"origins/"
_ROW = struct.Struct("<HHIQ")  # lengths of the topic's and the subscription's id, partition, number
_HAS_BITS = 1 << 31  # a flag in the partition field: the row continues with a length and bits
_BITS_BYTES = struct.Struct("<I")
_HAS_EXPIRY = 1 << 30  # another flag there: a log time follows, after any bits
_EXPIRY = struct.Struct("<Q")
MEMORY_ORIGIN_MS = 3_600_000  # A node repeats letters from memory for a few minutes at most.
# These take the place of a topic id in three kinds of marker rows, whose `last` is:
#   (_BEFORE_UPGRADE, 0, "")               the partition's end at the upgrade to ROUTED_LETTERS
#   (_BEFORE_UPGRADE, 0, subscription id)  the number of that queue's last dead letter at that time
#   (_BEFORE_RESTORE, 0, "")               the partition's end when it was restored
_BEFORE_UPGRADE = "before routed letters"
_BEFORE_RESTORE = "before the restore"
# With this before an origin's topic id, `last` is the first number of its latest refused batch.
_REFUSED = "refused "

_Key = tuple[str, int, str]  # topic id, partition, subscription id
_UPGRADE_END_KEY = (_BEFORE_UPGRADE, 0, "")
_RESTORE_END_KEY = (_BEFORE_RESTORE, 0, "")


class StoredNumbers(NamedTuple):
    """No number up to `last` is accepted any more. Bit i of `bits` means that `last` + 1 + i is
    stored. A single mark would not do, because a new binding may send a lower number later."""

    last: int = 0
    bits: int = 0
    expires_at_ms: int = 0  # in log time; 0 if the origin is a subscription


class DeadLetterOrigins(BucketTable[_Key, StoredNumbers]):
    """Holds the stored numbers of each origin, until its subscription is deleted.

    Letters from a node's memory have no subscription, and a new origin for each process and
    exchange. Each new origin of that kind removes those that have been idle for MEMORY_ORIGIN_MS.
    """

    def __init__(self) -> None:
        super().__init__(_PREFIX, SUBSCRIPTION_BUCKETS, encode=_encode, decode=_decode)

    def check(self, origin: DeadLetterOrigin) -> CommandRefused | None:
        """Refuses a batch that holds a repeat, with the next number as `expected_sequence`."""
        last = self._get(_key(origin)).last
        if not (self.stored(origin) if origin.bits else origin.number <= last):
            return None
        return CommandRefused(
            Reason.SEQUENCE_GAP,
            f"dead letters up to {last} are stored",
            expected_sequence=last + 1,
            already_stored=True,
        )

    def stored(self, origin: DeadLetterOrigin) -> int:
        """Returns those of `origin.bits` that must not be stored again."""
        last, bits, _ = self._get(_key(origin))
        ahead = last + 1 - origin.number  # how far the stored bits begin after `origin.bits`
        if ahead >= origin.bits.bit_length():  # The whole batch is at or below `last`.
            return origin.bits
        if ahead > 0:  # Only its first `ahead` numbers are.
            return origin.bits & ((bits << ahead) | range_bits(0, ahead))
        return origin.bits & (bits >> -ahead)

    def appended(self, origin: DeadLetterOrigin, count: int, log_time_ms: int) -> None:
        """Records a batch that `check` has accepted."""
        if not origin.bits:
            self._set(_key(origin), StoredNumbers(origin.number + count - 1))
            return
        last, bits, expires_at_ms = self._get(_key(origin))
        ahead = last + 1 - origin.number
        if ahead > 0:
            row = StoredNumbers(last, bits | (origin.bits >> ahead))
        else:  # The origin has settled all numbers below the batch, so `last` can move up to it.
            row = StoredNumbers(origin.number - 1, (bits >> -ahead) | origin.bits)
        is_from_memory = not origin.subscription_id
        if is_from_memory:
            row = row._replace(expires_at_ms=log_time_ms + MEMORY_ORIGIN_MS)
            if not expires_at_ms:  # The origin is new.
                self._drop_expired(log_time_ms)
        self._set(_key(origin), row)

    def refuse(self, origin: DeadLetterOrigin) -> None:
        """Has `check` reject the batch from now on, and `is_refused` tell it from a stored one.
        It does nothing if the batch is stored."""
        if self.check(origin) is None:
            self._set(_key(origin), StoredNumbers(origin.number))
            self._set(_refusal_key(origin), StoredNumbers(origin.number))

    def is_refused(self, origin: DeadLetterOrigin) -> bool:
        return self._get(_refusal_key(origin)).last == origin.number

    def _drop_expired(self, log_time_ms: int) -> None:
        rows = self._change(subscription_bucket(""))
        for key in [key for key, row in rows.items() if 0 < row.expires_at_ms <= log_time_ms]:
            del rows[key]

    def upgrade(
        self, version_before: int, version: int, queues: Iterable[Queue], next_offset: int
    ) -> None:
        """Notes what precedes features.ROUTED_LETTERS: the records that may be dead letters without
        an origin, and the letters in transit, which a leader may have stored by dedup id."""
        if not version_before < features.ROUTED_LETTERS <= version:
            return
        for queue in queues:
            if next_offset:
                self._set(_UPGRADE_END_KEY, StoredNumbers(next_offset))
            if queue.dead_letters:
                key = _BEFORE_UPGRADE, 0, queue.subscription_id
                self._set(key, StoredNumbers(queue.next_dead_letter - 1))

    def precedes_upgrade(self, machine_version: int, offset: int) -> bool:
        """Returns whether a queue's record was stored before routed letters had an origin."""
        end = self._get(_UPGRADE_END_KEY).last
        return machine_version < features.ROUTED_LETTERS or offset < end

    def imported(self, machine_version: int, next_offset: int) -> None:
        """Notes the end of the restored records, whose commands have lost their origins."""
        if machine_version >= features.ROUTED_LETTERS and next_offset:
            self._set(_RESTORE_END_KEY, StoredNumbers(next_offset))

    def is_imported(self, offset: int) -> bool:
        return offset < self._get(_RESTORE_END_KEY).last

    def unnumbered(self, machine_version: int, queue: Queue) -> int:
        """Returns how many of the next dead letters of this partition's queue, at most, an exchange
        must route with dedup ids instead of an origin."""
        first = next(iter(queue.dead_letters.values()), None)
        if first is None or machine_version < features.ROUTED_LETTERS:
            return queue.dead_letter_records
        last = self._get((_BEFORE_UPGRADE, 0, queue.subscription_id)).last
        return max(0, last + 1 - first.first_number)

    def drop(self, subscription_ids: tuple[str, ...]) -> None:
        for subscription_id in subscription_ids:
            bucket = subscription_bucket(subscription_id)
            for key in list(self._rows(bucket)):
                _, _, owner_id = key
                if owner_id == subscription_id:
                    del self._change(bucket)[key]

    def renamed(self, ids: Mapping[str, str]) -> DeadLetterOrigins:
        """Returns the rows whose topic and subscription both have a new id."""
        origins = DeadLetterOrigins()
        for (topic_id, partition, subscription_id), row in sorted(self.items()):
            if topic_id in ids and subscription_id in ids:
                origins._set((ids[topic_id], partition, ids[subscription_id]), row)
        return origins

    def ids_in(self, bucket: int) -> list[str]:
        """Returns the sorted subscription ids in one of the `bucket_count` buckets."""
        rows = self._buckets.get(bucket)
        if not rows:
            return []
        return sorted({subscription_id for _, _, subscription_id in rows if subscription_id})

    def _set(self, key: _Key, row: StoredNumbers) -> None:
        _, _, subscription_id = key
        self._change(subscription_bucket(subscription_id))[key] = row

    def _get(self, key: _Key) -> StoredNumbers:
        _, _, subscription_id = key
        return self._rows(subscription_bucket(subscription_id)).get(key, StoredNumbers())


def _key(origin: DeadLetterOrigin) -> _Key:
    return origin.topic_id, origin.partition, origin.subscription_id


def _refusal_key(origin: DeadLetterOrigin) -> _Key:
    return _REFUSED + origin.topic_id, origin.partition, origin.subscription_id


def _encode(rows: dict[_Key, StoredNumbers]) -> bytes:
    parts = [VERSION_BYTE]
    for key, (last, bits, expires_at_ms) in sorted(rows.items()):
        topic, partition, subscription = key
        topic_id = topic.encode()
        subscription_id = subscription.encode()
        if bits:
            partition |= _HAS_BITS
        if expires_at_ms:
            partition |= _HAS_EXPIRY
        parts.append(_ROW.pack(len(topic_id), len(subscription_id), partition, last))
        parts += (topic_id, subscription_id)
        if data := bytes_of(bits):
            parts += (_BITS_BYTES.pack(len(data)), data)
        if expires_at_ms:
            parts.append(_EXPIRY.pack(expires_at_ms))
    return b"".join(parts)


def _decode(name: bytes, data: bytes) -> dict[_Key, StoredNumbers]:
    reader = SegmentReader(name, data)
    rows: dict[_Key, StoredNumbers] = {}
    for topic_bytes, subscription_bytes, flagged, last in reader.rows(_ROW):
        partition = flagged & ~(_HAS_BITS | _HAS_EXPIRY)
        key = reader.text(topic_bytes), partition, reader.text(subscription_bytes)
        bits = reader.take(*reader.numbers(_BITS_BYTES)) if flagged & _HAS_BITS else b""
        (expires_at_ms,) = reader.numbers(_EXPIRY) if flagged & _HAS_EXPIRY else (0,)
        rows[key] = StoredNumbers(last, int.from_bytes(bits, "little"), expires_at_ms)
    return rows
