"""Keeps the pages whose names hold users' text out of the keys of an encrypted engine.

A *page* is a named part of a checkpoint, and its name is normally part of its key in the engine.
The engine encrypts only values, and listings need the order of the names. These pages therefore lie
in a B+ tree, whose nodes are rows among the group's other pages, under numbers that say nothing
about their content. The tree is local: machines and other replicas see ordinary pages.

A node is split when it is written, and deleted when it is empty. Nodes are never merged.
"""

from __future__ import annotations

import struct
from bisect import bisect_left, bisect_right
from collections import OrderedDict
from collections.abc import Iterator
from dataclasses import dataclass
from heapq import merge
from itertools import accumulate, islice, pairwise

from cluster.interfaces import CorruptRow, Engine, EngineReader, LostDurableData, WriteBatch
from node.store.storage import keys
from node.store.storage.engine_sealed import SealedEngine
from node.store.storage.log_meta import seal, unseal

NODE_BYTES_MAX = 3_000  # A larger node has few entries. From 4 KiB on, it would go to a blob file.
CACHED_NODES_MAX = 1_024
_ROOT = bytes(8)
_HEAD = struct.Struct("<?QI")  # whether it is a leaf, its serial number, the number of entries
_ENTRY_OVERHEAD_BYTES = 8
_PAGES_PER_BATCH = 4_096
_PAGE_PREFIX_BYTES = len(keys.page_prefix(0, 0))
_KINDS = tuple(bytes((kind,)) for kind in keys.TEXT_PAGE_KINDS)

Page = tuple[bytes, bytes]


@dataclass(slots=True)
class _Node:
    """Holds sorted `names`. The `values` are stored pages in a leaf, and otherwise the ids of the
    children that begin at those names. The first child begins where its parent does.

    A node that was written later has a higher `serial`, so the root has the highest.
    """

    is_leaf: bool
    names: list[bytes]
    values: list[bytes]
    serial: int = 0

    def child_at(self, name: bytes) -> int:
        """Returns the position of the child that covers the name. `names[0]` is not a bound."""
        return bisect_right(self.names, name, lo=1) - 1

    def encode(self) -> bytes:
        items = self.names + self.values
        sizes = struct.pack(f"<{len(items)}I", *map(len, items))
        head = _HEAD.pack(self.is_leaf, self.serial, len(self.names))
        return seal(b"".join((head, sizes, *items)))

    @classmethod
    def decode(cls, row: bytes) -> _Node:
        """Raises ValueError."""
        data = unseal(row)
        is_leaf, serial, count = _HEAD.unpack_from(data)
        sizes = struct.unpack_from(f"<{2 * count}I", data, _HEAD.size)
        ends = accumulate(sizes, initial=_HEAD.size + count * _ENTRY_OVERHEAD_BYTES)
        items = [data[begin:end] for begin, end in pairwise(ends)]
        return cls(is_leaf, items[:count], items[count:], serial)

    def split(self) -> list[_Node]:
        """Returns the node in parts that fit, or none if it is empty. Each part of an inner node
        has two children or more, so that the tree stays shallow even with very long names."""
        names = self.names
        values = self.values
        least = 1 if self.is_leaf else 2
        size = sum(map(len, names + values)) + len(names) * _ENTRY_OVERHEAD_BYTES
        if size <= NODE_BYTES_MAX or len(names) < 2 * least:
            return [self] if names else []
        half = len(names) // 2
        left = _Node(self.is_leaf, names[:half], values[:half])
        return left.split() + _Node(self.is_leaf, names[half:], values[half:]).split()


