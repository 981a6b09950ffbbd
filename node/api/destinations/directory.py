"""Resolves ActiveMQ's destination names to the queues and topics in this node's catalog.

Names consist of words separated by dots. In a *pattern*, `*` matches one word and `>` all remaining
words. Searches are cached until the catalog changes.
"""

from __future__ import annotations

import json
from bisect import bisect_left
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from itertools import chain, islice
from typing import NamedTuple

from node.base.filters.destination_patterns import DURABLE_PREFIX as DURABLE_PREFIX
from node.base.filters.destination_patterns import VIRTUAL_PREFIX as VIRTUAL_PREFIX
from node.base.filters.destination_patterns import has_words, matches
from node.base.rpc.errors import RequestRefused
from node.messaging.queues.replicated.directory import NamedQueue, QueueDirectory
from node.messaging.queues.transient.directory import TransientDirectory, TransientTarget
from node.store.metadata import survey
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.copies import is_live
from node.store.metadata.holding_queues import held_for
from node.store.metadata.listing import key_prefixes, queue_keys, topic_names
from node.store.metadata.topics.model import Topic, namespace_of
from node.store.metadata.topics.names import DEAD_LETTER_QUEUE as DEAD_LETTER_QUEUE
from node.store.metadata.topics.names import escape, unescape
from node.store.metadata.topics.topic_settings import settings_of

# If a queue and a topic have the same name, the later one is stored in a topic with its suffix.
QUEUE_SUFFIX = "__queue"
TOPIC_SUFFIX = "__topic"
# A subscriber's queue shares its topic, so messages for it alone go to a queue with this suffix.
DIRECT_SUFFIX = "__direct"
ATTRIBUTE = "activemq"  # the queue attribute that stores a Subscriber

_PATTERN_KEYS = ("/durable.3A", "/Consumer.2E")  # `durable:` and `Consumer.`, escaped
_CACHED_MAX = 1_000


def is_pattern(name: str) -> bool:
    return ("*" in name or ">" in name) and not {"*", ">"}.isdisjoint(name.split("."))


def literal_start(pattern: str) -> str:
    return pattern.partition("*")[0].partition(">")[0]


