"""Finds what stands behind the names of ActiveMQ's destinations, in this node's catalog."""

from __future__ import annotations

import json
from bisect import bisect_left
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from typing import NamedTuple

from node.base.rpc.errors import RequestRefused
from node.messaging.queues.replicated.directory import NamedQueue, QueueDirectory
from node.messaging.queues.transient.directory import TransientDirectory, TransientTarget
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.holding_queues import held_for
from node.store.metadata.objects.model import QUEUE_KIND
from node.store.metadata.topics.model import Topic, namespace_of
from node.store.metadata.topics.names import DEAD_LETTER_QUEUE as DEAD_LETTER_QUEUE
from node.store.metadata.topics.names import escape, unescape
from node.store.metadata.topics.topic_settings import settings_of

# If a queue and a topic have the same name, the later one is stored in a topic with its suffix.
QUEUE_SUFFIX, TOPIC_SUFFIX = "__queue", "__topic"
# A subscriber's queue shares its topic, so messages for it alone go to a queue with this suffix.
DIRECT_SUFFIX = "__direct"
DURABLE_PREFIX, VIRTUAL_PREFIX = "durable:", "Consumer."
ATTRIBUTE = "activemq"

_PATTERN_KEYS = ("/durable.3A", "/Consumer.2E")


def is_pattern(name: str) -> bool:
    return ("*" in name or ">" in name) and not {"*", ">"}.isdisjoint(name.split("."))


def literal_start(pattern: str) -> str:
    return pattern.partition("*")[0].partition(">")[0]


def with_further_word(pattern: str) -> str:
    """Turns `a.>`, which also matches `a` itself, into `a.*.>`. Other patterns stay as they are."""
    start = literal_start(pattern)
    matches_start = start.endswith(".") and pattern.startswith(start + ">") and is_pattern(pattern)
    return f"{start}*.>" if matches_start else pattern


def matches(pattern: str, name: str) -> bool:
    """Dots separate words. `*` matches one word, and `>` the rest of the name, even if empty."""
    return _has_words(pattern.split("."), name)


def _has_words(wanted: list[str], name: str) -> bool:
    words = name.split(".")
    for place, word in enumerate(wanted):
        if word == ">":
            return True
        if place == len(words) or word not in ("*", words[place]):
            return False
    return len(wanted) == len(words)


@dataclass(frozen=True, slots=True, kw_only=True)
class Subscriber:
    """Defines a durable subscriber or the queue of a virtual topic. Its queue stores this.

    With one topic, that queue is a subscription of it. Otherwise the queue stays empty, and each
    matching topic has a member, which is named `prefix` followed by the topic.
    """

    name: str
    topics: tuple[str, ...]  # names or patterns
    selector: str = ""
    is_no_local: bool = False
    prefix: str = ""

    @property
    def has_members(self) -> bool:
        return len(self.topics) != 1 or is_pattern(self.topics[0])

    def covers(self, topic: str) -> bool:
        return any(matches(pattern, topic) for pattern in self.topics)

    def serves(self, wanted: Subscriber) -> bool:
        """Returns whether this stored definition is the one that a client asks for."""
        return (
            replace(wanted, topics=self.topics) == self
            and len(self.topics) == len(wanted.topics)
            and all(
                own in (asked, with_further_word(asked))
                for own, asked in zip(self.topics, wanted.topics, strict=True)
            )
        )

    def member(self, topic: str) -> Subscriber:
        return Subscriber(name=self.prefix + topic, topics=(topic,), selector=self.selector)

    def stored(self) -> bytes:
        return json.dumps(asdict(self)).encode()


def subscriber_of(queue: NamedQueue) -> Subscriber | None:
    if ATTRIBUTE in queue.attributes:
        with suppress(ValueError, TypeError, KeyError):  # A restore does not check attributes.
            fields = json.loads(queue.attributes[ATTRIBUTE])
            return Subscriber(**{**fields, "topics": tuple(fields["topics"])})
    return None


class _Names(NamedTuple):
    """Holds the sorted names that may be those of topics, and of queues."""

    topics: list[str]
    queues: list[str]


