"""Replicates the state of the coordinators of Kafka groups and MQTT client ids.

Each group or client id, the *key*, hashes to one internal partition. Its state is a set of numbered
rows, which are opaque here. Each new coordinator takes a higher *epoch*, which fences the last one.
"""

from __future__ import annotations

import zlib

from node.partition import state
from node.partition.buckets import BucketTable
from node.v1 import group_rows_pb2 as pb

_HEAD = b"groups/head"
_ROWS = b"groups/rows/"
_BUCKETS = 256
_CONSECUTIVE_ROWS = 16  # A large group spans buckets, so that a checkpoint rewrites little of it.

_RowKey = tuple[str, int]  # a key and a row number


class GroupRowTable(BucketTable[_RowKey, bytes]):
    """The rows of one partition. Every partition has this table, but only internal ones use it.

    Only the coordinator with the latest `epoch` can change rows. `groups` indexes them by key and
    number.
    """

    def __init__(self) -> None:
        super().__init__(_ROWS, _BUCKETS, encode=_encode_rows, decode=_decode_rows)
        self.epoch = 0
        self.groups: dict[str, dict[int, bytes]] = {}
        self._sequence = 0  # of the epoch's last change, so that a repeat is ignored
        self._is_head_changed = False

    def apply(self, data: bytes, wall_time_ms: int) -> int:
        """Applies a GroupRowsChange, and returns the latest epoch. Epoch 0 asks for a new one."""
        change = pb.GroupRowsChange.FromString(data)
        if not change.epoch:
            # The time exceeds the controller's terms, which were the epochs of earlier versions,
            # and the epochs that a recovered or replaced partition has forgotten.
            self.epoch = max(self.epoch + 1, wall_time_ms)
            self._sequence = 0
        elif change.epoch == self.epoch and change.sequence > self._sequence:
            self._sequence = change.sequence
            for row in change.rows:
                self._put(row.key, row.number, row.value)
        self._is_head_changed = True
        return self.epoch

    def freeze(self) -> list[state.FrozenSegment]:
        frozen = super().freeze()
        if self._is_head_changed and self.epoch:
            head = _encode(pb.GroupRows(epoch=self.epoch, sequence=self._sequence))
            frozen.append((_HEAD, lambda: head))
        self._is_head_changed = False
        return frozen

    def mark_all_changed(self) -> None:
        super().mark_all_changed()
        self._is_head_changed = True

    def restore(self, name: bytes, data: bytes) -> None:
        if name == _HEAD:
            head = state.SegmentReader(name, data).message(pb.GroupRows)
            self.epoch = head.epoch
            self._sequence = head.sequence
            return
        super().restore(name, data)
        for (key, number), value in self._rows(int(name.removeprefix(_ROWS), 16)).items():
            self.groups.setdefault(key, {})[number] = value

    def _put(self, key: str, number: int, value: bytes) -> None:
        """Stores a row, or deletes it if the value is empty."""
        # The low bits of the hash have chosen the partition.
        first = zlib.crc32(key.encode()) >> 8
        bucket = self._change((first + number // _CONSECUTIVE_ROWS) % _BUCKETS)
        if value:
            bucket[key, number] = value
            self.groups.setdefault(key, {})[number] = value
        elif bucket.pop((key, number), None) is not None:
            del self.groups[key][number]
            if not self.groups[key]:
                del self.groups[key]


def _encode(message: pb.GroupRows) -> bytes:
    return state.VERSION_BYTE + message.SerializeToString(deterministic=True)


def _encode_rows(rows: dict[_RowKey, bytes]) -> bytes:
    message = pb.GroupRows()
    for (key, number), value in sorted(rows.items()):
        message.rows.add(key=key, number=number, value=value)
    return _encode(message)


def _decode_rows(name: bytes, data: bytes) -> dict[_RowKey, bytes]:
    rows = state.SegmentReader(name, data).message(pb.GroupRows).rows
    return {(row.key, row.number): row.value for row in rows}
