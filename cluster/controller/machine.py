"""The catalog as the state machine of the controller group (cluster.interfaces.Machine)."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

from cluster.controller.catalog import Catalog
from cluster.controller.codec import Codec
from cluster.controller.model import Counters, known_machine_version
from cluster.controller.tables import Changes
from cluster.interfaces import CheckpointMeta, EngineReader, Loading, WriteBatch
from cluster.raft.messages import Entry, EntryKind

ChangeListener = Callable[[Changes], None]
LeadershipListener = Callable[[int, bool], None]


class FrozenCatalog:
    """The changed rows as of `applied_index`, serialized as the iterator advances."""

    def __init__(self, applied_index: int, catalog: Catalog, codec: Codec) -> None:
        self.applied_index = applied_index
        # The checkpoint holds the whole catalog, so no applied entry is needed any more.
        self.live_index = applied_index + 1
        self._segments = catalog.take_segments()
        self._pages = catalog.pages.freeze()
        self._codec = codec

    def changed_segments(self) -> Iterator[tuple[bytes, bytes | None]]:
        for name, rows in self._segments:
            yield name, self._codec.encode_segment(rows) if rows else None
        yield from self._pages


class CatalogMachine:
    """Implements Machine for the catalog.

    Listeners run on the event loop after a whole batch of entries has been applied. They must not
    suspend or propose.
    """

    def __init__(self, catalog: Catalog, codec: Codec) -> None:
        self.catalog = catalog
        self.codec = codec
        catalog.pages.encode = lambda row: codec.encode_segment((row,))
        catalog.decode_page = lambda data: codec.decode_segment(data)[0]
        self.applied_index = self._applied_term = 0
        self.is_leader = False
        self.term = 0
        self._on_change: list[ChangeListener] = []
        self._on_leadership: list[LeadershipListener] = []

    def on_change(self, listener: ChangeListener) -> None:
        """Calls `listener` after each batch that changed the catalog, and after a restore."""
        self._on_change.append(listener)

    def on_leadership(self, listener: LeadershipListener) -> None:
        """Calls `listener(term, is_leader)` on each Machine.leadership_changed."""
        self._on_leadership.append(listener)

    def apply(self, entries: Sequence[Entry], batch: WriteBatch) -> list[object]:
        replies: list[object] = []
        for entry in entries:
            assert entry.index > self.applied_index, f"{entry.index} after {self.applied_index}"
            # Only the term of a forced recovery begins with a configuration.
            if entry.kind == EntryKind.CONFIGURATION and entry.term > self._applied_term:
                self.catalog.apply_recovery()
            self.applied_index, self._applied_term = entry.index, entry.term
            replies.append(self._apply(entry) if entry.kind == EntryKind.COMMAND else None)
        changes = self.catalog.take_changes()
        if changes is not None:
            self._notify(changes)
        return replies

    def freeze(self) -> FrozenCatalog:
        return FrozenCatalog(self.applied_index, self.catalog, self.codec)

    def mark_all_changed(self) -> None:
        for table in self.catalog.tables():
            table.mark_all_dirty()

    def live_index(self) -> int:
        return self.applied_index + 1

    @property
    def differences(self) -> None:
        return None

    def history(self, reader: EngineReader, above: int) -> Iterator[tuple[int, bytes, bytes]]:
        """Yields nothing, because the checkpoint holds the whole catalog."""
        return iter(())

    def take_finished(self, below: int, count_max: int) -> list[tuple[int, int, int]]:
        """Returns nothing, because `live_index` already frees all checkpointed entries."""
        return []

    def finished_bytes(self, below: int) -> int:
        return 0

    @property
    def is_watched(self) -> bool:
        return True

    def delete_stale_rows(self, batch: WriteBatch) -> None:
        pass

    def row_range(self) -> tuple[bytes, bytes]:
        return b"", b""

    def load(self, meta: CheckpointMeta, segments: Iterable[tuple[bytes, bytes]]) -> Loading:
        yield lambda: self.restore(meta, segments)

    def restore(self, meta: CheckpointMeta | None, segments: Iterable[tuple[bytes, bytes]]) -> None:
        rows: list[Any] = []
        for _, data in sorted(segments):
            rows += self.codec.decode_segment(data)
            # The counters sort first, so rows of an unknown machine version are never decoded.
            if isinstance(rows[0], Counters):
                known_machine_version(rows[0].machine_version)
        self.applied_index, self._applied_term = (meta.index, meta.term) if meta else (0, 0)
        self.catalog.restore(rows)
        self._notify(Changes(version=self.catalog.version, everything=True))

    def due_upgrade(self) -> None:
        return None

    def leadership_changed(self, *, term: int, is_leader: bool) -> None:
        self.term, self.is_leader = term, is_leader
        for listener in self._on_leadership:
            listener(term, is_leader)

    def _apply(self, entry: Entry) -> object:
        # A committed command that cannot be decoded means a newer version or a bug. The error must
        # stop the replica, because skipping the command would make its state diverge.
        command, stamp = self.codec.decode_command(bytes(entry.data))
        assert stamp is not None, f"entry {entry.index} of the controller carries no stamp"
        return self.catalog.apply(command, stamp)

    def _notify(self, changes: Changes) -> None:
        for listener in self._on_change:
            listener(changes)
