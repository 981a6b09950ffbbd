"""Copies a sealed instance into the storage of a replica, as if that had finished a catch-up.

The result depends only on the instance and its seal, so all founders begin with the same log. Each
batch becomes an entry under the index that the instance gave its command.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress

from cluster.interfaces import (
    CheckpointMeta,
    Configuration,
    CorruptRow,
    Engine,
    Entry,
    EntryKind,
    HardState,
)
from node.store.replica.instance import InstanceIndex, head_name, segment_name
from node.store.replica.shared_store import SharedStore
from node.store.storage.checkpoints import CheckpointStore
from node.store.storage.log_meta import unseal
from node.store.storage.raft_log import RaftLog
from node.store.storage.record_index import RecordIndex
from node.v1.shared_pb2 import InstanceHead

# Clients see terms as leader epochs, which must not fall. A node with an older catalog still
# reports those of the shared group, which may hold further elections.
_TERM_MARGIN = 1_000
_BATCH_BYTES = 1 << 20
_ROW_BYTES = 4 << 10  # the fixed cost of a row, expressed in bytes


class Seed:
    """Reads an instance from a snapshot of the engine, which the owner must `close`. The shared
    group's stored checkpoint must include the seal."""

    def __init__(self, engine: Engine, shared: SharedStore, number: int) -> None:
        self._engine = engine
        self._number = number
        self._group_id = shared.id_of(number)
        self._term = shared.sealed[number] + _TERM_MARGIN
        self._prefix = shared.key_prefix(number)
        self._snapshot = engine.snapshot()
        self.last_batch = engine.new_batch()

    def close(self) -> None:
        self._snapshot.close()

    def copy(self, founders: tuple[int, ...]) -> Iterator[None]:
        """Writes a batch in each step, and leaves the `last_batch`, which completes the replica, to
        the caller. Raises CorruptRow or ValueError if the instance is damaged."""
        engine = self._engine
        group_id = self._group_id
        size = 0
        log, checkpoints = RaftLog(engine, group_id), CheckpointStore(engine, group_id)
        head = InstanceHead.FromString(self._page(head_name(self._number)))
        last_index = live_index = head.applied_index + 1  # An empty instance has the index 0.
        source, target = InstanceIndex(self._snapshot, self._prefix), RecordIndex(engine, group_id)
        for row in source.rows(0, self._snapshot):
            live_index = min(live_index, row.entry_index)
            self.last_batch.put(*target.encode(row))
            # The new group repairs a missing entry when it is read, like any other.
            with suppress(CorruptRow, ValueError):
                if (data := source.command_of(row, self._snapshot)) is not None:
                    log.stage(self.last_batch, [self._entry(row.entry_index, data)])
                    size += len(data)
            if (size := size + _ROW_BYTES) >= _BATCH_BYTES:
                size = 0
                self._write()
                yield
        checkpoints.stage(self.last_batch, zip(head.names, head.segments, strict=True))
        for name in head.paged_names:
            data = self._page(segment_name(self._number, name))
            checkpoints.stage(self.last_batch, [(name, data)])
            self._write()
            yield
        self._write()
        meta = CheckpointMeta(last_index, self._term, Configuration.of(founders), live_index)
        log.switch(self.last_batch, meta, 0)
        log.put_hard_state(self.last_batch, HardState(self._term, 0, last_index))
        checkpoints.put(self.last_batch, meta)

    def _entry(self, index: int, data: bytes) -> Entry:
        return Entry.create(index=index, term=self._term, kind=EntryKind.COMMAND, data=data)

    def _write(self) -> None:
        self._engine.write(self.last_batch)
        self.last_batch = self._engine.new_batch()

    def _page(self, name: bytes) -> bytes:
        key = self._prefix.removesuffix(head_name(self._number)) + name
        if (row := self._snapshot.get(key)) is None:
            raise CorruptRow(f"instance {self._number} lacks its page {name!r}")
        return unseal(row)
