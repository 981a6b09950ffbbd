"""Stores the rows of shared topics in the catalog's pages, and caches those in use.

There can be millions of shared topics, so their rows stay on disk, as named values called *pages*.
The first byte of a page's name gives its kind:

    t  full topic name              SharedRows
    #  topic number u64             the topic's name
    s  subscription number u64      the number of its topic
    q  queue key                    the number of its topic, unless the key is the topic's name
    c  namespace                    the count of its shared topics
    d  topic number u64             see denied_sources.py
    f  and g                        see routing/filter_index.py
    h  restore mark                 see restore/apply.py
    m  mirror number u64            see mirrors/tables.py
    n  slot u8, notice number u64   a Notice: one topic number u64, followed by _NEW if the topic is
                                    new, or else the first and the last number of a range

A *slot* is the position of a shared group among all of them, and a *queue key* is the name of the
object that defines a named queue.

A change edits the cached SharedTopic, whose `t` page is written by the next `save`. The other pages
are written at once. What the cache holds never affects a result.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from heapq import merge
from operator import attrgetter
from typing import Any, NamedTuple

from cluster.controller.table import Table
from cluster.pages import Pages
from node.store.metadata.objects.model import StoredObject
from node.store.metadata.shared.model import SharedCounters, SharedRows, slot_of_instance
from node.store.metadata.topics.model import (
    IdleMark,
    Subscription,
    SubscriptionKind,
    Topic,
    is_topic_name,
    namespace_of,
)

# The kinds of pages in the table above.
_ROWS_BY_NAME = b"t"
_NAME_BY_NUMBER = b"#"
_NAME_BY_NUMBER_END = b"$"  # the next byte, which ends a scan
_TOPIC_BY_SUBSCRIPTION = b"s"
_TOPIC_BY_QUEUE = b"q"
_COUNT_BY_NAMESPACE = b"c"
_NOTICE = b"n"

CACHED_TOPICS_MAX = 8_192
_ABSENT_NAMES_MAX = 256
_NEW = b"\x01"
_NAME_END = b"\xff"  # Names are ASCII.
_by_number = attrgetter("number")
_by_name = attrgetter("name")


class Notice(NamedTuple):
    """Tells a shared group's leader that topics have changed, or with `is_new` that one was just
    created or restored."""

    numbers: range
    is_new: bool


@dataclass(slots=True)
class SharedTopic:
    """Holds the rows of one topic. Only SharedTopics may change it."""

    topic: Topic
    subscriptions: dict[int, Subscription] = field(default_factory=dict)
    subscription_by_name: dict[str, Subscription] = field(default_factory=dict)
    objects: dict[str, StoredObject] = field(default_factory=dict)  # by queue key
    idle_marks: dict[int, IdleMark] = field(default_factory=dict)
    queue_count: int = 0  # how many of its subscriptions are queues
    # A topic may have thousands of subscriptions, so these views are cached until it changes.
    _sorted: list[Subscription] | None = None
    _queues: list[Subscription] | None = None
    _queue_objects: dict[str, StoredObject] | None = None

    def sorted_subscriptions(self) -> list[Subscription]:
        if self._sorted is None:
            self._sorted = sorted(self.subscriptions.values(), key=_by_name)
        return self._sorted.copy()

    def queues(self) -> list[Subscription]:
        """Returns the queue subscriptions by name."""
        if self._queues is None:
            rows = self.subscriptions.values() if self.queue_count else ()
            self._queues = sorted(filter(_is_queue, rows), key=_by_name)
        return self._queues.copy()

    def queue_object_of(self, subscription_id: str) -> StoredObject | None:
        """Returns the oldest object of a subscription."""
        if self._queue_objects is None:
            rows = sorted(self.objects.values(), key=_by_number, reverse=True)
            self._queue_objects = {row.subscription_id: row for row in rows}
        return self._queue_objects.get(subscription_id)

    def forget_views(self) -> None:
        self._sorted = None
        self._queues = None
        self._queue_objects = None

    def rows(self) -> SharedRows:
        return SharedRows(
            topic=self.topic,
            subscriptions=tuple(self.subscriptions.values()),
            objects=tuple(sorted(self.objects.values(), key=_by_number)),
            idle_marks=tuple(self.idle_marks[number] for number in sorted(self.idle_marks)),
        )


@dataclass(eq=False, repr=False)
class SharedTopics:
    """Finds, lists and changes the rows of shared topics. Reads raise CorruptRow.

    `changes` rises with every change. `factor` is the replication factor of the shared groups,
    which every returned topic shows. It is 0 until the first group exists, and lookups then skip
    the disk. `released` is called with each topic that has changed or left the cache.
    """

    _pages: Pages
    _counters: Table[SharedCounters]
    _decode: Callable[[bytes], Any]
    _released: Callable[[SharedTopic], None]

    def __post_init__(self) -> None:
        self.changes = 0
        self.factor = 0
        self._cached: OrderedDict[int, SharedTopic] = OrderedDict()  # by number, in LRU order
        self._by_name: dict[str, SharedTopic] = {}
        self._by_subscription: dict[int, SharedTopic] = {}
        self._absent: set[str] = set()  # unknown names, which a creation looks up many times
        self._unsaved: dict[int, SharedTopic] = {}  # changed since the last `save`
        self._changed: dict[int, Topic] = {}  # since the last `take_changed`, by instance id

    @property
    def counters(self) -> SharedCounters:
        return self._counters.rows.get(0) or _NO_COUNTERS

    def set_factor(self, factor: int) -> None:
        if factor != self.factor:
            self.factor = factor
            self.changes += 1
            for shared in self._cached.values():
                shared.topic = replace(shared.topic, replication_factor=factor)
                self._released(shared)

    # --- lookups ---------------------------------------------------------------------------------

    def numbered(self, number: int) -> SharedTopic | None:
        if (shared := self._cached.get(number)) is not None:
            self._cached.move_to_end(number)
            return shared
        if not self.factor or not 0 <= number < 2**64:
            return None
        name = self._pages.get(_NAME_BY_NUMBER + _u64(number))
        return None if name is None else self._load(name)

    def named(self, name: str) -> SharedTopic | None:
        if (shared := self._by_name.get(name)) is not None:
            self._cached.move_to_end(shared.topic.number)
            return shared
        if not self.factor or name in self._absent:
            return None
        shared = self._load(name.encode(errors="replace"))
        if shared is None and is_topic_name(name):
            if len(self._absent) >= _ABSENT_NAMES_MAX:
                self._absent.clear()
            self._absent.add(name)
        return shared

    def with_subscription(self, number: int) -> SharedTopic | None:
        if (shared := self._by_subscription.get(number)) is not None:
            return shared
        return (
            self._referred(_TOPIC_BY_SUBSCRIPTION + _u64(number)) if 0 <= number < 2**64 else None
        )

    def queue_object(self, key: str) -> StoredObject | None:
        shared = self.named(key)
        if shared is None or key not in shared.objects:
            shared = self._referred(_TOPIC_BY_QUEUE + key.encode(errors="replace"))
        return None if shared is None else shared.objects[key]

    def count_in(self, namespace: str) -> int:
        if not self.factor:
            return 0
        page = self._pages.get(_COUNT_BY_NAMESPACE + namespace.encode(errors="replace"))
        return int.from_bytes(page or b"")

    def notice(self, slot: int, number: int) -> Notice:
        """Returns a notice, which must exist."""
        page = self._pages.get(_notice_name(slot, number))
        first = int.from_bytes(page[:8])
        is_new = page[8:] == _NEW
        last = first if is_new else int.from_bytes(page[-8:])
        return Notice(range(first, last + 1), is_new)

    # --- listings --------------------------------------------------------------------------------
    # They bypass the cache. An iterator must not be used after the event loop has run.

    def namespaces(self) -> list[str]:
        return [name[1:].decode() for name, _ in self._scan(_COUNT_BY_NAMESPACE, "", "")]

    def names(self, prefix: str = "", after: str = "") -> Iterator[str]:
        """Yields the full names above `after` that have the prefix, in order, also hidden ones."""
        return (name[1:].decode() for name, _ in self._scan(_ROWS_BY_NAME, prefix, after))

    def numbers(self, after: int) -> Iterator[int]:
        """Yields the numbers of the topics above `after`, in order, also hidden ones."""
        pages = (
            self._pages.scan(_NAME_BY_NUMBER + _u64(after) + b"\0", _NAME_BY_NUMBER_END)
            if self.factor
            else ()
        )
        return (int.from_bytes(name[1:]) for name, _ in pages)

    def rows(self, prefix: str = "", after: str = "") -> Iterator[SharedRows]:
        """Yields the rows of the topics that `names` yields."""
        return (self._rows(value) for _, value in self._scan(_ROWS_BY_NAME, prefix, after))

    def queue_keys(self, prefix: str = "", after: str = "") -> Iterator[str]:
        """Yields the keys under which shared topics may have queues, in order. Keys may repeat."""
        others = (name[1:].decode() for name, _ in self._scan(_TOPIC_BY_QUEUE, prefix, after))
        return merge(self.names(prefix, after), others)

    def _scan(self, kind: bytes, prefix: str, after: str) -> Iterator[tuple[bytes, Any]]:
        """Returns the pages of a kind whose names have the prefix and sort above `after`."""
        self.save()
        first = kind + prefix.encode(errors="replace")
        # Appending a zero byte gives the smallest name above `after`.
        begin = max(first, kind + after.encode(errors="replace") + b"\0")
        end = first + _NAME_END
        return self._pages.scan(begin, end) if self.factor and begin < end else iter(())

    # --- changes ---------------------------------------------------------------------------------

    def put_topic(self, topic: Topic) -> Topic | None:
        """Stores a topic's row, and returns the row that it replaces, if any."""
        shared = self.numbered(topic.number)
        old = None if shared is None else shared.topic
        if shared is None:
            shared = SharedTopic(topic)
            self._count_topic(topic, 1)
        else:
            del self._by_name[shared.topic.name]
            if shared.topic.name != topic.name:
                self._pages.put(_ROWS_BY_NAME + shared.topic.name.encode(), None)
            if namespace_of(shared.topic.name) != namespace_of(topic.name):
                self._count_topic(shared.topic, -1)
                self._count_topic(topic, 1)
        shared.topic = topic
        self._absent.discard(topic.name)
        if old is None or old.name != topic.name:
            self._pages.put(_NAME_BY_NUMBER + _u64(topic.number), topic.name.encode())
        self._cached[topic.number] = shared
        self._by_name[topic.name] = shared
        self._mark_changed(shared)
        return old

    def drop_topic(self, shared: SharedTopic) -> None:
        """Deletes a topic that has no other rows left."""
        topic = shared.topic
        assert not shared.subscriptions, f"{topic.name} has subscriptions"
        self._mark_changed(shared)
        del self._unsaved[topic.number]
        self._evict(shared)
        self._pages.put(_NAME_BY_NUMBER + _u64(topic.number), None)
        self._pages.put(_ROWS_BY_NAME + topic.name.encode(), None)
        self._count_topic(topic, -1)

    def put(self, shared: SharedTopic, row: Subscription | StoredObject | IdleMark) -> None:
        self._mark_changed(shared)
        if isinstance(row, Subscription):
            if row.number not in shared.subscriptions:
                self._pages.put(_TOPIC_BY_SUBSCRIPTION + _u64(row.number), _u64(row.topic))
                self._update_counters(subscriptions=self.counters.subscriptions + 1)
                if _is_queue(row):
                    shared.queue_count += 1
            else:  # Its name may change.
                del shared.subscription_by_name[shared.subscriptions[row.number].name]
            shared.subscriptions[row.number] = row
            shared.subscription_by_name[row.name] = row
            self._by_subscription[row.number] = shared
        elif isinstance(row, StoredObject):
            if row.name != shared.topic.name:
                self._pages.put(_TOPIC_BY_QUEUE + row.name.encode(), _u64(shared.topic.number))
            shared.objects[row.name] = row
        else:
            shared.idle_marks[row.subscription] = row

    def drop(self, shared: SharedTopic, row: Subscription | StoredObject | IdleMark) -> None:
        self._mark_changed(shared)
        if isinstance(row, Subscription):
            self._pages.put(_TOPIC_BY_SUBSCRIPTION + _u64(row.number), None)
            self._update_counters(subscriptions=self.counters.subscriptions - 1)
            if _is_queue(row):
                shared.queue_count -= 1
            del shared.subscriptions[row.number], shared.subscription_by_name[row.name]
            del self._by_subscription[row.number]
        elif isinstance(row, StoredObject):
            if row.name != shared.topic.name:
                self._pages.put(_TOPIC_BY_QUEUE + row.name.encode(), None)
            del shared.objects[row.name]
        else:
            del shared.idle_marks[row.subscription]

    def add_notice(self, topic: Topic, *, is_new: bool = False) -> None:
        page = _u64(topic.number) + (_NEW if is_new else b"")
        self._add_notice(slot_of_instance(topic.group_ids[0]), page)

    def add_forgotten(self, slot: int, numbers: range) -> None:
        """Adds one notice for all topics that a forced recovery may have forgotten."""
        self._add_notice(slot, _u64(numbers[0]) + _u64(numbers[-1]))

    def _add_notice(self, slot: int, page: bytes) -> None:
        ends = list(self.counters.next_notices)
        self._pages.put(_notice_name(slot, ends[slot]), page)
        ends[slot] += 1
        self._update_counters(next_notices=tuple(ends))

    def forget_notices(self, slot: int, end: int) -> None:
        """Deletes a shared group's notices below the notice number `end`."""
        firsts = list(self.counters.first_notices)
        for number in range(firsts[slot], end):
            self._pages.put(_notice_name(slot, number), None)
        firsts[slot] = end
        self._update_counters(first_notices=tuple(firsts))

    def save(self) -> None:
        """Puts the changed topics into their pages, which allows the cache to evict them."""
        while self._unsaved:
            _, shared = self._unsaved.popitem()
            self._pages.put(_ROWS_BY_NAME + shared.topic.name.encode(), shared.rows())
        while len(self._cached) > CACHED_TOPICS_MAX:
            self._evict(next(iter(self._cached.values())))

    def take_changed(self) -> dict[int, Topic]:
        """Returns the topics that have changed or were deleted since the last call."""
        self.save()
        changed, self._changed = self._changed, {}
        return changed

    def _mark_changed(self, shared: SharedTopic) -> None:
        self.changes += 1
        shared.forget_views()
        if shared.topic.number not in self._unsaved:
            self._released(shared)
        self._unsaved[shared.topic.number] = shared
        self._changed[shared.topic.group_ids[0]] = shared.topic

    def _count_topic(self, topic: Topic, step: int) -> None:
        """Adds `step`, which is 1 or -1, to the counts of the namespace and of the cluster."""
        namespace = namespace_of(topic.name)
        counters = self.counters
        count = self.count_in(namespace) + step
        self._pages.put(_COUNT_BY_NAMESPACE + namespace.encode(), _u64(count) if count else None)
        self._update_counters(
            topics=counters.topics + step, topics_ever=counters.topics_ever + max(step, 0)
        )

    def _update_counters(self, **values: Any) -> None:
        self._counters.put(replace(self.counters, **values))

    # --- the cache -------------------------------------------------------------------------------

    def _referred(self, name: bytes) -> SharedTopic | None:
        """Returns the topic whose number is stored in the page `name`."""
        number = self._pages.get(name) if self.factor else None
        return None if number is None else self.numbered(int.from_bytes(number))

    def _rows(self, value: SharedRows | bytes) -> SharedRows:
        """Decodes a page if necessary, and gives its topic the current replication factor."""
        rows: SharedRows = value if isinstance(value, SharedRows) else self._decode(value)
        if rows.topic.replication_factor == self.factor:
            return rows
        return replace(rows, topic=replace(rows.topic, replication_factor=self.factor))

    def _load(self, name: bytes) -> SharedTopic | None:
        if (value := self._pages.get(_ROWS_BY_NAME + name)) is None:
            return None
        if not self._unsaved:  # Otherwise a command is under way, and may hold cached topics.
            self.save()  # With nothing to save, this only evicts.
        rows = self._rows(value)
        shared = SharedTopic(
            topic=rows.topic,
            subscriptions={row.number: row for row in rows.subscriptions},
            subscription_by_name={row.name: row for row in rows.subscriptions},
            objects={row.name: row for row in rows.objects},
            idle_marks={row.subscription: row for row in rows.idle_marks},
            queue_count=sum(map(_is_queue, rows.subscriptions)),
        )
        self._cached[shared.topic.number] = shared
        self._by_name[shared.topic.name] = shared
        self._by_subscription.update(dict.fromkeys(shared.subscriptions, shared))
        return shared

    def _evict(self, shared: SharedTopic) -> None:
        del self._cached[shared.topic.number], self._by_name[shared.topic.name]
        for number in shared.subscriptions:
            del self._by_subscription[number]
        self._released(shared)


_NO_COUNTERS = SharedCounters()


def _is_queue(row: Subscription) -> bool:
    return row.kind is SubscriptionKind.QUEUE


def _u64(number: int) -> bytes:
    return number.to_bytes(8)


def _notice_name(slot: int, number: int) -> bytes:
    return _NOTICE + slot.to_bytes(1) + _u64(number)
