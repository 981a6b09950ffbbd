"""Indexes the MQTT topic filters of queues in the catalog's pages.

Persistent sessions and shared subscriptions (*shares*) each have a queue. The filters are an
attribute of that queue, so they are deleted, backed up and mirrored with it. These pages, which
stay on disk, are derived from that attribute:

    f  space, path                   how many filters end at the path or continue with a wildcard
    g  space, filter, 0, topic id    the options of one subscription, and the key of its queue

A *space* is a namespace and a `FilterKind`. A *path* is the beginning of a filter, with a slash
before each level. Only the paths that precede a wildcard or end a filter have a page, so a name is
matched with one lookup per level, and as many again behind each `+` that it reaches.

For example, the filter `a/+/b/#` counts as _ALL at the empty path, as _PLUS at `/a`, and as _HASH
at `/a/+/b`.

The same pages index the sessions of each owner, in a space without a namespace.
"""

from __future__ import annotations

import struct
from collections.abc import Generator, Iterable, Iterator
from enum import Enum
from hashlib import sha256
from itertools import filterfalse, islice
from typing import NamedTuple

from google.protobuf.message import DecodeError

from cluster.pages import Pages
from node.store.metadata.objects.model import StoredObject
from node.store.metadata.topics.model import SESSION_QUEUE_PREFIX, namespace_of
from node.v1.mqtt_filters_pb2 import OpaqueFilters, StoredFilters
from node.v1.objects_pb2 import QueueDefinition

FILTERS_ATTRIBUTE = "mqtt-filters"
SESSION_ATTRIBUTE = "mqtt"  # holds the client id in a session's queue
OWNER_ATTRIBUTE = "mqtt-owner"  # has the principal of a session, from features.SESSION_USERS on
SHARE_SUBSCRIPTION = "mqtt-share"  # is the name of the subscription in a share's queue
CACHED_BYTES_MAX = 4 << 20
FILTERS_BYTES_MAX = 2 << 20  # A queue's object has this room for them, from features.MQTT_HUBS on.

_MARK = FILTERS_ATTRIBUTE.encode()
_OWNER_MARK = OWNER_ATTRIBUTE.encode()
_COUNTS = struct.Struct(">4I")
_OPTIONS = struct.Struct(">B??I")  # the last four fields of a Subscriber
# The counts in an `f` page: the filters that end at the path, that continue with `#`, and that
# continue with `+`. The last one, which only the empty path uses, is all filters of the space.
_EXACT, _HASH, _PLUS, _ALL = range(4)
_NO_COUNTS = (0, 0, 0, 0)
_CACHE_ENTRY_BYTES = 150
_SUBSCRIBERS_PER_SCAN = 256
_PAGES_PER_COMMAND = 2_000
_LOOKUPS_PER_STEP = 64


class FilterKind(Enum):
    SESSION = b"\0"
    SHARE = b"\1"
    MEMBER = b"\2"  # A persistent session's "filter" is the `share_queue` that it keeps alive.
    OWNER = b"\3"  # A persistent session's "filter" is the digest of its owner.


class Subscriber(NamedTuple):
    """Describes one subscription of a queue."""

    topic_id: str
    queue_key: str
    qos: int
    no_local: bool
    retain_as_published: bool
    identifier: int


class _Entry(NamedTuple):
    """Identifies one `g` page."""

    namespace: str
    kind: FilterKind
    filter: str
    topic_id: str


