"""Finds the message groups of a queue's records. The records of a group stay with one consumer.

A record's group is named by a header, which gives its batch the feature GROUPED. With the setting
`message_groups`, the record's key names a group too.
"""

from __future__ import annotations

from collections.abc import Sequence
from zlib import crc32

from node.base.records.groups import GROUPED, group_of
from node.delivery.queue.scheduling.batch_reader import BatchReader
from node.log.produce.overflow import records_in
from node.partition.commands import Append
from node.partition.offset_bits import offsets_of
from node.store.metadata.topics.subscription_settings import QueueSettings
from node.store.replica.rows import row_features
from node.store.storage.record_index import RecordRow


class GroupKeys:
    """Decides which records have a group. The owner keeps `settings` current.

    A leader keeps no state for groups until they `are_seen`. It calls `detect_in` before it leases
    from a batch, so it never leases a record of a group without that state.
    """

    def __init__(self, reader: BatchReader, settings: QueueSettings) -> None:
        self.settings = settings
        self.are_seen = False
        self.are_held = False  # No group begins until older partitions are finished.
        self.has_unread_leases = False  # Offloaded leases of an earlier leader may have groups.
        self._reader = reader

    def detect_in(self, stored: RecordRow) -> bool:
        """Searches a batch for a record of a group, and returns whether it has found one.

        The first such record sets `are_seen`. Raises as BatchReader does.
        """
        reader = self._reader
        is_found = self.settings.message_groups and reader.has_keys(stored)
        if not is_found and row_features(stored) & GROUPED and self._follows_names:
            is_found = reader.names_groups(stored)
        self.are_seen |= is_found
        return is_found

    def may_be_in(self, append: Append) -> bool:
        """Returns False if no record of a batch that is not stored yet has a group."""
        if append.features & GROUPED and self._follows_names:
            return True
        if not self.settings.message_groups:
            return False
        return any(record.HasField("key") for record in records_in(append))

    def at(self, stored: RecordRow, deltas: Sequence[int]) -> Sequence[int | None]:
        """Returns the crc32 of the group at each ascending offset delta of a batch that has
        groups."""
        reader = self._reader
        by_key = self.settings.message_groups
        if not row_features(stored) & GROUPED:
            return reader.keys(stored, deltas) if by_key else [None] * len(deltas)
        records = reader.records(stored)
        groups = (group_of(records[delta], by_key=by_key) for delta in deltas)
        return [None if group is None else crc32(group) for group in groups]

    def bits_by_key(self, stored: RecordRow, base_offset: int, bits: int) -> dict[int, int]:
        """Divides records of a batch that has groups by their key. Bit 0 is `base_offset`."""
        shift = base_offset - stored.base_offset
        deltas = offsets_of(shift, bits)
        by_key = dict[int, int]()
        for delta, key in zip(deltas, self.at(stored, deltas), strict=True):
            if key is not None:
                by_key[key] = by_key.get(key, 0) | (1 << (delta - shift))
        return by_key

    @property
    def _follows_names(self) -> bool:
        """Whether the groups that headers name are tracked. Key order and a single active
        consumer already keep a group with one consumer."""
        settings = self.settings
        if settings.message_groups or self.are_seen:
            return True
        return not (settings.ordered_by_key or settings.single_active_consumer)
