"""Matches live messages to this node's subscribers in one space, and delivers them in order.

model.py defines these terms. The generators yield after each delivery, so that a WorkBudget can
spread a large fan-out over iterations of the event loop.
"""

from __future__ import annotations

from collections import deque
from itertools import chain

from node.base.filters.globs import GlobSet
from node.base.filters.topic_filters import FilterTrie
from node.base.work.steps import Steps
from node.messaging.live.model import (
    Counted,
    LiveMessage,
    LiveSubscription,
    SpaceKind,
    Subscriber,
)

_MATCHES_PER_STEP = 1_000
_MESSAGE_OVERHEAD_BYTES = 300

Subscriptions = dict[LiveSubscription, None]


class SpaceSubscribers:
    """`by_topic` and `by_pattern` hold the subscriptions without and with wildcards."""

    def __init__(self, kind: SpaceKind) -> None:
        self.by_topic: dict[str, Subscriptions] = {}
        self.by_pattern: dict[str, Subscriptions] = {}
        self.waiting_bytes = 0
        is_mqtt = kind in (SpaceKind.MQTT_QOS_0, SpaceKind.MQTT_QOS_1_2)
        self._patterns: FilterTrie[None, str] | GlobSet = FilterTrie() if is_mqtt else GlobSet()
        self._waiting: deque[tuple[LiveMessage, Counted | None]] = deque()

    def __bool__(self) -> bool:
        return bool(self.by_topic or self.by_pattern)

    def add(self, subscription: LiveSubscription) -> None:
        pattern = subscription.pattern
        table = self.by_pattern if subscription.has_wildcards else self.by_topic
        if subscription.has_wildcards and pattern not in table:
            if isinstance(self._patterns, GlobSet):
                self._patterns.add(pattern)
            else:
                self._patterns.add(pattern, None, pattern)
        table.setdefault(pattern, {})[subscription] = None
        subscription.is_active = True

    def remove(self, subscription: LiveSubscription) -> None:
        subscription.is_active = False
        pattern = subscription.pattern
        table = self.by_pattern if subscription.has_wildcards else self.by_topic
        del table[pattern][subscription]
        if table[pattern]:
            return
        del table[pattern]
        if subscription.has_wildcards:
            if isinstance(self._patterns, GlobSet):
                self._patterns.remove(pattern)
            else:
                self._patterns.remove(pattern, None)

    def enqueue(self, message: LiveMessage, done: Counted | None) -> bool:
        """Returns whether the caller has to run `delivering`, because nobody does yet."""
        self._waiting.append((message, done))
        self.waiting_bytes += size_of(message)
        return len(self._waiting) == 1

    def delivering(self) -> Steps[None]:
        """Delivers the waiting messages, and those that are added meanwhile."""
        has_more = True
        while has_more:
            message, done = self._waiting[0]
            count = yield from self._deliver(message)
            self._waiting.popleft()
            self.waiting_bytes -= size_of(message)
            has_more = bool(self._waiting)  # If not, a publish from `done` starts another run.
            if done is not None:
                done(count)

    def reporting_gap(self, topic: str, published_at: float) -> Steps[None]:
        """Notifies the subscriptions that have missed a message. An empty topic stands for any."""
        if topic:
            matched = yield from self._matching(topic)
        else:
            tables = *self.by_topic.values(), *self.by_pattern.values()
            matched = list(chain.from_iterable(tables))
        for subscription in matched:
            if (
                subscription.on_gap is not None
                and subscription.is_active
                and subscription.active_since <= published_at
            ):
                subscription.on_gap()
            yield

    def _matching(self, topic: str) -> Steps[list[LiveSubscription]]:
        matched = list(self.by_topic.get(topic, ()))
        if self.by_pattern:
            for pattern in (yield from self._patterns.matching(topic)):
                matched += self.by_pattern.get(pattern, ())
        return matched

    def _deliver(self, message: LiveMessage) -> Steps[int]:
        matched = yield from self._matching(message.topic)
        if not matched and message.on_unmatched is not None:
            message.rule_out_node()
        by_subscriber: dict[Subscriber, list[LiveSubscription]] = {}
        for number, subscription in enumerate(matched, start=1):
            by_subscriber.setdefault(subscription.subscriber, []).append(subscription)
            if not number % _MATCHES_PER_STEP:
                yield
        count = 0
        for subscriber, matches in by_subscriber.items():
            if active := [one for one in matches if one.is_active]:
                count += subscriber.deliver_live(message, active)
            yield
        return count


def size_of(message: LiveMessage) -> int:
    return _MESSAGE_OVERHEAD_BYTES + len(message.topic) + len(message.data)
