"""Reads and changes what is left of one group's *pages*, the on-disk part of its checkpoint.

The key of a page contains an *epoch*, which each catch-up raises. Only one epoch is valid, but a
damaged database may hold pages of several. If it is encrypted, the pages with users' text in their
names lie in a tree (storage/page_tree.py).
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from cluster.interfaces import CorruptRow, Engine
from node.store.storage import keys
from node.store.storage.checkpoints import check_page
from node.store.storage.deleting import delete_all
from node.store.storage.log_meta import LogMeta, seal, unseal
from node.store.storage.page_tree import PageTree

_EPOCH_BYTES = 4


class StoredPages:
    """Implements PageStore. It begins by deleting the damaged pages and those of other epochs.

    Changes are written at once. `changes` counts them, including the deletions of damaged pages.
    """

    def __init__(self, engine: Engine, group_id: int) -> None:
        self.is_checkpoint_requested = False
        self.changes = 0
        self._engine = engine
        self._group_id = group_id
        self._all = keys.group_key(group_id, keys.CHECKPOINT_PAGE)  # the prefix of all epochs
        self.prefix = self._all + self._mend_epoch().to_bytes(_EPOCH_BYTES)
        self._delete_range(self._all, self.prefix)
        self._delete_range(keys.prefix_end(self.prefix), keys.prefix_end(self._all))
        for key, row in engine.scan(self.prefix, keys.prefix_end(self.prefix)):
            try:
                check_page(key[len(self.prefix) :], row)
            except CorruptRow, ValueError:
                self.changes += 1
                engine.open_batch().delete(key)
        self._tree = PageTree(engine, self.prefix) if engine.is_encrypted else None
        if self._tree:
            was_intact = self._tree.mend(engine)
            if not was_intact:
                self.changes += 1
            self._tree.take_clear_pages(engine)

    def _mend_epoch(self) -> int:
        """Stores and returns the valid epoch: the recorded one, unless only a later one has
        pages."""
        key = keys.group_key(self._group_id, keys.PAGE_EPOCH)
        epoch = 0
        with contextlib.suppress(ValueError):
            epoch = int.from_bytes(unseal(self._engine.get(key) or b""))
        begin = self._all + epoch.to_bytes(_EPOCH_BYTES)
        first = next(self._engine.scan(begin, keys.prefix_end(self._all)), None)
        if first is not None and self._had_checkpoint():
            first_key, _ = first
            epoch = int.from_bytes(first_key[len(self._all) : len(begin)])
        if epoch:
            self._engine.open_batch().put(key, seal(epoch.to_bytes(_EPOCH_BYTES)))
        else:
            self._engine.open_batch().delete(key)
        return epoch

    def _had_checkpoint(self) -> bool:
        """Returns whether the replica seems to have had a checkpoint. If not, the pages of a later
        epoch belong to an unfinished catch-up."""
        engine = self._engine
        group_id = self._group_id
        if engine.get(keys.group_key(group_id, keys.CHECKPOINT_META)) is not None:
            return True
        with contextlib.suppress(ValueError):
            row = engine.get(keys.group_key(group_id, keys.LOG_META))
            return LogMeta.decode(row or b"").first_index > 1
        entries = keys.group_key(group_id, keys.ENTRY)
        return any(engine.scan(entries, keys.prefix_end(entries)))

    def page(self, name: bytes) -> bytes | None:
        row = self._tree.get(name) if self._tree else self._engine.get(self.prefix + name)
        return None if row is None else unseal(row)

    def scan_pages(self, begin: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        if self._tree:
            yield from ((name, unseal(row)) for name, row in self._tree.scan(begin, end))
            return
        for key, row in self._engine.scan(self.prefix + begin, self.prefix + end):
            yield key[len(self.prefix) :], unseal(row)

    def adopt_fetched_pages(self) -> None:
        pass

    def starting_with(self, prefix: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yields the (name, data) of the pages with a prefix, which is removed from the names."""
        for name, data in self.scan_pages(prefix, keys.prefix_end(prefix)):
            yield name[len(prefix) :], data

    def first_name(self, begin: bytes, end: bytes, *, reverse: bool = False) -> bytes | None:
        """Returns the first name in a range, or with `reverse` the last. It ignores the page
        tree."""
        rows = self._engine.scan(self.prefix + begin, self.prefix + end, reverse=reverse)
        return next((key[len(self.prefix) :] for key, _ in rows), None)

    def put(self, name: bytes, data: bytes | None) -> None:
        """Replaces a page. None deletes it."""
        self.changes += 1
        if self._tree and keys.is_text_page(name):
            self._tree.put(name, None if data is None else seal(data))
            self._tree.write(self._engine.open_batch())
        elif data is None:
            self._engine.open_batch().delete(self.prefix + name)
        else:
            self._engine.open_batch().put(self.prefix + name, seal(data))

    def ensure(self, name: bytes, data: bytes | None) -> None:
        """Works like `put`, but counts no change if the page is already right."""
        if self.page(name) != data:
            self.put(name, data)

    def delete_starting_with(self, prefix: bytes) -> None:
        """Deletes the pages with a prefix. Only the empty prefix covers those in the page tree."""
        self._delete_range(self.prefix + prefix, keys.prefix_end(self.prefix + prefix))
        if self._tree and not prefix:
            self._tree = PageTree(self._engine, self.prefix)

    def _delete_range(self, begin: bytes, end: bytes) -> None:
        batch = self._engine.new_batch()
        delete_all(self._engine, batch, begin, end)
        self._engine.write(batch)
