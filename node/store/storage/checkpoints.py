"""Stores the checkpoint of one group: segments of machine state, and a meta row that lists them.

Each segment is stored under the generation of the checkpoint that wrote it. `stage` writes changed
segments under the next generation, which readers ignore, and can be spread over many batches so
that no turn writes a large one. `put` then activates them by writing the meta row. Unchanged
segments keep their older generation.

*Pages* (cluster/pages.py) are the state that stays on disk. They are too many to list, so `put`
overwrites them in place. Their keys contain an *epoch*: a catch-up stages all pages under the next
epoch, to which `replace` switches. In an encrypted engine, the pages with users' text in their
names lie in a tree (page_tree.py).
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from heapq import merge

from cluster.interfaces import (
    CheckpointMeta,
    Configuration,
    CorruptPage,
    CorruptRow,
    Engine,
    EngineReader,
    WriteBatch,
)
from cluster.pages import PAGE, PageUsage
from node.store.storage import keys
from node.store.storage.deleting import delete_all
from node.store.storage.log_meta import seal, unseal
from node.store.storage.page_tree import PageTree
from node.store.storage.record_index import decode_row

_VERSION = 1
# Version, generation, index, term, live index, bytes of the configuration, number of segments.
_META = struct.Struct("<BIQQQII")
_SEGMENT = struct.Struct("<IH")  # generation, bytes of the name


class CorruptCheckpoint(CorruptRow):
    """A checkpoint differs from what was written, so the replica has lost durable state."""


@dataclass(frozen=True, slots=True)
class _Manifest:
    """Holds the meta row. `segments` maps each name to its generation, sorted by name."""

    generation: int
    meta: CheckpointMeta | None
    segments: dict[bytes, int]


class CheckpointStore:
    """Implements `SnapshotStore` of cluster/interfaces.py. It is not thread-safe.

    A new checkpoint is written in one of two ways, and `abandon` discards an unfinished one:

        from this replica's changes:  stage, repeatedly -> put
        by a catch-up:                stage_fetched, repeatedly -> adopt_fetched_pages -> replace

    Where segments and pages are passed together, the names of the pages begin with PAGE. To *seal*
    a value is to add its checksum.
    """

    def __init__(
        self,
        engine: Engine,
        group_id: int,
        damaged: Callable[[CorruptCheckpoint], None] = lambda _error: None,
        usage: PageUsage | None = None,
    ) -> None:
        """Loads the meta row. Raises CorruptCheckpoint. `damaged` receives the error of a corrupt
        page, which cannot be written again from memory."""
        self.is_checkpoint_requested = False
        self.usage = usage or PageUsage()
        self._damaged = damaged
        self._engine = engine
        self._group_id = group_id
        self._meta_key = keys.group_key(group_id, keys.CHECKPOINT_META)
        self._prefix = keys.group_key(group_id, keys.CHECKPOINT_SEGMENT)
        self._end = keys.prefix_end(self._prefix)
        self._manifest = self._read_manifest(engine)
        self._staged: dict[bytes, bool] = {}  # whether the segment is being deleted
        # A crash may have left the segments of an unfinished checkpoint. They are not needed and
        # may be corrupt, so they are deleted without being verified.
        self._has_leftovers = True
        self._epoch_key = keys.group_key(group_id, keys.PAGE_EPOCH)
        self._stored_epoch = self._read_epoch(engine)
        self._epoch = self._stored_epoch  # one ahead from `adopt_fetched_pages` until `replace`
        self._page_prefix = self._prefix_of(self._epoch)
        self._tree = self._tree_of(self._epoch)  # None unless the engine is encrypted
        self._staged_pages: dict[bytes, bytes | None] = {}  # None deletes a page.
        # The state of a catch-up, which fetches the checkpoint of another replica.
        self._is_fetching = False
        self._fetched_tree: PageTree | None = None
        self._fetched_bytes = 0

    def meta(self, reader: EngineReader | None = None) -> CheckpointMeta | None:
        return self._manifest.meta if reader is None else self._read_manifest(reader).meta

    def segments(self, reader: EngineReader | None = None) -> Iterator[tuple[bytes, bytes]]:
        """Yields each segment's name and data, and may raise CorruptCheckpoint at any step. Unless
        `reader` is a snapshot, the iteration must finish before the next `put`."""
        reader = self._engine if reader is None else reader
        for name, generation in self._read_manifest(reader).segments.items():
            yield name, self._read(reader, keys.segment_key(self._prefix, generation, name))

    def named_segments(
        self, reader: EngineReader, names: Iterable[bytes]
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yields some of the segments that `segments` would. Raises CorruptCheckpoint."""
        generations = self._read_manifest(reader).segments
        for name in names:
            yield name, self._read(reader, keys.segment_key(self._prefix, generations[name], name))

    def segment(self, name: bytes) -> bytes | None:
        """Returns one segment of the active checkpoint, if it has it. Raises CorruptCheckpoint."""
        if (generation := self._manifest.segments.get(name)) is None:
            return None
        return self._read(self._engine, keys.segment_key(self._prefix, generation, name))

    def request_checkpoint(self) -> None:
        self.is_checkpoint_requested = True

    def page_key(self, name: bytes, reader: EngineReader | None = None) -> bytes:
        """Returns the engine's key of a page whose name holds no text of users. It is valid until
        the next catch-up."""
        return (self._prefix_of(self._read_epoch(reader)) if reader else self._page_prefix) + name

    def page(self, name: bytes) -> bytes | None:
        try:
            row = self._tree.get(name) if self._tree else self._engine.get(self._page_prefix + name)
            return None if row is None else unseal(row)
        except (CorruptRow, ValueError) as error:
            raise self._report_corrupt_page(error) from error

    def scan_pages(self, begin: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        prefix = self._page_prefix
        try:
            if self._tree:
                yield from ((name, unseal(row)) for name, row in self._tree.scan(begin, end))
                return
            for key, row in self._engine.scan(prefix + begin, prefix + end):
                yield key[len(prefix) :], unseal(row)
        except (CorruptRow, ValueError) as error:
            if keys.is_descriptor_page(begin):
                what = f"a page of group {self._group_id}: {error}"
                raise CorruptPage(what, begin, is_located=False) from error
            raise self._report_corrupt_page(error) from error

    def pages(
        self, reader: EngineReader, begin: bytes = b"", end: bytes = b""
    ) -> Iterator[tuple[bytes, bytes]]:
        """Verifies and yields sealed pages for another replica. An empty `end` is no limit."""
        prefix = self.page_key(b"", reader)
        end = min(end or keys.PAGE_TREE, keys.PAGE_TREE)  # The tree's own rows are not pages.
        pages = self._checked_pages(reader, prefix, min(begin, end), end)
        if self._tree and keys.has_text_pages(begin, end):
            return merge(pages, self._tree_pages(PageTree(reader, prefix), begin, end))
        return pages

    def _tree_pages(
        self, tree: PageTree, begin: bytes, end: bytes
    ) -> Iterator[tuple[bytes, bytes]]:
        try:
            for name, row in tree.scan_tree(begin, end):
                check_page(name, row)
                yield PAGE + name, row
        except (CorruptRow, ValueError) as error:
            raise self._report_corrupt_page(error) from error

    def _checked_pages(
        self, reader: EngineReader, prefix: bytes, begin: bytes, end: bytes
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yields the pages outside the tree. If the scan itself fails, the damaged page is unknown,
        and CorruptPage gives the smallest name that was not read."""
        rows = reader.scan(prefix + begin, prefix + end)
        name = None  # set only while a page is verified, so that an error can name it
        try:
            for key, row in rows:
                name = key[len(prefix) :]
                check_page(name, row)
                yield PAGE + name, row
                begin = name + b"\0"
                name = None
        except (CorruptRow, ValueError) as error:
            del rows  # The traceback would keep the database locked.
            if name is not None and not _is_repairable(name):
                raise self._report_corrupt_page(error) from error
            what = f"a page of group {self._group_id}: {error}"
            raise CorruptPage(what, name or begin, is_located=name is not None) from error

    def repair_pages(self, batch: WriteBatch, copies: Iterable[tuple[bytes, bytes]]) -> None:
        """Replaces damaged pages by their copies from another replica's `pages`."""
        for marked_name, copy in copies:
            name = marked_name[len(PAGE) :]
            if not _is_repairable(name):
                self.page(name)  # raises if the page is corrupt
            elif self._needs_copy(name):
                check_page(name, copy)
                batch.put(self._page_prefix + name, copy)

    def _needs_copy(self, name: bytes) -> bool:
        """Returns whether a page is damaged or lost, and needs another replica's copy.

        An absent page of a batch is lost only if the batch's index row exists. An absent descriptor
        of a remote segment is always copied, because an obsolete one does no harm.
        """
        try:
            if (row := self._engine.get(self._page_prefix + name)) is not None:
                check_page(name, row)
                return False
            if keys.is_descriptor_page(name):
                return True
            row_name = name[:9] + keys.RECORD + name[10:]  # see keys.record_page_kind
            return self._engine.get(self._page_prefix + row_name) is not None
        except CorruptRow, ValueError:
            return True

    def stage_fetched(self, batch: WriteBatch, fetched: Iterable[tuple[bytes, bytes]]) -> None:
        """Stages another replica's segments, and writes its pages under the next epoch."""
        segments = []
        prefix = self._prefix_of(self._stored_epoch + 1)
        self.stage(batch, ())  # deletes any leftovers before the first page is written
        if not self._is_fetching:
            self._fetched_tree = self._tree_of(self._stored_epoch + 1, is_new=True)
        self._is_fetching = True
        tree = self._fetched_tree
        for name, data in fetched:
            if not name.startswith(PAGE):
                segments.append((name, data))
                continue
            self._fetched_bytes += len(name) + len(data)
            page = name[len(PAGE) :]
            if tree and keys.is_text_page(page):
                self._put_into(tree, page, data)
            else:
                batch.put(prefix + page, data)
        if tree:
            tree.write(batch)
        self.stage(batch, segments)

    def adopt_fetched_pages(self) -> None:
        """Makes reads use the fetched pages. `replace` then stores that switch."""
        if self._is_fetching:
            self.usage.deleted_bytes += self.usage.live_bytes()
            self._epoch = self._stored_epoch + 1
            self._page_prefix = self._prefix_of(self._epoch)
            self._tree = self._fetched_tree

    def stage(self, batch: WriteBatch, changed: Iterable[tuple[bytes, bytes | None]]) -> None:
        """Writes segments of the checkpoint that the next `put` completes. None deletes one."""
        if self._has_leftovers:
            self.abandon(batch)
        for name, data in changed:
            if name.startswith(PAGE):
                page = name[len(PAGE) :]
                row = None if data is None else seal(data)
                if self._tree and keys.is_text_page(page):
                    self._put_into(self._tree, page, row)
                else:
                    self._staged_pages[page] = row
                continue
            if data is not None:
                batch.put(self._staged_key(name), seal(data))
            elif name in self._staged:
                batch.delete(self._staged_key(name))
            self._staged[name] = data is None

    def staged(self) -> Iterator[tuple[bytes, bytes]]:
        """Yields the staged segments, sorted by name. Raises CorruptCheckpoint."""
        for name, is_deletion in sorted(self._staged.items()):
            if not is_deletion:
                yield name, self._read(self._engine, self._staged_key(name))

    def put(self, batch: WriteBatch, meta: CheckpointMeta) -> None:
        """Activates a checkpoint that consists of the current one plus the staged changes."""
        segments = dict(self._manifest.segments)
        generation = self._manifest.generation + 1
        for name, is_deletion in self._staged.items():
            if (old_generation := segments.pop(name, None)) is not None:
                batch.delete(keys.segment_key(self._prefix, old_generation, name))
            if not is_deletion:
                segments[name] = generation
        for name, row in self._staged_pages.items():
            if row is None:
                batch.delete(self._page_prefix + name)
                self.usage.deleted_pages += 1
            else:
                batch.put(self._page_prefix + name, row)
        if self._tree:
            self._tree.write(batch)
        self._staged = {}
        self._staged_pages = {}
        self._is_fetching = False
        self._manifest = _Manifest(generation, meta, dict(sorted(segments.items())))
        batch.put(self._meta_key, _encode(self._manifest))

    def replace(self, batch: WriteBatch, meta: CheckpointMeta) -> None:
        """Activates a checkpoint of only the staged segments, and deletes all others."""
        for name in self._manifest.segments:
            self._staged.setdefault(name, True)
        if self._epoch != self._stored_epoch:
            self._delete_pages(batch, self._stored_epoch)
            batch.put(self._epoch_key, seal(self._epoch.to_bytes(4)))
            self._stored_epoch = self._epoch
            self._fetched_bytes = 0
        self.put(batch, meta)

    def abandon(self, batch: WriteBatch) -> None:
        if self._is_fetching or self._has_leftovers:
            self._delete_pages(batch, self._stored_epoch + 1)
        if self._tree:
            self._tree.discard()
        self.usage.deleted_bytes += self._fetched_bytes
        self._staged_pages = {}
        self._is_fetching = False
        self._fetched_bytes = 0
        if self._staged or self._has_leftovers:
            delete_all(self._engine, batch, self._staged_key(b""), self._end)
            self._staged = {}
            self._has_leftovers = False

    def drop(self, batch: WriteBatch) -> None:
        delete_all(self._engine, batch, self._prefix, self._end)
        batch.delete(self._meta_key)
        batch.delete(self._epoch_key)
        pages = keys.group_key(self._group_id, keys.CHECKPOINT_PAGE)
        delete_all(self._engine, batch, pages, keys.prefix_end(pages))
        self._manifest = _Manifest(0, None, {})
        self._staged = {}
        self._has_leftovers = False
        self._staged_pages = {}
        self._is_fetching = False
        self._epoch = 0
        self._stored_epoch = 0
        self._page_prefix = self._prefix_of(0)
        self._tree = self._tree_of(0, is_new=True)

    def _prefix_of(self, epoch: int) -> bytes:
        return keys.page_prefix(self._group_id, epoch)

    def _tree_of(self, epoch: int, *, is_new: bool = False) -> PageTree | None:
        if not self._engine.is_encrypted:
            return None
        return PageTree(self._engine, self._prefix_of(epoch), is_new=is_new)

    def _put_into(self, tree: PageTree, name: bytes, row: bytes | None) -> None:
        try:
            tree.put(name, row)
        except (CorruptRow, ValueError) as error:
            raise self._report_corrupt_page(error) from error

    def _delete_pages(self, batch: WriteBatch, epoch: int) -> None:
        delete_all(self._engine, batch, self._prefix_of(epoch), self._prefix_of(epoch + 1))

    def _read_epoch(self, reader: EngineReader) -> int:
        try:
            row = reader.get(self._epoch_key)
            return 0 if row is None else int.from_bytes(unseal(row))
        except (CorruptRow, ValueError) as error:
            raise CorruptCheckpoint(f"checkpoint of group {self._group_id}: {error}") from error

    def _report_corrupt_page(self, error: Exception) -> CorruptCheckpoint:
        corrupt = CorruptCheckpoint(f"a page of group {self._group_id}: {error}")
        self._damaged(corrupt)
        return corrupt

    def _staged_key(self, name: bytes) -> bytes:
        return keys.segment_key(self._prefix, self._manifest.generation + 1, name)

    def _read_manifest(self, reader: EngineReader) -> _Manifest:
        try:
            row = reader.get(self._meta_key)
            return _Manifest(0, None, {}) if row is None else _decode(unseal(row))
        except (CorruptRow, ValueError) as error:
            raise CorruptCheckpoint(f"checkpoint of group {self._group_id}: {error}") from error

    def _read(self, reader: EngineReader, key: bytes) -> bytes:
        try:
            if (row := reader.get(key)) is None:
                raise ValueError("it is missing")
            return unseal(row)
        except (CorruptRow, ValueError) as error:
            location = f"checkpoint of group {self._group_id}, row {key[8:]!r}"
            raise CorruptCheckpoint(f"{location}: {error}") from error


def check_page(name: bytes, row: bytes) -> None:
    """Raises ValueError or CorruptRow if a stored page is damaged."""
    if keys.record_page_kind(name) == keys.RECORD:
        decode_row(name, row)
    else:
        unseal(row)


def _is_repairable(name: bytes) -> bool:
    """Returns whether a page is equal on all replicas, so that any of them can supply it."""
    return bool(keys.record_page_kind(name)) or keys.is_descriptor_page(name)


def _encode(manifest: _Manifest) -> bytes:
    meta = manifest.meta
    assert meta is not None
    configuration = meta.configuration.encode()
    position = meta.index, meta.term, meta.live_index
    lengths = len(configuration), len(manifest.segments)
    header = _META.pack(_VERSION, manifest.generation, *position, *lengths)
    segments = [_SEGMENT.pack(g, len(name)) + name for name, g in manifest.segments.items()]
    return seal(header + configuration + b"".join(segments))


def _decode(content: bytes) -> _Manifest:
    """Raises ValueError if the row is malformed or has an unknown version."""
    try:
        version, generation, index, term, live_index, configuration_bytes, segment_count = (
            _META.unpack_from(content)
        )
        if version != _VERSION:
            raise ValueError(f"version {version} is not known here")
        position = _META.size + configuration_bytes
        configuration = Configuration.decode(content[_META.size : position])
        segments = {}
        for _ in range(segment_count):
            segment_generation, name_bytes = _SEGMENT.unpack_from(content, position)
            position += _SEGMENT.size + name_bytes
            segments[content[position - name_bytes : position]] = segment_generation
    except struct.error as error:
        raise ValueError(f"not a meta row: {error}") from error
    return _Manifest(generation, CheckpointMeta(index, term, configuration, live_index), segments)