class FilterIndex:
    """Matches topic names against the index, and keeps it up to date. Reads raise CorruptRow."""

    def __init__(self, pages: Pages) -> None:
        self._pages = pages
        self._cached: dict[bytes, tuple[int, ...]] = {}  # recently used counts, by page name
        self._cached_bytes = 0

    def has_any(self, namespace: str, kind: FilterKind) -> bool:
        return self._counts(b"f" + namespace.encode() + kind.value)[_ALL] > 0

    def has_members(self, share_key: str) -> bool:
        """Returns whether a persistent session takes part in the share that has this queue key."""
        namespace, _, name = share_key.encode().partition(b"/")
        return self._counts(b"f" + namespace + FilterKind.MEMBER.value + b"/" + name)[_EXACT] > 0

    def count_sessions(self, owner: str | None) -> int:
        """Counts the sessions of an owner, or with None all sessions that have an owner."""
        root = b"f" + FilterKind.OWNER.value
        if owner is None:
            return self._counts(root)[_ALL]
        return self._counts(root + b"/" + _digest(owner).encode())[_EXACT]

    def sessions_of(self, owner: str) -> Iterator[str]:
        """Yields the queue keys of an owner's sessions. The catalog may change meanwhile."""
        sessions = self.subscribers("", FilterKind.OWNER, _digest(owner))
        return (session.queue_key for session in sessions)

    def find(
        self, namespace: str, kind: FilterKind, name: str, found: list[str]
    ) -> Generator[None]:
        """Adds the filters that match a topic name to `found`. A long search yields, so that the
        caller can pause. The catalog may change during a pause."""
        root = b"f" + namespace.encode() + kind.value
        if not self._counts(root)[_ALL]:
            return
        levels = name.encode().split(b"/")
        start = len(root) + 1  # where the filter begins within a page's name
        lookups = 0
        branches = [(root, 0)]  # the paths to explore, each with the number of levels it covers
        while branches:
            path, first = branches.pop()
            for depth in range(first, len(levels) + 1):
                counts = self._counts(path)
                is_last = depth == len(levels)
                if depth or not name.startswith("$"):  # A leading wildcard never matches `$...`.
                    if counts[_HASH]:
                        found.append((path + b"/#")[start:].decode())
                    if counts[_PLUS] and not is_last:
                        branches.append((path + b"/+", depth + 1))
                if not is_last:
                    path += b"/" + levels[depth]
                elif counts[_EXACT]:
                    found.append(path[start:].decode())
            lookups += len(levels) - first + 1
            if lookups >= _LOOKUPS_PER_STEP:
                yield
                lookups = 0

    def subscribers(self, namespace: str, kind: FilterKind, filter_: str) -> Iterator[Subscriber]:
        """Yields the subscribers of a filter by topic id. The catalog may change meanwhile."""
        prefix = begin = _entry_page(_Entry(namespace, kind, filter_, ""))
        while True:
            pages = list(islice(self._pages.scan(begin, prefix + b"\xff"), _SUBSCRIBERS_PER_SCAN))
            for name, value in pages:
                topic_id = name[len(prefix) :].decode()
                key = value[_OPTIONS.size :].decode()
                yield Subscriber(topic_id, key, *_OPTIONS.unpack_from(value))
            if len(pages) < _SUBSCRIBERS_PER_SCAN:
                return
            last_name, _ = pages[-1]
            begin = last_name + b"\0"

    def replace(self, old: StoredObject | None, new: StoredObject | None) -> list[str]:
        """Updates the index after a change of a queue's object, idempotently. Returns the keys of
        the shares that have gained their first persistent member or lost their last."""
        removed, added = _changed_filters(old, new)
        before = _entries(old, removed) | _owner_entries(old)
        after = _entries(new, added) | _owner_entries(new)
        changes = {**dict.fromkeys(before), **after}  # None deletes an entry that is only `before`
        shares = []
        for entry, value in changes.items():
            if value == before.get(entry):
                continue
            page = _entry_page(entry)
            existed = self._pages.get(page) is not None
            exists = value is not None
            self._pages.put(page, value)
            if exists == existed:
                continue
            is_first_or_last = self._count(entry, 1 if exists else -1)
            if is_first_or_last and entry.kind is FilterKind.MEMBER:
                shares.append(f"{entry.namespace}/{entry.filter}")
        return shares

    def _count(self, entry: _Entry, step: int) -> bool:
        """Adds `step`, 1 or -1, to the counts along a filter's path. Returns whether the filter has
        gained its first subscriber or lost its last."""
        path = b"f" + entry.namespace.encode() + entry.kind.value
        self._add(path, _ALL, step)
        levels = entry.filter.encode().split(b"/")
        ends_with_hash = levels[-1] == b"#"
        if ends_with_hash:
            del levels[-1]
        for level in levels:
            if level == b"+":
                self._add(path, _PLUS, step)
            path += b"/" + level
        subscribers = self._add(path, _HASH if ends_with_hash else _EXACT, step)
        return subscribers == (1 if step > 0 else 0)

    def _add(self, path: bytes, counter: int, step: int) -> int:
        counts = list(self._counts(path))
        counts[counter] += step
        self._cached[path] = tuple(counts)
        self._pages.put(path, _COUNTS.pack(*counts) if any(counts) else None)
        return counts[counter]

    def _counts(self, path: bytes) -> tuple[int, ...]:
        if (counts := self._cached.get(path)) is None:
            if self._cached_bytes > CACHED_BYTES_MAX:
                self._cached = {}
                self._cached_bytes = 0
            page = self._pages.get(path)
            counts = _NO_COUNTS if page is None else _COUNTS.unpack(page)
            self._cached[path] = counts
            self._cached_bytes += len(path) + _CACHE_ENTRY_BYTES
        return counts


def has_filters(value: bytes) -> bool:
    """Returns whether a queue's object may have filters, without decoding its value."""
    return _MARK in value


