"""Holds the reasons, headers and histories of a queue's kept letters in checkpoint segments.

A *failure* is a DeadLetters row that describes letters which were given up together. Many letters
share one row of the KeptLetterTable, and the segment `failures/<row id>` has their failures. Only
those that have arrived since the last checkpoint are in memory, and the others are read on demand.

No command depends on a failure, so replicas agree even if one of them cannot read a segment.
Since they are ordinary segments, catch-ups, moves, mirrors and backups copy them with the others.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from typing import NamedTuple, Protocol

from node.partition.queues.rows import DeadLetters, decode_rows, encode_rows, overlap
from node.partition.state import VERSION_BYTE, FrozenSegment

UNSAVED_BYTES_MAX = 1 << 20  # With this much in a queue's memory, a checkpoint is requested.
# A restore passes this in place of a segment's data, if the SegmentStore can supply that later.
LEFT_IN_STORE = VERSION_BYTE


class SegmentStore(Protocol):
    """Is the stored checkpoint of a replica."""

    def read(self, name: bytes) -> bytes | None:
        """Returns None if the segment is missing or damaged."""

    def request_checkpoint(self) -> None: ...


class _Parts(NamedTuple):
    """Locates the failures of one row. In the order of their arrival, they are in the stored
    segment `name`, in `frozen` for a checkpoint that may be unfinished, and in `unsaved`."""

    name: bytes = b""
    frozen: bytes = b""
    unsaved: bytes = b""


class StoredFailures:
    """Has an entry for each row that letters share. Without a store, all stays in memory."""

    __slots__ = ("_changed", "_frozen_names", "_parts", "_unsaved_bytes")

    def __init__(self) -> None:
        self._parts: dict[int, _Parts] = {}  # by row id
        self._changed: dict[int, None] = {}  # the ids of rows, since the last freeze
        self._frozen_names: dict[int, bytes] = {}  # the segments of the last freeze, by row id
        self._unsaved_bytes = 0

    def __contains__(self, row_id: int) -> bool:
        return row_id in self._parts

    def add(self, row_id: int, encoded: bytes, store: SegmentStore | None) -> None:
        """Adds the result of `encode_failure`."""
        name, frozen, unsaved = self._parts.get(row_id, _Parts())
        self._parts[row_id] = _Parts(name, frozen, unsaved + encoded)
        self._changed[row_id] = None
        self._unsaved_bytes += len(encoded)
        if store is not None and self._unsaved_bytes >= UNSAVED_BYTES_MAX:
            store.request_checkpoint()

    def note_removal(self, row_id: int, *, is_last: bool) -> None:
        """Has the next checkpoint leave out the failures of the letters that have left a row."""
        self._changed[row_id] = None
        if is_last:
            del self._parts[row_id]

    def read(self, row_id: int, row: DeadLetters, store: SegmentStore | None) -> list[DeadLetters]:
        """Returns the readable failures of a row's letters, oldest first."""
        return _read(self._parts[row_id], row, store)

    # --- checkpoints -----------------------------------------------------------------------------

    def mark_all_changed(self) -> None:
        """The last freeze need not have become a checkpoint, so its failures stay in memory."""
        self._frozen_names = {}
        self._changed.update(dict.fromkeys(self._parts))

    def freeze(
        self, prefix: bytes, rows: Mapping[int, DeadLetters], store: SegmentStore | None
    ) -> list[FrozenSegment]:
        if store is not None:
            self._forget_frozen()
        segments: list[FrozenSegment] = []
        for row_id in self._changed:
            name = prefix + b"%016x" % row_id
            if (parts := self._parts.get(row_id)) is None:
                segments.append((name, None))
                continue
            self._parts[row_id] = _Parts(parts.name, parts.frozen + parts.unsaved)
            self._frozen_names[row_id] = name
            segments.append((name, partial(_encode, parts, rows[row_id], store)))
        self._changed = {}
        self._unsaved_bytes = 0
        return segments

    def _forget_frozen(self) -> None:
        """Leaves the last freeze to the store, which has written it before it begins another."""
        for row_id, name in self._frozen_names.items():
            if (parts := self._parts.get(row_id)) is not None:
                self._parts[row_id] = _Parts(name, b"", parts.unsaved)
        self._frozen_names = {}

    def restore(self, name: bytes, row_id: int, data: bytes) -> None:
        if data == LEFT_IN_STORE:
            self._parts[row_id] = _Parts(name)
        else:
            decode_rows(name, data)  # It raises UnknownFormat for a bad import.
            self._parts[row_id] = _Parts(frozen=data[len(VERSION_BYTE) :])


def is_failures_segment(name: bytes) -> bool:
    return name.startswith(b"queues/") and b"/failures/" in name


def encode_failure(failure: DeadLetters) -> bytes:
    return encode_rows([(0, failure)])[len(VERSION_BYTE) :]


def decode_failures(data: bytes) -> list[tuple[int, DeadLetters]]:
    """Works like `decode_rows` for dead letters alone."""
    return [(n, row) for n, row in decode_rows(b"failures", data) if isinstance(row, DeadLetters)]


def _read(parts: _Parts, row: DeadLetters, store: SegmentStore | None) -> list[DeadLetters]:
    """Only a letter's latest failure counts. It has several after a seek, and while the store has
    the `frozen` ones too."""
    stored = store.read(parts.name) if store is not None and parts.name else None
    decoded = decode_failures((stored or VERSION_BYTE) + parts.frozen + parts.unsaved)
    failures = []
    undescribed = row.bits
    for _, failure in reversed(decoded):
        if bits := overlap(failure, row.base_offset, undescribed):
            undescribed ^= bits << (failure.base_offset - row.base_offset)
            failures.append(failure if bits == failure.bits else replace(failure, bits=bits))
    return failures[::-1]


def _encode(parts: _Parts, row: DeadLetters, store: SegmentStore | None) -> bytes:
    return encode_rows([(0, failure) for failure in _read(parts, row, store)])
