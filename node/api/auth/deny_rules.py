"""Decides whether the deny entries of one principal refuse a permission.

As in Kafka, an entry refuses only the action that it names, and `admin` refuses all. The permission
`admin` stands for many narrower actions, so a deny of any of them refuses it.

A *denied source* is the resource of an entry that denies `consume`, as source_recorder.py stores it
in the topics that have received messages from that resource. It has one of these forms:

- a topic pattern, optionally with SUBSCRIPTION_SEPARATOR and a subscription;
- ANY_SOURCE, which every deny of `consume` on topics refuses;
- one of those with MAPPING_SEPARATOR and the MQTT filter through which the messages came;
- the resource of an entry on MQTT topics.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence

from node.api.auth import channel_rules
from node.api.auth.permissions import ALL_SUBSCRIPTIONS, ALL_TOPICS, Action, Channel, Permission
from node.api.auth.rule_index import RuleIndex
from node.base.filters.topic_filters import covers
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.copies import former_names
from node.store.metadata.denied_sources import ANY_SOURCE, MAPPING_SEPARATOR, SUBSCRIPTION_SEPARATOR
from node.store.metadata.objects.model import QUEUE_KIND
from node.store.metadata.policies.topics import alternates_of
from node.store.metadata.routing.model import DEFAULT_EXCHANGE
from node.store.metadata.security.model import MQTT_TOPIC_PREFIX, AclRule
from node.store.metadata.topics.model import is_short_name
from node.store.metadata.topics.names import escape, readable_start

FORWARDING_BINDINGS_MAX = 1_000  # A search along routes gives up and denies after this many.

# The actions of the entries that refuse each permission.
_REFUSING = {action: {action, Action.ADMIN} for action in Action}
_REFUSING[Action.CONSUME].add(Action.READ)
_REFUSING[Action.ADMIN] = set(Action) - {
    Action.DESCRIBE_CONFIGS,
    Action.IDEMPOTENT_WRITE,
    Action.CLUSTER_ACTION,
}
# A queue and a topic of ActiveMQ can have one name, and one of them is then stored with a suffix.
_STORAGE_SUFFIXES = ("__queue", "__topic", "__direct")
_STORAGE_SUFFIX = re.compile(rf"(?:{'|'.join(_STORAGE_SUFFIXES)})\Z")


class DenyRules:
    """An index of deny entries, which must be rebuilt when the catalog changes."""

    def __init__(self, catalog: TopicCatalog, rules: Sequence[AclRule]) -> None:
        self.unreadable = unreadable_patterns(rules)
        rules = [*rules, *dict.fromkeys(channel_rules.on_stored_messages(rules))]
        self._catalog = catalog
        self._on_cluster = {rule.action for rule in rules if not rule.topic}  # denied actions
        self._index = RuleIndex([rule for rule in rules if rule.topic])
        # Each entry on topics, once for each spelling of its name or pattern.
        self._on_topics = [
            (name, rule)
            for rule in rules
            if rule.topic and rule.is_on_topics
            for name in spellings(rule.topic)
        ]
        self._limits_producing = any(
            rule.action in _REFUSING[Action.PRODUCE] for _, rule in self._on_topics
        )
        # The exchanges, by namespace and name, that are known to lead to nothing denied.
        self._harmless: set[tuple[str, str]] = set()

    def refuses(self, permission: Permission) -> bool:
        """Checks the permission's effects (what else its request amounts to), then its own
        resource, and last the destinations of the exchange to which it would forward."""
        action = permission.action
        topic = permission.topic
        refusing = _REFUSING[action]
        if permission.effects:
            if any(map(self.refuses, permission.effects)):
                return True
            if action is Action.ADMIN and topic is not None:
                refusing = {Action.ADMIN}  # The effects replace the narrower actions.
        if (name := permission.transactional_id) is not None:
            return any(rule.action in refusing for rule in self._index.matching_id(name))
        subscription = permission.subscription
        # A Kafka group's subscriptions have its name, so its entries apply to them.
        if subscription and not refusing.isdisjoint(self._on_group(subscription)):
            return True
        if topic is None:
            return not refusing.isdisjoint(self._on_cluster)
        administers_topic = action is Action.ADMIN and not subscription
        needs_all_subscriptions = subscription == ALL_SUBSCRIPTIONS or administers_topic
        for rule in self._on_topic(topic, permission.alias):
            is_in_scope = needs_all_subscriptions or rule.subscription in ("", subscription)
            if rule.action in refusing and is_in_scope:
                return True
        return permission.exchange is not None and self._leads_to_denied(*permission.exchange)

    def sources_of(self, reading: Permission) -> Iterator[str]:
        """Yields a denied source for each entry on topics that refuses the permission to read."""
        for rule in self._on_topic(reading.topic or "", reading.alias):
            if rule.action not in _REFUSING[Action.CONSUME]:
                continue
            if not rule.subscription:
                yield rule.topic
            elif reading.subscription in (rule.subscription, ALL_SUBSCRIPTIONS):
                yield rule.topic + SUBSCRIPTION_SEPARATOR + rule.subscription

    def refuses_source(self, source: str) -> bool:
        """Returns whether an entry refuses consuming all that a denied source stands for."""
        if source.startswith(MQTT_TOPIC_PREFIX):
            _, namespace, topic_filter = channel_rules.parts_of(source)
            return any(covers(one, topic_filter) for one in self.unreadable_filters(namespace))
        source = source.partition(MAPPING_SEPARATOR)[0]
        if source == ANY_SOURCE:
            return bool(self.unreadable)
        pattern, _, subscription = source.partition(SUBSCRIPTION_SEPARATOR)
        return any(
            rule.action in _REFUSING[Action.CONSUME] and rule.subscription in ("", subscription)
            for name in spellings(pattern)
            for rule in self._index.matching(name)
        )

    def refuses_channel(self, action: Action, channel: Channel, user: str) -> bool:
        rules = self._index.channels.covering(channel, user)
        return any(channel_rules.refuses(rule, action) for rule in rules)

    def unreadable_filters(self, namespace: str) -> list[str]:
        return self._index.channels.denied_filters(namespace, Action.CONSUME)

    def refuses_group(self, action: Action, key: str) -> bool:
        return not _REFUSING[action].isdisjoint(self._on_group(key))

    def refuses_namespace(self, action: Action, namespace: str) -> bool:
        """Returns whether one entry refuses the action on everything in the namespace."""
        rules = self._index.matching(f"{namespace}/*")
        return any(rule.action in _REFUSING[action] and not rule.subscription for rule in rules)

    def _on_group(self, key: str) -> Iterable[Action]:
        """Returns the actions that are denied on the Kafka group with this escaped name."""
        groups = self._index.groups
        if key == ALL_SUBSCRIPTIONS:
            return groups.actions
        return groups.actions_on(key, readable_start)

    def _on_topic(self, topic: str, alias: str) -> Iterator[AclRule]:
        """Yields the entries on a topic, on its queue's name and on the former names of a copy.
        For a pattern, it also yields the entries on any name that the pattern matches."""
        row = self._catalog.topic_by_name(topic) if self._on_topics else None
        former = () if row is None else former_names(row.name, row.former_names)
        for resource in filter(None, (topic, alias, *former)):
            for name in spellings(resource):
                yield from self._index.matching(name)
        if topic.endswith("*"):
            start = "" if topic == ALL_TOPICS else topic[:-1]
            yield from (rule for name, rule in self._on_topics if name.startswith(start))

    def _leads_to_denied(self, namespace: str, first: str) -> bool:
        """Returns whether the exchange `first` can reach a destination where `produce` is denied.
        The search follows all bindings, whatever their routing keys."""
        if not self._limits_producing or (namespace, first) in self._harmless:
            return False
        catalog = self._catalog
        exchanges = [first]
        seen = {first}
        visited_bindings = 0
        for name in exchanges:  # a breadth-first search, which appends to the list
            if (namespace, name) in self._harmless:
                continue
            # The default exchange reaches every queue of the namespace.
            pattern = "*" if name == DEFAULT_EXCHANGE else escape(name)
            resource = f"{namespace}/{pattern}"
            bindings = catalog.bindings_from(namespace, name).values()
            visited_bindings += len(bindings) or 1
            if visited_bindings > FORWARDING_BINDINGS_MAX:
                return True
            if self.refuses(Permission(Action.PRODUCE, resource)):
                return True
            if any(self._refuses_queue(one.queue_key) for one in bindings if one.queue_key):
                return True
            next_exchanges = {one.destination for one in bindings if not one.queue_key}
            if (exchange := catalog.exchange(namespace, name)) is not None:
                next_exchanges.update(alternates_of(catalog, exchange))
            exchanges += next_exchanges - seen
            seen |= next_exchanges
        self._harmless.update((namespace, name) for name in exchanges)
        return False

    def _refuses_queue(self, key: str) -> bool:
        queue = self._catalog.object_by_name(QUEUE_KIND, key)
        topic = None if queue is None else self._catalog.topic_by_id(queue.topic_id)
        return self.refuses(Permission(Action.PRODUCE, topic.name if topic else key, alias=key))


def spellings(resource: str) -> set[str]:
    """Returns a stored name together with the forms in which clients know it: unescaped, and
    without a storage suffix."""
    namespace, _, stored = resource.partition("/")
    name = readable_start(stored)
    forms = {resource, f"{namespace}/{name}"}
    unsuffixed = _STORAGE_SUFFIX.sub("", name)
    if unsuffixed and unsuffixed != name:
        forms.add(f"{namespace}/{unsuffixed}")
        if is_short_name(stored):
            forms.add(f"{namespace}/{escape(unsuffixed)}")
    return forms


def stored_names(resource: str) -> list[str]:
    """Returns the names of the topics that an entry on this exact name can apply to."""
    namespace, _, stored = resource.partition("/")
    names = (readable_start(stored) + suffix for suffix in _STORAGE_SUFFIXES)
    return [resource, *(f"{namespace}/{escape(name)}" for name in names)]


def unreadable_patterns(rules: Sequence[AclRule]) -> list[str]:
    """Returns the names and patterns of the topics on which deny entries limit consuming."""
    return [
        rule.topic
        for rule in (*rules, *channel_rules.on_stored_messages(rules))
        if rule.topic and rule.is_on_topics and rule.action in _REFUSING[Action.CONSUME]
    ]