def decode_filters(attribute: bytes) -> StoredFilters:
    try:
        return StoredFilters.FromString(attribute)
    except DecodeError:  # Only a restore can store an unchecked value.
        return StoredFilters()


def count_wildcards(text: str) -> int:
    return text.count("+") + text.count("#")


def portions(filters: Iterable[str]) -> Iterator[slice]:
    """Divides filters into the portions that one command can add or remove quickly."""
    first = 0
    end = 0
    pages = 0
    for end, topic_filter in enumerate(filters, start=1):
        pages += 2 + count_wildcards(topic_filter)  # its `g` page, and the `f` pages on its path
        if pages >= _PAGES_PER_COMMAND:
            yield slice(first, end)
            first = end
            pages = 0
    if first < end:
        yield slice(first, end)


def without_a_portion(attribute: bytes) -> bytes:
    """Returns the attribute without its first portion of filters, or unchanged if it has only
    one."""
    stored = decode_filters(attribute)
    first = next(portions(subscription.filter for subscription in stored.filters), None)
    if first is None or first.stop == len(stored.filters):
        return attribute
    del stored.filters[first]
    return stored.SerializeToString()


def _filters_of(row: StoredObject | None) -> StoredFilters:
    if row is None or not row.topic_id or not has_filters(row.value):
        return StoredFilters()
    try:
        attributes = QueueDefinition.FromString(row.value).attributes
    except DecodeError:
        return StoredFilters()
    return decode_filters(attributes.get(FILTERS_ATTRIBUTE, b""))


def _changed_filters(
    old: StoredObject | None, new: StoredObject | None
) -> tuple[StoredFilters, StoredFilters]:
    """Returns the filters of both rows, without those whose pages stay as they are."""
    before = _filters_of(old)
    after = _filters_of(new)
    if old is None or new is None or before.is_share or after.is_share:
        return before, after
    if (old.name, old.topic_id) != (new.name, new.topic_id):
        return before, after
    former = encoded_filters(before)
    present = encoded_filters(after)
    if present[: len(former)] == former:  # Filters were only appended.
        return StoredFilters(), StoredFilters(filters=after.filters[len(former) :])
    return _difference(former, present), _difference(present, former)


def encoded_filters(stored: StoredFilters) -> list[bytes]:
    """Returns each filter in serialized form, in which it is cheap to compare."""
    return OpaqueFilters.FromString(stored.SerializeToString()).filters[:]


def _difference(encoded: list[bytes], others: list[bytes]) -> StoredFilters:
    rest = OpaqueFilters(filters=filterfalse(set(others).__contains__, encoded))
    return StoredFilters.FromString(rest.SerializeToString())


def _entries(row: StoredObject | None, stored: StoredFilters) -> dict[_Entry, bytes]:
    if row is None:
        return {}
    namespace = namespace_of(row.name)
    own_kind = FilterKind.SHARE if stored.is_share else FilterKind.SESSION
    entries = {}
    for subscription in stored.filters:
        kind = FilterKind.MEMBER if subscription.share_queue else own_kind
        text = subscription.share_queue or subscription.filter
        if "\0" not in text:  # A NUL ends the filter in a page's name.
            options = (
                min(subscription.qos, 2),
                subscription.no_local,
                subscription.retain_as_published,
                subscription.identifier,
            )
            value = _OPTIONS.pack(*options) + row.name.encode()
            entries[_Entry(namespace, kind, text, row.topic_id)] = value
    return entries


def session_owner(value: bytes) -> str:
    """Returns the owner in the value of a queue's object, or an empty string."""
    if _OWNER_MARK not in value:
        return ""
    try:
        return QueueDefinition.FromString(value).attributes.get(OWNER_ATTRIBUTE, b"").decode()
    except DecodeError, UnicodeDecodeError:
        return ""


def _owner_entries(row: StoredObject | None) -> dict[_Entry, bytes]:
    if row is None or not row.name.partition("/")[2].startswith(SESSION_QUEUE_PREFIX):
        return {}
    if not (owner := session_owner(row.value)):
        return {}
    entry = _Entry("", FilterKind.OWNER, _digest(owner), row.topic_id)
    return {entry: bytes(_OPTIONS.size) + row.name.encode()}


def _digest(owner: str) -> str:
    """Hashes an owner's name for use as a filter. An OIDC subject may contain `/`, `+` and `#`."""
    return sha256(owner.encode()).hexdigest()[:32]


def _entry_page(entry: _Entry) -> bytes:
    space = entry.namespace.encode() + entry.kind.value
    return b"g" + space + f"{entry.filter}\0{entry.topic_id}".encode()