def with_further_word(pattern: str) -> str:
    """Turns `a.>`, which also matches `a` itself, into `a.*.>`. Other patterns stay as they are."""
    start = literal_start(pattern)
    matches_start = start.endswith(".") and pattern.startswith(start + ">") and is_pattern(pattern)
    return f"{start}*.>" if matches_start else pattern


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
    """Looks up destinations by the names that clients give. The methods raise RequestRefused for a
    name that cannot be escaped, and for a pattern whose literal prefix has too many matches."""

    def __init__(
        self, catalog: TopicCatalog, queues: QueueDirectory, transient: TransientDirectory
    ) -> None:
        self._catalog = catalog
        self._queues = queues
        self._transient = transient
        self._generation: tuple[int, ...] = ()
        # These three caches are keyed by namespace and name prefix.
        self._names: dict[tuple[str, str], _Names] = {}
        self._beginnings: dict[tuple[str, str], bool] = {}  # results of `has_name_beginning`
        # The number of shared topics in the namespace when a prefix was found to have too many.
        self._crowded: dict[tuple[str, str], int] = {}
        self._subscribers: dict[str, list[Subscriber]] = {}  # by namespace

    @property
    def generation(self) -> tuple[int, ...]:
        """Changes with rights, topics and replicated queues, but not with exclusive queues."""
        catalog = self._catalog
        shared = catalog.shared.changes
        return catalog.topic_changes, catalog.subscription_changes, shared, catalog.access_changes

    @property
    def last_topic_number(self) -> int:
        return self._catalog.numbers.next_topic - 1

    def queue(self, namespace: str, name: str) -> NamedQueue | None:
        return self._queues.get(f"{namespace}/{escape(name)}")

    def is_jms_queue(self, namespace: str, name: str) -> bool:
        """Returns whether a queue has the groups and priorities of one that JMS creates."""
        try:
            queue = self.queue(namespace, name)
        except RequestRefused:  # No queue can have this name.
            return False
        if queue is None:
            return False
        config = queue.subscription_config
        return config.declared.message_groups and config.policy.priority_max > 0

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
        for name in _matching(self._names_in(namespace, _start_of(pattern)).topics, pattern):
            topic = self.topic(namespace, name)
            if topic is not None and is_live(self._catalog, topic):
                yield name, topic

    def queues(self, namespace: str, pattern: str) -> Iterator[NamedQueue]:
        """Yields the matching queues, without those that serve another destination."""
        for name in _matching(self._names_in(namespace, _start_of(pattern)).queues, pattern):
            queue = self.queue(namespace, name)
            if queue is not None and self._is_live(queue):
                yield queue

    def has_name_beginning(self, namespace: str, start: str) -> bool:
        """Returns whether the name of a topic or of a replicated queue begins like this."""
        self._forget_outdated()
        if (namespace, start) not in self._beginnings:
            names = islice(chain(*self._candidates(namespace, start)), survey.SURVEYED_MAX)
            self._beginnings[namespace, start] = any(n and n.startswith(start) for n in names)
        return self._beginnings[namespace, start]

    def temporary_names(self, namespace: str) -> list[str]:
        targets = (target for target in self._transient.all() if target.is_temporary)
        return [target.name for target in targets if namespace_of(target.key) == namespace]

    def members(self, namespace: str, subscriber: Subscriber) -> dict[str, NamedQueue | None]:
        """Returns the member for each matching topic, or None if it has yet to be created."""
        return {
            name: self.queue(namespace, subscriber.prefix + name)
            for pattern in subscriber.topics
            for name in self.topics_of(namespace, subscriber, pattern)
        }

    def topics_of(self, namespace: str, subscriber: Subscriber, pattern: str) -> list[str]:
        """Returns the topics that match one of a subscriber's patterns. If they are too many to
        search, it returns those on which a sender has created the member."""
        if not self._is_crowded(namespace, _start_of(pattern)):
            return [name for name, _ in self.topics(namespace, pattern)]
        prefix = subscriber.prefix
        starts = key_prefixes(namespace, prefix)
        keys = (key for start in starts for key in queue_keys(self._catalog, start))
        names = (_name_of(key) for key in islice(keys, survey.SURVEYED_MAX))
        topics = [name.removeprefix(prefix) for name in names if name.startswith(prefix)]
        return [name for name in topics if matches(pattern, name) and self.topic(namespace, name)]

    def lacking_member(self, namespace: str, topic: str) -> Iterator[tuple[NamedQueue, Subscriber]]:
        """Yields the subscribers that cover a topic and have no open queue on it yet."""
        for subscriber in self._subscribers_in(namespace):
            if subscriber.covers(topic):
                with suppress(RequestRefused):  # The member's name may be too long.
                    member = self.queue(namespace, subscriber.prefix + topic)
                    queue = self.queue(namespace, subscriber.name)
                    is_lacking = member is None or member.is_opening
                    if queue is not None and is_lacking and self._may_join(queue, topic):
                        yield queue, subscriber

    def _may_join(self, subscriber: NamedQueue, name: str) -> bool:
        """A copied subscriber gets no members, and a subscriber gets none on a copy."""
        topic = self.topic(namespace_of(subscriber.key), name)
        is_copy = topic is not None and not is_live(self._catalog, topic)
        return not is_copy and self._is_live(subscriber)

    def _is_live(self, queue: NamedQueue) -> bool:
        return is_live(self._catalog, self._catalog.topic_by_id(queue.topic_id))

    def _forget_outdated(self) -> None:
        cached = len(self._names) + len(self._beginnings)
        if self._generation != self.generation or cached > _CACHED_MAX:
            self._generation = self.generation
            self._names = {}
            self._beginnings = {}
            self._subscribers = {}

    def _names_in(self, namespace: str, start: str) -> _Names:
        """Returns the candidate names for a prefix. They are cached, because all consumers with a
        pattern scan them after each catalog change."""
        self._forget_outdated()
        if (names := self._names.get((namespace, start))) is None:
            if self._is_crowded(namespace, start):
                limit = survey.SURVEYED_MAX
                text = (
                    f"more than {limit} destinations begin with {start!r}; use a longer beginning"
                )
                raise RequestRefused("QUOTA", text, limit=("destinations_per_pattern", limit))
            topics, queues = self._candidates(namespace, start)
            names = _Names(sorted(set(topics) - {""}), sorted(filter(None, queues)))
            self._names[namespace, start] = names
        return names

    def _candidates(self, namespace: str, start: str) -> tuple[Iterator[str], Iterator[str]]:
        """Returns the names of topics and of queues that may begin like this. Some are empty."""
        prefixes = key_prefixes(namespace, start)
        topics = (key for one in prefixes for key in topic_names(self._catalog, one))
        queues = (key for one in prefixes for key in queue_keys(self._catalog, one))
        return map(_topic_name, topics), map(self._queue_name, queues)

    def _is_crowded(self, namespace: str, start: str) -> bool:
        """Returns whether too many shared topics begin like this. That is checked again only after
        a tenth of the allowed number may have been deleted."""
        shared = self._catalog.shared
        limit = survey.SURVEYED_MAX
        if (count := shared.count_in(namespace)) <= limit:
            return False
        if abs(count - self._crowded.get((namespace, start), -limit)) < limit // 10:
            return True
        if len(self._crowded) > _CACHED_MAX:
            self._crowded.clear()
        names = chain.from_iterable(map(shared.names, key_prefixes(namespace, start)))
        if next(islice(names, limit, None), None) is None:
            self._crowded.pop((namespace, start), None)
            return False
        self._crowded[namespace, start] = count
        return True

    def _queue_name(self, key: str) -> str:
        """Returns an empty string for a queue that serves another destination."""
        name = _name_of(key)
        return "" if _is_internal(name) or held_for(self._catalog, key) else name

    def _subscribers_in(self, namespace: str) -> list[Subscriber]:
        """Returns the subscribers that have members. Only their queues own a topic, so a search of
        topic names skips the ordinary subscribers, which can be very many."""
        self._forget_outdated()
        if (subscribers := self._subscribers.get(namespace)) is None:
            subscribers = self._subscribers[namespace] = []
            for beginning in _PATTERN_KEYS:
                for name in list(topic_names(self._catalog, namespace + beginning)):
                    owners = (queue for queue in self._queues.of_topic(name) if queue.owns_topic)
                    subscribers += filter(None, map(subscriber_of, owners))
        return subscribers

    def _belongs_to_queue(self, topic: Topic) -> bool:
        if settings_of(topic).is_set_to_keep_backlog:
            return False
        return any(queue.owns_topic for queue in self._queues.of_topic(topic.name))


def _matching(names: list[str], pattern: str) -> Iterator[str]:
    """Scans only the sorted names that begin like the pattern."""
    start = _start_of(pattern)
    wanted = pattern.split(".")
    for index in range(bisect_left(names, start), len(names)):
        if not names[index].startswith(start):
            return
        if has_words(wanted, names[index]):
            yield names[index]


def _start_of(pattern: str) -> str:
    return literal_start(pattern).removesuffix(".")


def _topic_name(key: str) -> str:
    return _name_of(key).removesuffix(TOPIC_SUFFIX)


def _name_of(key: str) -> str:
    return unescape(key.partition("/")[2]) or ""


def _is_internal(name: str) -> bool:
    return name.startswith(DURABLE_PREFIX) or name.endswith(DIRECT_SUFFIX) or is_pattern(name)
