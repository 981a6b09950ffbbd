"""Matches a transient queue's messages to consumers when a plain rotation is not enough.

A consumer with a *selector* takes only matching messages. The messages of a *group* stay with one
consumer. A consumer that *takes over* excludes all others. backlog.py explains the sort keys of
messages and the ranges of spilled ones.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass, field
from heapq import heappop, heappush, heapreplace

from node.base.filters.jms_fields import selector_lookup
from node.base.filters.selector import Selector, compile_selector
from node.base.records.groups import group_of
from node.base.work.budget import WorkBudget
from node.delivery.push.source import ConsumerOptions, PushReceiver
from node.delivery.queue.targeting.equality_index import EqualityIndex, IndexedSelector
from node.delivery.queue.targeting.group_table import GROUPS_MAX
from node.delivery.selectors import closes_group
from node.messaging.queues.transient.backlog import (
    HeldMessage,
    ReadyEntry,
    ReadyMessages,
    SpilledRange,
)
from node.messaging.queues.transient.spill import SpillPage
from node.partition.offset_bits import BLOCK_OFFSETS, first_bit
from quorumq.v1.records_pb2 import Record

_STALE_MAX = 1_000  # A heap may have this many entries beyond twice the ready ones.


@dataclass(slots=True, eq=False)
class _Consumer:
    """Holds one consumer's state. `entries` has the ready messages that it has not refused yet, or
    is None if it has to examine all of them again."""

    receiver: PushReceiver
    selector: Selector | None
    takes_over: bool
    indexed: IndexedSelector | None = None
    is_awake: bool = False
    unsettled: int = 0
    groups: int = 0  # the number that are assigned to it
    # A heap of (sort key, entry). For a range, the sort key is that of its next message to examine.
    entries: list[tuple[int, ReadyEntry]] | None = None
    ranges: set[SpilledRange] = field(default_factory=set)  # those in `entries`


@dataclass(slots=True)
class _Group:
    """Assigns a message group to a consumer. Unless it `is_sticky`, the assignment ends when its
    last message is settled."""

    owner: _Consumer
    unsettled: int = 0
    is_sticky: bool = True
    # Another consumer has skipped one of its messages, and must search again once it is unassigned.
    was_refused: bool = False


class TargetedConsumers:
    """Implements selectors, message groups and consumers that take over, as replicated queues do.

    Each consumer goes through the ready messages in their order, and forgets those that it refuses.
    Spilled messages stay in their ranges until one is chosen. `load` asks for a page, and the queue
    must call `next` again when it has arrived.
    """

    def __init__(
        self,
        ready: ReadyMessages,
        load: Callable[[SpillPage], None],
        work: WorkBudget,
        *,
        groups_by_key: bool,
        is_single_active: bool,
    ) -> None:
        self._ready = ready
        self._load = load
        self._by_key = groups_by_key
        self._is_single_active = is_single_active
        self._consumers: dict[PushReceiver, _Consumer] = {}  # oldest first
        self._rotation: list[_Consumer] = []  # by descending priority, and then in turn
        self._leaving: _Consumer | None = None  # It had taken over, and still holds messages.
        self._groups: OrderedDict[bytes, _Group] = OrderedDict()  # least recent first
        # The consumer and the group of each unsettled message.
        self._held: dict[HeldMessage, tuple[_Consumer, bytes | None]] = {}
        self._equalities = EqualityIndex()  # by the sort keys of the messages
        self._work = work
        ready.on_push = self._pushed

    def add(self, receiver: PushReceiver, options: ConsumerOptions) -> None:
        selector = compile_selector(options.selector) if options.selector else None
        consumer = _Consumer(receiver, selector, options.takes_over)
        self._consumers[receiver] = consumer
        if selector is not None:
            consumer.indexed = IndexedSelector(selector, self._equalities)
        self._move_to_back(consumer)

    def remove(self, receiver: PushReceiver) -> None:
        was_active = self._active() is self._consumers[receiver]
        consumer = self._consumers.pop(receiver)
        self._rotation.remove(consumer)
        consumer.entries = None
        consumer.ranges = set()
        if was_active and consumer.takes_over and consumer.unsettled:
            self._leaving = consumer
        self._release_groups(lambda owner: owner is consumer)

    def wake(self, receiver: PushReceiver) -> None:
        if (consumer := self._consumers.get(receiver)) is not None:
            consumer.is_awake = True
            if consumer.takes_over and consumer is self._active() and not consumer.unsettled:
                self._release_groups(lambda owner: owner is not consumer)

    def restart(self) -> None:
        """Makes all consumers begin again, as they must after a purge."""
        for consumer in self._rotation:
            consumer.entries = None

    @property
    def is_out_of_time(self) -> bool:
        return self._work.is_exhausted

    def next(self) -> tuple[PushReceiver, HeldMessage, Record] | None:
        """Returns the next message for a consumer that has room. It stays among the ready ones."""
        if self.is_out_of_time:
            return None
        active = self._active()
        for consumer in self._rotation:
            if not consumer.is_awake or active not in (None, consumer):
                continue
            if consumer.receiver.room() <= 0:
                consumer.is_awake = False
            elif (found := self._search(consumer)) is not None:
                message, record = found
                owner = self._owner(consumer, record) if active is None else consumer
                return owner.receiver, message, record
            elif self.is_out_of_time:  # The others must not wait for the end of its search.
                self._rotation.remove(consumer)
                self._rotation.append(consumer)
                return None
        self._rotation.sort(key=lambda one: -one.receiver.priority)
        return None

    def delivered(self, receiver: PushReceiver, message: HeldMessage, record: Record) -> None:
        """Ends the consumer's turn, and assigns the message's group to it if that is new."""
        consumer = self._consumers[receiver]
        self._rotation.remove(consumer)
        self._move_to_back(consumer)
        if (key := group_of(record, by_key=self._by_key)) is not None:
            if key not in self._groups:
                consumer.groups += 1
            group = self._groups.setdefault(key, _Group(consumer))
            self._groups.move_to_end(key)
            group.unsettled += 1
            group.is_sticky = not closes_group(record)
            if len(self._groups) > GROUPS_MAX:
                # The least recent group is unassigned as soon as its messages are settled.
                oldest = next(iter(self._groups))
                self._groups.move_to_end(oldest)
                self._groups[oldest].is_sticky = False
                self._unassign_if_done(oldest)
        consumer.unsettled += 1
        self._held[message] = consumer, key
        if receiver.is_auto_ack:
            self.settled(message)

    def settled(self, message: HeldMessage) -> None:
        if (held := self._held.pop(message, None)) is None:
            return
        consumer, key = held
        consumer.unsettled -= 1
        if consumer is self._leaving and not consumer.unsettled:
            self._leaving = None
        if key is not None:
            self._groups[key].unsettled -= 1
            self._unassign_if_done(key)

    def _active(self) -> _Consumer | None:
        """Returns the only consumer that may receive messages, if there is such a restriction."""
        consumers = self._consumers.values()
        first = self._leaving or next((one for one in consumers if one.takes_over), None)
        if first is None and self._is_single_active:
            return next(iter(consumers), None)
        return first

    def _owner(self, finder: _Consumer, record: Record) -> _Consumer:
        """Returns the consumer for a record that `finder` has accepted. A new group goes to the
        consumer with the fewest groups among the equivalent ones that have room."""
        key = group_of(record, by_key=self._by_key)
        if key is None or key in self._groups:
            return finder
        rivals = (
            consumer
            for consumer in self._rotation
            if consumer.is_awake
            and (consumer.selector, consumer.receiver.priority)
            == (finder.selector, finder.receiver.priority)
            and consumer.receiver.room() > 0
        )
        return min((finder, *rivals), key=lambda consumer: consumer.groups)

    def _move_to_back(self, consumer: _Consumer) -> None:
        self._rotation.append(consumer)
        self._rotation.sort(key=lambda one: -one.receiver.priority)

    def _release_groups(self, is_losing: Callable[[_Consumer], bool]) -> None:
        for key, group in list(self._groups.items()):
            if is_losing(group.owner):
                group.is_sticky = False
                self._unassign_if_done(key)

    def _unassign_if_done(self, key: bytes) -> None:
        group = self._groups[key]
        if not (group.unsettled or group.is_sticky):
            del self._groups[key]
            group.owner.groups -= 1
            if group.was_refused:
                self.restart()

    def _pushed(self, sort_key: int, entry: ReadyEntry) -> None:
        """Adds a ready message to each consumer's heap, or drops a heap that is mostly stale."""
        for consumer in self._rotation:
            entries = consumer.entries
            if entries is None or entry in consumer.ranges:
                continue
            if len(entries) > 2 * self._ready.entry_count + _STALE_MAX:
                consumer.entries = None
                continue
            heappush(entries, (sort_key, entry))
            if isinstance(entry, SpilledRange):
                consumer.ranges.add(entry)

    def _search(self, consumer: _Consumer) -> tuple[HeldMessage, Record] | None:
        """Returns the first message that the consumer accepts. It returns None if there is none, if
        a page must be loaded first, or if the work budget is spent."""
        if (entries := consumer.entries) is None:
            entries = consumer.entries = self._ready.entries()
            consumer.ranges = {one for _, one in entries if isinstance(one, SpilledRange)}
        self._equalities.trim(len(self._ready))
        block = None
        excluded = 0  # a bitmap of the block's sort keys that the index rules out for the selector
        while entries and not self.is_out_of_time:
            sort_key, entry = entries[0]
            page = entry.page
            if consumer.indexed is not None and block != sort_key // BLOCK_OFFSETS:
                block = sort_key // BLOCK_OFFSETS
                excluded = consumer.indexed.excluded(block)
            if isinstance(entry, SpilledRange) and sort_key < entry.sort_key:
                heapreplace(entries, (entry.sort_key, entry))  # Its first messages have left.
            elif not entry.has(sort_key) or (page is not None and page.is_lost):
                heappop(entries)  # The message has left the queue, or cannot be read.
                if isinstance(entry, SpilledRange):
                    consumer.ranges.discard(entry)
            elif excluded and (skipped := first_bit(~excluded >> sort_key % BLOCK_OFFSETS)):
                # `skipped` counts the consecutive excluded sort keys from this one on.
                if isinstance(entry, HeldMessage):
                    heappop(entries)
                else:
                    heapreplace(
                        entries, (min(sort_key + skipped, entry.sort_key + entry.count), entry)
                    )
            elif (data := entry.content_at(sort_key)) is None:
                assert page is not None
                self._load(page)
                return None
            elif isinstance(entry, HeldMessage):
                record = Record.FromString(data)
                if self._accepts(consumer, record, sort_key, entry.deliveries):
                    return entry, record
                heappop(entries)
            else:
                record = Record.FromString(data)
                if self._accepts(consumer, record, sort_key, deliveries=0):
                    return self._ready.split(entry, sort_key), record
                heapreplace(entries, (sort_key + 1, entry))
        return None

    def _accepts(self, consumer: _Consumer, record: Record, sort_key: int, deliveries: int) -> bool:
        if consumer.indexed is not None:
            values = selector_lookup(record, deliveries + 1)
            if not consumer.indexed.selects(*divmod(sort_key, BLOCK_OFFSETS), values):
                return False
        key = group_of(record, by_key=self._by_key) if self._groups else None
        group = None if key is None else self._groups.get(key)
        if group is None or group.owner is consumer:
            return True
        group.was_refused = True
        return False
