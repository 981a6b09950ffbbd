"""Adds a partition's descriptors to its checkpoints, and then deletes the offloaded index rows.

A *descriptor* locates the records of one remote object. The *boundary* is the offset at which the
remote records end.

Unlike a trim, an Offload leaves its records live. Its rows and entries therefore stay until a
checkpoint has its descriptor. Otherwise a replica that restarts from the earlier checkpoint, or
catches up from it, would lack live records until it had applied the Offload.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import chain
from typing import NamedTuple

from cluster.interfaces import Engine, EngineReader, FrozenState, WriteBatch
from node.partition.cleanup.holes import Hole
from node.partition.machine import PartitionMachine
from node.store.replica.remote_part import RemotePart
from node.store.replica.segment_list import SegmentList
from node.store.storage.checkpoints import CheckpointStore
from node.store.storage.record_index import RecordIndex
from node.store.tiering.cache import RemoteCache


class Tiering(NamedTuple):
    """The collaborators that a replica needs in order to have remote records."""

    engine: Engine
    checkpoints: CheckpointStore
    cache: RemoteCache


class FrozenWithPages:
    """Implements FrozenState for a partition and the pages of its group."""

    def __init__(self, own: FrozenState, pages: Iterator[tuple[bytes, bytes | None]]) -> None:
        self.applied_index = own.applied_index
        self.live_index = own.live_index
        self._segments = chain(own.changed_segments(), pages)

    def changed_segments(self) -> Iterator[tuple[bytes, bytes | None]]:
        return self._segments


class Tiered:
    """Ties a replica's remote records to its checkpoints.

    The partition store calls `freeze` when a checkpoint begins, and `after_checkpoint` once it is
    stored. `saved_offset` is the boundary in the stored checkpoint.
    """

    def __init__(
        self, tiering: Tiering, machine: PartitionMachine, index: RecordIndex, *, is_restored: bool
    ) -> None:
        self.saved_offset = machine.remote.end_offset if is_restored else 0
        segments = SegmentList(tiering.checkpoints, self.saved_offset)
        self.remote = RemotePart(machine, segments, tiering.cache)
        self._tiering = tiering
        self._machine = machine
        self._index = index
        self._frozen = 0, self.saved_offset  # the index and the boundary of the last freeze
        # The rows below it are deleted. It starts at 0, because a crash may have left some.
        self._deleted_offset = 0
        if is_restored:
            self.remote.list.pages.reset()
            self.remote.note_removed(machine.holes)

    def freeze(self, own: FrozenState) -> FrozenState:
        self._frozen = own.applied_index, self._machine.remote.end_offset
        self.remote.drop_obsolete()
        return FrozenWithPages(own, self.remote.list.pages.freeze())

    def trimmed(self, holes: Sequence[Hole]) -> None:
        self.remote.removed(holes)
        self._continue_drops()

    def _continue_drops(self) -> None:
        """Requests another checkpoint if obsolete descriptors remain, since each deletes only
        some."""
        if self.remote.list.has_obsolete and not self.remote.held:
            self.remote.list.pages.request_checkpoint()

    def delete_stale_rows(self, batch: WriteBatch) -> None:
        """Deletes the index rows below the saved boundary. Rows from another replica may begin at a
        later boundary, so it requests a checkpoint if the boundary has advanced."""
        self._index.delete(batch, 0, self.saved_offset)
        if self.saved_offset < self._machine.remote.end_offset:
            self.remote.list.pages.request_checkpoint()

    def live_index(self, reader: EngineReader) -> int:
        """Returns the index below which the reader's checkpoint needs no entry."""
        meta = self._tiering.checkpoints.meta(reader)
        return 0 if meta is None else meta.live_index

    def after_checkpoint(self) -> None:
        """Deletes the offloaded rows. Obsolete descriptors may need further checkpoints."""
        self._continue_drops()
        meta = self._tiering.checkpoints.meta()
        frozen_index, end_offset = self._frozen
        is_stored = meta is not None and meta.index >= frozen_index
        if is_stored and end_offset > self._deleted_offset:
            self.saved_offset = end_offset
            self._deleted_offset = end_offset
            batch = self._tiering.engine.new_batch()
            self._index.delete_below(batch, end_offset)
            self._tiering.engine.write(batch)
