"""Defines the layout of the single ordered key space in a node's engine.

    group id, 8 bytes big-endian | kind, 1 byte | ...

    h                                     hard state
    m                                     log meta: first index, base, segments
    l                                     last index
    b                                     sizes of the history, per block
    s                                     bytes staged by a catch-up
    k  index u64                          a configuration in the log
    e  generation u32, index u64          an entry
    d                                     checkpoint meta
    c  generation u32, name               a segment of a checkpoint
    g                                     the epoch of the pages, unless it is 0
    p  epoch u32, name                    a page of the checkpoint
    p  epoch u32, fe, node id u64         encrypted pages with text in their names (page_tree.py)
    r  base offset u64                    a row of the record index
    x                                     how far the space of compacted records is reclaimed
    i                                     replica identity, which outlives all other rows

    ff ff ff ff ff ff ff ff | n           the number of the last batch written
    ff ff ff ff ff ff ff ff | k           the id of the key that seals the values (value_cipher.py)
    ff ff ff ff ff ff ff ff | b           how often the node has started (cluster/runs.py)
    ff ff ff ff ff ff ff ff | r node u64  the latest run of this node or a peer (cluster/runs.py)
    ff ff ff ff ff ff ff ff | t           the node's time and uptime
    ff ff ff ff ff ff ff ff | v ...       which replicas were salvaged (cluster/salvaged.py)
    ff ff ff ff ff ff ff ff | s  ...      a point of the history: step u32, index in its ring u32

Numbers in keys are big-endian, so that keys sort numerically. No group has the id 2^64-1.
"""

from __future__ import annotations

HARD_STATE = b"h"
LOG_META = b"m"
LAST_INDEX = b"l"
LOG_SIZES = b"b"
STAGED_BYTES = b"s"
CONFIGURATION = b"k"
ENTRY = b"e"
CHECKPOINT_META = b"d"
CHECKPOINT_SEGMENT = b"c"
PAGE_EPOCH = b"g"
CHECKPOINT_PAGE = b"p"
RECORD = b"r"
RECLAIMED = b"x"
IDENTITY = b"i"

# A page is a part of a checkpoint that is read on demand. The first letter of its name is its kind.
# The names of these kinds hold users' text, which no other key may, because keys are not encrypted.
# Adding a letter needs a new format of the data folder.
TEXT_PAGE_KINDS = b"cfghmqtu"
FILTER_PAGE_KINDS = b"fg"  # MQTT filters, which folder format 5 left outside the page tree
SHARED_STATE_PAGE = b"g"  # This exact name holds no text, and is never in the page tree.
DESCRIPTOR_PAGE = b"o"
REFERENCE = b"k"  # among the pages of an instance, like RECORD and ENTRY
PAGE_TREE = b"\xfe"  # the prefix of the tree's nodes, which sorts after the name of every page

COMMIT_NUMBER = b"\xff" * 8 + b"n"
UPTIME = b"\xff" * 8 + b"t"
HISTORY = b"\xff" * 8 + b"s"

_GROUP_ID_MAX = 2**64 - 2


def group_key(group_id: int, kind: bytes) -> bytes:
    """Returns the key of a group's single row of this kind, or the prefix of its rows."""
    assert 0 <= group_id <= _GROUP_ID_MAX, f"group id {group_id}"
    assert len(kind) == 1, f"kind {kind!r}"
    return group_id.to_bytes(8, "big") + kind


def group_bounds(group_id: int) -> tuple[bytes, bytes]:
    """Returns the range begin <= key < end that contains all keys of the group."""
    return group_id.to_bytes(8, "big"), (group_id + 1).to_bytes(8, "big")


def prefix_end(prefix: bytes) -> bytes:
    """Returns the lowest key above all keys that start with `prefix`."""
    stem = prefix.rstrip(b"\xff")
    assert stem, f"nothing comes after {prefix!r}"
    return stem[:-1] + bytes((stem[-1] + 1,))


def entry_prefix(group_id: int, generation: int) -> bytes:
    """Returns the prefix of a generation's entries, which `index_key` completes."""
    return group_key(group_id, ENTRY) + generation.to_bytes(4, "big")


def index_key(prefix: bytes, index: int) -> bytes:
    return prefix + index.to_bytes(8, "big")


def page_prefix(group_id: int, epoch: int) -> bytes:
    """Returns the prefix of an epoch's pages, which their names complete."""
    return group_key(group_id, CHECKPOINT_PAGE) + epoch.to_bytes(4, "big")


def is_text_page(name: bytes) -> bool:
    return bool(name) and name[0] in TEXT_PAGE_KINDS and name != SHARED_STATE_PAGE


def has_text_pages(begin: bytes, end: bytes) -> bool:
    """Returns whether a page with users' text can have a name with begin <= name < end."""
    return any(begin[:1] <= bytes((kind,)) < end for kind in TEXT_PAGE_KINDS)


def is_descriptor_page(name: bytes) -> bool:
    """Recognizes the page of a remote segment, which never changes (replica/segment_list.py)."""
    return len(name) == 9 and name[:1] == DESCRIPTOR_PAGE


def record_page_kind(name: bytes) -> bytes:
    """Returns RECORD, ENTRY or REFERENCE for a page of an instance's batch, and b"" for any other.
    Those are equal on all replicas, whatever their checkpoints (replica/instance.py)."""
    # The name is "i", the topic's number u64, the kind, and the batch's base offset u64.
    kind = name[9:10]
    is_of_instance = len(name) == 18 and name[:1] == b"i"
    return kind if is_of_instance and kind in (RECORD, ENTRY, REFERENCE) else b""


def segment_key(prefix: bytes, generation: int, name: bytes) -> bytes:
    return prefix + generation.to_bytes(4, "big") + name