class DestinationDirectory:
    """Takes names as clients give them. It raises RequestRefused for one that cannot be escaped."""

    def __init__(
        self, catalog: TopicCatalog, queues: QueueDirectory, transient: TransientDirectory
    ) -> None:
        self._catalog = catalog
        self._queues = queues
        self._transient = transient
        self._generation: tuple[int, ...] = ()
        self._names: dict[str, _Names] = {}  # by namespace
        self._subscribers: dict[str, list[Subscriber]] | None = None  # likewise

    @property
    def generation(self) -> tuple[int, ...]:
        """Changes with the topics and replicated queues, but not with the exclusive ones."""
        catalog = self._catalog
        return catalog.numbers.next_topic, catalog.topic_count, catalog.subscription_changes

    @property
    def search_us(self) -> int:
        """Returns the cost of matching one pattern against all names."""
        return 10 + self._catalog.topic_count

    @property
    def last_topic_number(self) -> int:
        return self._catalog.numbers.next_topic - 1

    def queue(self, namespace: str, name: str) -> NamedQueue | None:
        return self._queues.get(f"{namespace}/{escape(name)}")

    def exclusive(self, namespace: str, name: str) -> TransientTarget | None:
        return self._transient.get(f"{namespace}/{escape(name)}")

    def topic(self, namespace: str, name: str) -> Topic | None:
        find = self._catalog.topic_by_name
        if (topic := find(f"{namespace}/{escape(name + TOPIC_SUFFIX)}")) is not None:
            return topic
        topic = find(f"{namespace}/{escape(name)}")
        return None if topic is None or self._belongs_to_queue(topic) else topic

    def held_for(self, queue: NamedQueue) -> str | None:
        """Returns the full name of the topic whose delayed messages wait in the queue, if any."""
        return held_for(self._catalog, queue.key)

    def topic_resource(self, namespace: str, name: str) -> str:
        """Returns the full name under which a topic is stored, or would be created."""
        if (topic := self.topic(namespace, name)) is not None:
            return topic.name
        plain = f"{namespace}/{escape(name)}"
        if self._catalog.topic_by_name(plain) is None:
            return plain
        return f"{namespace}/{escape(name + TOPIC_SUFFIX)}"

    def topics(self, namespace: str, pattern: str) -> Iterator[tuple[str, Topic]]:
        """Yields the matching topics with their names."""
        for name in _matching(self._names_in(namespace).topics, pattern):
            if (topic := self.topic(namespace, name)) is not None:
                yield name, topic

    def queues(self, namespace: str, pattern: str) -> Iterator[NamedQueue]:
        """Yields the matching queues, without those that serve another destination."""
        for name in _matching(self._names_in(namespace).queues, pattern):
            if (queue := self.queue(namespace, name)) is not None:
                yield queue

    def has_name_beginning(self, namespace: str, start: str) -> bool:
        """Returns whether the name of a topic or of a replicated queue begins like this."""
        for names in self._names_in(namespace):
            place = bisect_left(names, start)
            if place < len(names) and names[place].startswith(start):
                return True
        return False

    def temporary_names(self, namespace: str) -> list[str]:
        targets = (target for target in self._transient.all() if target.is_temporary)
        return [target.name for target in targets if namespace_of(target.key) == namespace]

    def members(self, namespace: str, subscriber: Subscriber) -> dict[str, NamedQueue | None]:
        """Returns the member for each matching topic, or None if it has yet to be created."""
        return {
            name: self.queue(namespace, subscriber.prefix + name)
            for pattern in subscriber.topics
            for name, _ in self.topics(namespace, pattern)
        }

    def lacking_member(self, namespace: str, topic: str) -> Iterator[tuple[NamedQueue, Subscriber]]:
        """Yields the subscribers that cover a topic and have no open queue on it yet."""
        for subscriber in self._subscribers_in(namespace):
            if subscriber.covers(topic):
                with suppress(RequestRefused):  # The member's name may be too long.
                    member = self.queue(namespace, subscriber.prefix + topic)
                    queue = self.queue(namespace, subscriber.name)
                    if queue is not None and (member is None or member.is_opening):
                        yield queue, subscriber

    def _forget_outdated(self) -> None:
        if self._generation != self.generation:
            self._generation, self._names, self._subscribers = self.generation, {}, None

    def _names_in(self, namespace: str) -> _Names:
        """All consumers with a pattern look at these after each change, so they are shared."""
        self._forget_outdated()
        if (names := self._names.get(namespace)) is None:
            topics = (_name_of(topic.name) for topic in self._catalog.topics_in(namespace))
            keys = self._queues.keys_in(namespace)
            queues = (_name_of(key) for key in keys if held_for(self._catalog, key) is None)
            names = self._names[namespace] = _Names(
                sorted({name.removesuffix(TOPIC_SUFFIX) for name in topics} - {""}),
                sorted(name for name in queues if name and not _is_internal(name)),
            )
        return names

    def _subscribers_in(self, namespace: str) -> list[Subscriber]:
        """Returns those that have members."""
        self._forget_outdated()
        if self._subscribers is None:
            self._subscribers = {}
            for row in self._catalog.objects_of(QUEUE_KIND):
                is_candidate = _PATTERN_KEYS[0] in row.name or _PATTERN_KEYS[1] in row.name
                queue = self._queues.get(row.name) if is_candidate else None
                if queue is not None and queue.owns_topic and (one := subscriber_of(queue)):
                    self._subscribers.setdefault(namespace_of(row.name), []).append(one)
        return self._subscribers.get(namespace, [])

    def _belongs_to_queue(self, topic: Topic) -> bool:
        if settings_of(topic).retention_keeps_backlog:
            return False
        return any(queue.owns_topic for queue in self._queues.of_topic(topic.name))


def _matching(names: list[str], pattern: str) -> Iterator[str]:
    """Looks only at the sorted names that begin like the pattern."""
    start, wanted = literal_start(pattern).removesuffix("."), pattern.split(".")
    for place in range(bisect_left(names, start), len(names)):
        if not names[place].startswith(start):
            return
        if _has_words(wanted, names[place]):
            yield names[place]


def _name_of(key: str) -> str:
    return unescape(key.partition("/")[2]) or ""


def _is_internal(name: str) -> bool:
    return name.startswith(DURABLE_PREFIX) or name.endswith(DIRECT_SUFFIX) or is_pattern(name)
