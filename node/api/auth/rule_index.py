"""Finds the ACL entries of one principal that name a resource."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from functools import cached_property

from node.api.auth.channel_rules import ChannelRules
from node.api.auth.permissions import ALL_TOPICS
from node.store.metadata.security.model import (
    CONFIG_ACTIONS,
    CONSUMER_GROUP_PREFIX,
    TRANSACTIONAL_ID_PREFIX,
    AclRule,
    Action,
    is_given_prefix,
)
from node.store.metadata.topics.model import namespace_of
from node.store.metadata.topics.names import escape, given_start, splits_escape

_USING_ACTIONS = (Action.PRODUCE, Action.CONSUME, Action.READ, Action.ADMIN)
_OVERSEEING = (Action.ADMIN, Action.DESCRIBE)
# On the cluster, these mean something else than on a topic, and only let the topics be described.
_CLUSTER_CHANGES = (Action.ALTER, Action.ALTER_CONFIGS)


class GroupRules:
    """Holds one principal's entries on groups. A pattern is a name, or a prefix and `*`."""

    def __init__(self, rules: Iterable[AclRule]) -> None:
        self.actions: set[Action] = set()  # of all entries
        self._by_key: dict[str, list[Action]] = {}
        self._prefixes: list[tuple[str, Action]] = []
        for rule in rules:
            self.actions.add(rule.action)
            pattern = rule.topic.removeprefix(CONSUMER_GROUP_PREFIX)
            if pattern.endswith("*"):
                self._prefixes.append((pattern[:-1], rule.action))
            else:
                self._by_key.setdefault(escape(pattern), []).append(rule.action)

    def allows(self, action: Action, key: str) -> bool:
        """`key` is the escaped name of the group, and thus the name of its subscriptions."""
        granted = self.actions_on(key, given_start)
        if action is Action.DESCRIBE:
            return any(one not in CONFIG_ACTIONS for one in granted)
        if action is Action.DESCRIBE_CONFIGS and Action.ALTER_CONFIGS in granted:
            return True
        return action in granted or Action.ADMIN in granted

    def actions_on(self, key: str, name_of: Callable[[str], str]) -> list[Action]:
        """Returns the actions of the entries that match. Prefixes apply to `name_of(key)`."""
        actions = list(self._by_key.get(key, ()))
        if self._prefixes and key:
            name = name_of(key)
            actions += (one for prefix, one in self._prefixes if name.startswith(prefix))
        return actions


class RuleIndex:
    """Finds the rules that match a topic without a scan, which listings would repeat per topic."""

    def __init__(self, rules: Sequence[AclRule]) -> None:
        self.groups = GroupRules(rule for rule in rules if rule.is_on_groups)
        self._rules = rules
        self._on_ids = [rule for rule in rules if rule.is_on_transactional_ids]
        self._on_cluster = [rule for rule in rules if not rule.topic]
        self._by_pattern: dict[str, list[AclRule]] = {}  # The empty pattern is the cluster.
        self._used_namespaces: set[str] = set()  # `*` stands for all
        for rule in rules:
            if not rule.is_on_topics:
                continue
            if not rule.topic and rule.action in _CLUSTER_CHANGES:
                rule = replace(rule, action=Action.DESCRIBE)
            self._by_pattern.setdefault(rule.topic, []).append(rule)
            if rule.action in _USING_ACTIONS:
                self._used_namespaces.add(namespace_of(rule.topic or ALL_TOPICS))
        # A lookup tries only the prefix lengths that occur.
        prefixes = {pattern for pattern in self._by_pattern if pattern.endswith("*")}
        given = set(filter(is_given_prefix, prefixes))
        self._prefix_lengths = sorted({len(pattern) - 1 for pattern in prefixes - given})
        self._given_lengths = sorted({len(pattern) - 2 for pattern in given})

    @cached_property
    def channels(self) -> ChannelRules:
        return ChannelRules(self._rules)

    def is_user_of(self, namespace: str) -> bool:
        """Returns whether a rule allows producing or consuming anything in the namespace."""
        return namespace in self._used_namespaces or "*" in self._used_namespaces

    def matching_id(self, transactional_id: str) -> Iterator[AclRule]:
        """Yields the entries on a transactional id, and `admin` and `describe` on the cluster."""
        yield from (rule for rule in self._by_pattern.get("", ()) if rule.action in _OVERSEEING)
        name = TRANSACTIONAL_ID_PREFIX + transactional_id
        for rule in self._on_ids:
            is_prefix = rule.topic.endswith("*")
            matches = name.startswith(rule.topic[:-1]) if is_prefix else name == rule.topic
            if matches:
                yield rule

    def matching(self, topic: str | None) -> Iterator[AclRule]:
        """Yields the entries that apply to a topic, or to the cluster if `topic` is None.

        A prefix matches the name as the client gave it. `prefix*` also matches the stored name,
        because that is how it spells a character such as a colon: `shop.3A*` covers `shop:pay`.
        Only a deny entry matches by a part of an escape, as `shop.*` does there.
        """
        if topic is None:
            yield from self._on_cluster
            return
        for pattern in ("", topic, ALL_TOPICS):
            yield from self._by_pattern.get(pattern, ())
        given = given_start(topic)
        for length in self._prefix_lengths:
            yield from self._by_pattern.get(given[:length] + "*", ())
            if given[:length] == topic[:length]:
                continue
            for rule in self._by_pattern.get(topic[:length] + "*", ()):
                if rule.is_deny or not splits_escape(topic, length):
                    yield rule
        for length in self._given_lengths:
            yield from self._by_pattern.get(given[:length] + "**", ())
