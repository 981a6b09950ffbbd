"""Represents one term in which this node leads a partition, for the duties of tiered storage."""

from __future__ import annotations

import asyncio
from math import inf
from typing import NamedTuple

from cluster.api import NotLeader
from node.store.metadata.topics.topic_settings import TopicSettings
from node.store.replica import offloads
from node.store.replica.local import LocalReplica, LocalReplicas

# Objects are never merged, and each costs the same requests. Small ones are therefore rationed.
SMALL_OBJECT_INTERVAL_S = 600.0
_SMALL_OBJECTS_AT_ONCE = 3
_SMALL_PER_SEGMENT = 16  # An object is small below 1/16 of a full segment.
_TINY_PER_SEGMENT = 1024  # A limit in bytes overrides the rationing above 1/1024 of a segment.


class LocalLimits(NamedTuple):
    """How much of a partition stays on local disks. A limit of 0 is disabled."""

    size_bytes: int = 0
    age_ms: int = 0


def local_limits(settings: TopicSettings) -> LocalLimits:
    """Returns a topic's limits, except any at which retention deletes the records anyway."""
    if settings.compaction:
        return LocalLimits()
    size_bytes = settings.local_retention_bytes
    age_ms = settings.local_retention_ms
    if 0 < settings.retention_ms <= age_ms and not settings.retention_keeps_backlog:
        age_ms = 0
    if 0 < settings.retention_bytes <= size_bytes:
        size_bytes = 0
    return LocalLimits(size_bytes, age_ms)


class LedPartition:
    """Tells the uploader how much of a partition is due, and whether this node still leads it.

    It is created once the leader has applied the entries of all earlier terms.
    """

    def __init__(self, replicas: LocalReplicas, local: LocalReplica) -> None:
        self.local = local
        self.term = local.store.leader_term
        self.limits = LocalLimits()
        self.offloaded_bytes = 0
        self._replicas = replicas
        self._next_small_at = -inf  # loop time

    @property
    def is_current(self) -> bool:
        """Whether the term lasts, as far as this node knows."""
        local = self.local
        is_in_term = local.store.leader_term == self.term == local.group.term
        return is_in_term and self._replicas.get(local.group_id) is local

    def require_current(self) -> None:
        if not self.is_current:
            raise NotLeader("leadership was lost meanwhile")

    def note_offload(self, size: int) -> None:
        """Counts an uploaded object. Small ones are limited as by a token bucket: a burst of
        _SMALL_OBJECTS_AT_ONCE, and then one in each interval."""
        self.offloaded_bytes += size
        if size < offloads.SEGMENT_BYTES // _SMALL_PER_SEGMENT:
            now = asyncio.get_running_loop().time()
            earliest = now - (_SMALL_OBJECTS_AT_ONCE - 1) * SMALL_OBJECT_INTERVAL_S
            self._next_small_at = min(now, max(self._next_small_at, earliest))
            self._next_small_at += SMALL_OBJECT_INTERVAL_S

    def awaits_more(self, offset: int) -> bool:
        """Returns whether too little is due from the offset on to upload it yet. Raises NotLeader
        or CorruptRow."""
        if asyncio.get_running_loop().time() >= self._next_small_at:
            return False
        store = self.local.store
        size_bytes = self.limits.size_bytes
        local_bytes = store.stored_bytes(max(offset, store.machine.local_offset))
        tiny_bytes = offloads.SEGMENT_BYTES // _TINY_PER_SEGMENT
        if size_bytes and local_bytes > max(size_bytes, tiny_bytes):
            return False
        return self.excess_bytes(offset) < offloads.SEGMENT_BYTES // _SMALL_PER_SEGMENT

    def excess_bytes(self, offset: int = 0) -> int:
        """Returns how much exceeds the local retention from the offset on. Raises NotLeader or
        CorruptRow."""
        self.require_current()
        store = self.local.store
        size_bytes, age_ms = self.limits
        local_bytes = store.stored_bytes(max(offset, store.machine.local_offset))
        kept_bytes = local_bytes
        if age_ms:
            young = store.index.find_by_time(store.confirmed_ms() - age_ms)
            kept_bytes = store.stored_bytes(young.base_offset) if young else 0
        return max(0, local_bytes - min(kept_bytes, size_bytes or kept_bytes))