class PageTree:
    """The tree of the pages under `prefix`. `get` and `scan` also read the pages outside the tree.

    `put` buffers changes, which reads ignore until `write`. Only one object may change a tree. With
    `is_new` it starts empty, for a caller whose unwritten batch deletes the stored tree. Reads
    raise CorruptRow, or ValueError if a node is missing or damaged.
    """

    def __init__(self, reader: EngineReader, prefix: bytes, *, is_new: bool = False) -> None:
        self._reader = reader
        self._prefix = prefix
        self._node_prefix = prefix + keys.PAGE_TREE
        self._root = _Node(True, [], []) if is_new else None
        self._cached = OrderedDict[bytes, _Node]()  # These nodes are never modified.
        self._opened: dict[bytes, _Node] = {}  # copies of the paths to the changed leaves
        self._changed: set[bytes] = set()  # the ids of the changed leaves
        self._serial = 0  # the last serial number issued; new nodes also take their ids from it

    def get(self, name: bytes) -> bytes | None:
        if not keys.is_text_page(name):
            return self._reader.get(self._prefix + name)
        leaf, _ = self._leaf_of(name)
        at = bisect_left(leaf.names, name)
        return leaf.values[at] if leaf.names[at : at + 1] == [name] else None

    def scan(self, begin: bytes, end: bytes) -> Iterator[Page]:
        """Yields the pages with begin <= name < end in ascending order."""
        end = min(end, keys.PAGE_TREE)
        if keys.is_text_page(begin) and end <= keys.prefix_end(begin[:1]):
            return self.scan_tree(begin, end)
        rows = self._reader.scan(self._prefix + min(begin, end), self._prefix + end)
        others = ((key[_PAGE_PREFIX_BYTES:], row) for key, row in rows)
        if keys.has_text_pages(begin, end):
            return merge(others, self.scan_tree(begin, end))
        return others

    def scan_tree(self, begin: bytes, end: bytes) -> Iterator[Page]:
        """Yields only the pages in the tree, which may change between two steps."""
        following: bytes | None = begin
        while following is not None and following < end:
            begin = following
            leaf, following = self._leaf_of(begin)
            first = bisect_left(leaf.names, begin)
            last = bisect_left(leaf.names, end)
            yield from zip(leaf.names[first:last], leaf.values[first:last], strict=True)

    def put(self, name: bytes, row: bytes | None) -> None:
        """Replaces a page of the tree at the next `write`. None deletes it."""
        if name[0] in keys.FILTER_PAGE_KINDS and isinstance(self._reader, SealedEngine):
            # Older releases would not find an MQTT filter here, so this raises the data format.
            self._reader.before_hiding_filter()
        node_id = _ROOT
        node = self._open(node_id)
        while not node.is_leaf:
            node_id = node.values[node.child_at(name)]
            node = self._open(node_id)
        at = bisect_left(node.names, name)
        exists = node.names[at : at + 1] == [name]
        # One slice assignment inserts, replaces or deletes, as each side has 0 or 1 items.
        replaced = slice(at, at + 1 if exists else at)
        rows = [] if row is None else [row]
        if node.values[replaced] != rows:
            node.names[replaced] = [name] * len(rows)
            node.values[replaced] = rows
            self._changed.add(node_id)

    def write(self, batch: WriteBatch) -> None:
        """Adds the changes to the batch, which must be written before the next read."""
        if self._changed:
            root = self._opened[_ROOT]
            self._serial = root.serial + 1
            self._write_children(batch, root)
            while len(parts := root.split()) > 1:  # The tree grows by one level.
                ids = [self._store(batch, self._new_id(), part) for part in parts]
                root = _Node(False, [part.names[0] for part in parts], ids)
            self._root = root if root.names else _Node(True, [], [])
            self._store(batch, _ROOT, self._root)
        self.discard()

    def discard(self) -> None:
        """Forgets the changes since the last `write`."""
        self._opened = {}
        self._changed = set()

    def take_clear_pages(self, engine: Engine) -> None:
        """Moves the pages that still have text in their keys into the tree."""
        for kind in _KINDS:
            lowest_name = kind if keys.is_text_page(kind) else kind + b"\0"
            begin = first = self._prefix + lowest_name
            end = keys.prefix_end(self._prefix + kind)
            while rows := list(islice(engine.scan(begin, end), _PAGES_PER_BATCH)):
                for key, row in rows:
                    self.put(key[_PAGE_PREFIX_BYTES:], row)
                self.write(engine.open_batch())
                last_key, _ = rows[-1]
                begin = last_key + b"\0"
            if begin != first:
                engine.open_batch().delete_range(first, end)  # Single deletions would hold names.

    def mend(self, engine: Engine) -> bool:
        """Returns True if the tree is intact. Otherwise rebuilds it from its surviving leaves, and
        returns False. The damaged rows must have been deleted."""
        begin = self._node_prefix
        end = keys.prefix_end(self._node_prefix)
        nodes = ((key, _Node.decode(row)) for key, row in engine.scan(begin, end))
        stored = sorted((node.serial, node.is_leaf, key) for key, node in nodes)
        if not stored:
            return True
        last_serial, _, _ = stored[-1]
        try:
            if self._count(_ROOT, b"", keys.PAGE_TREE, last_serial) == len(stored):
                return True
        except ValueError:
            pass
        self._rebuild(engine, stored, last_serial)
        return False

    def _rebuild(
        self, engine: Engine, stored: list[tuple[int, bool, bytes]], last_serial: int
    ) -> None:
        """Inserts the pages of all leaves into a new tree, and deletes the old nodes. `stored` has
        the serial, `is_leaf` and the key of each, oldest first."""
        root_key = self._node_prefix + _ROOT
        old_root = engine.get(root_key)  # The new root is about to overwrite it.
        self._root = _Node(True, [], [])
        self._serial = last_serial
        self._cached.clear()
        self._store(engine.open_batch(), _ROOT, self._root)
        for _, is_leaf, key in stored:  # A page that is in two leaves is taken from the later one.
            is_root = key == root_key
            if is_leaf:
                leaf = _Node.decode((old_root if is_root else engine.get(key)) or b"")
                for name, row in zip(leaf.names, leaf.values, strict=True):
                    self.put(name, row)
                self.write(engine.open_batch())
            if not is_root:
                engine.open_batch().delete(key)

    def _count(self, node_id: bytes, begin: bytes, end: bytes, last_serial: int) -> int:
        """Counts a node and its descendants. Raises ValueError if they do not fit together."""
        node = self._node(node_id)
        names = node.names if node.is_leaf else node.names[1:]
        if node_id == _ROOT and node.serial != last_serial:
            raise ValueError("the root is outdated")
        if names and not begin <= names[0] <= names[-1] < end:
            raise ValueError("a node is outdated")
        if node.is_leaf:
            return 1
        children = zip(node.values, pairwise((begin, *names, end)), strict=True)
        return 1 + sum(self._count(child, *bounds, last_serial) for child, bounds in children)

    def _leaf_of(self, name: bytes) -> tuple[_Node, bytes | None]:
        """Returns the leaf for a name, and where the next leaf begins, if there is one."""
        node = self._node(_ROOT)
        following = None
        while not node.is_leaf:
            at = node.child_at(name)
            if at + 1 < len(node.names):
                following = node.names[at + 1]
            node = self._node(node.values[at])
        return node, following

    def _node(self, node_id: bytes) -> _Node:
        if node_id == _ROOT:
            if self._root is None:
                row = self._reader.get(self._node_prefix + _ROOT)
                self._root = _Node(True, [], []) if row is None else _Node.decode(row)
            return self._root
        if (node := self._cached.get(node_id)) is not None:
            self._cached.move_to_end(node_id)
            return node
        if (row := self._reader.get(self._node_prefix + node_id)) is None:
            raise ValueError(f"node {node_id.hex()} of the tree is missing")
        node = _Node.decode(row)
        if len(row) <= 2 * NODE_BYTES_MAX:
            self._cached[node_id] = node
            if len(self._cached) > CACHED_NODES_MAX:
                self._cached.popitem(last=False)
        return node

    def _open(self, node_id: bytes) -> _Node:
        """Returns the copy of a node that collects its changes until the next `write`."""
        if (copy := self._opened.get(node_id)) is None:
            node = self._node(node_id)
            copy = _Node(node.is_leaf, node.names.copy(), node.values.copy(), node.serial)
            self._opened[node_id] = copy
        return copy

    def _write_children(self, batch: WriteBatch, node: _Node) -> bool:
        """Writes the changed descendants, and returns whether that has changed the node."""
        if node.is_leaf:
            return False
        is_changed = False
        opened_ids = [child_id for child_id in node.values if child_id in self._opened]
        for child_id in opened_ids:
            child = self._opened[child_id]
            if not (self._write_children(batch, child) or child_id in self._changed):
                continue
            self._cached.pop(child_id, None)
            parts = child.split()
            if len(parts) == 1:
                self._store(batch, child_id, child)
                continue
            at = node.values.index(child_id)
            is_changed = True
            if parts:
                self._store(batch, child_id, parts[0])
                ids = [self._store(batch, self._new_id(), part) for part in parts[1:]]
                node.names[at + 1 : at + 1] = [part.names[0] for part in parts[1:]]
                node.values[at + 1 : at + 1] = ids
            else:
                batch.delete(self._node_prefix + child_id)
                del node.names[at], node.values[at]
        return is_changed

    def _new_id(self) -> bytes:
        self._serial += 1
        return self._serial.to_bytes(8)

    def _store(self, batch: WriteBatch, node_id: bytes, node: _Node) -> bytes:
        node.serial = self._serial
        batch.put(self._node_prefix + node_id, node.encode())
        return node_id


def hide_names(engine: Engine) -> None:
    """Moves the pages that still have text in their keys into their trees.

    It must precede every CheckpointStore, and be repeated if it was interrupted. Raises
    LostDurableData if a page is corrupt, or StorageError.
    """
    begin = b""
    # A key begins with its group's id, u64. Seek from group to group, and to the pages of each.
    end = keys.COMMIT_NUMBER[:8]
    try:
        while key := next((key for key, _ in engine.scan(begin, end)), None):
            pages = key[:8] + keys.CHECKPOINT_PAGE
            if key.startswith(pages):
                prefix = key[:_PAGE_PREFIX_BYTES]
                PageTree(engine, prefix).take_clear_pages(engine)
                begin = keys.prefix_end(prefix)
            elif key < pages:
                begin = pages
            else:
                begin = keys.prefix_end(key[:8])  # Skip to the next group.
    except (CorruptRow, ValueError) as error:
        raise LostDurableData(f"cannot encrypt the names of pages: {error}") from None
