"""Divides a table into buckets, so that a checkpoint writes only those that have changed."""

from __future__ import annotations

import zlib
from collections.abc import Callable, Mapping
from functools import partial
from types import MappingProxyType
from typing import Any

from node.partition.state import FrozenSegment

# All tables keyed by subscription id use it, so one scan finds deleted subscriptions in all.
SUBSCRIPTION_BUCKETS = 64
_NO_ROWS: Mapping[Any, Any] = MappingProxyType({})


class BucketTable[Key, Row]:
    """The base of a large StateTable (see state.py), whose subclass assigns keys to buckets.

    Each bucket is one checkpoint segment, which `encode` writes and `decode(name, data)` reads.
    Rows are replaced rather than modified, so a freeze copies only references.
    """

    def __init__(
        self,
        prefix: bytes,
        bucket_count: int,
        *,
        encode: Callable[[dict[Key, Row]], bytes],
        decode: Callable[[bytes, bytes], dict[Key, Row]],
    ) -> None:
        self.bucket_count = bucket_count
        self._prefix = prefix
        self._encode = encode
        self._decode = decode
        # Buckets are created on demand: a node may have 10,000 partitions, most without rows.
        self._buckets: dict[int, dict[Key, Row]] = {}
        self._dirty: dict[int, None] = {}

    @property
    def is_empty(self) -> bool:
        """Whether the table has never had a row, so that a scan can be skipped."""
        return not self._buckets

    @property
    def count(self) -> int:
        return sum(map(len, self._buckets.values()))

    def items(self) -> list[tuple[Key, Row]]:
        """Returns all rows with their keys, in no particular order."""
        return [item for rows in self._buckets.values() for item in rows.items()]

    def _rows(self, bucket: int) -> Mapping[Key, Row]:
        return self._buckets.get(bucket, _NO_ROWS)

    def _change(self, bucket: int) -> dict[Key, Row]:
        """Marks a bucket as changed, and returns its rows for modification."""
        self._dirty[bucket] = None
        return self._buckets.setdefault(bucket, {})

    def mark_all_changed(self) -> None:
        # Emptied buckets stay in `_buckets`, so this also covers the segments to delete.
        self._dirty = dict.fromkeys(self._buckets)

    def succeed(self, replaced: BucketTable[Key, Row]) -> None:
        """Takes over the duty of deleting the segments of a table that this one replaces."""
        for bucket in replaced._buckets:
            self._change(bucket)

    def freeze(self) -> list[FrozenSegment]:
        frozen: list[FrozenSegment] = []
        for bucket in sorted(self._dirty):
            rows = dict(self._rows(bucket))
            name = self._prefix + b"%02x" % bucket
            frozen.append((name, partial(self._encode, rows) if rows else None))
        self._dirty = {}
        return frozen

    def restore(self, name: bytes, data: bytes) -> None:
        """Loads the segment of a bucket, which must be empty."""
        bucket = int(name.removeprefix(self._prefix), 16)
        assert not self._rows(bucket), f"bucket {bucket} restored twice"
        self._buckets[bucket] = self._decode(name, data)


def subscription_bucket(subscription_id: str) -> int:
    return zlib.crc32(subscription_id.encode()) % SUBSCRIPTION_BUCKETS
