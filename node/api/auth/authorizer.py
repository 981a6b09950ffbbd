"""Decides from the catalog's ACL entries whether a principal has a permission."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace

from node.api.auth import server_named
from node.api.auth.group_rules import GroupRules
from node.api.auth.permissions import Action, Permission, Principal
from node.store.metadata.holding_queues import HOLDING_SUFFIX, held_for
from node.store.metadata.objects.model import QUEUE_KIND
from node.store.metadata.security.model import TRANSACTIONAL_ID_PREFIX, AclRule
from node.store.metadata.security.tables import SecurityTables
from node.store.metadata.topics.model import namespace_of

ALL_TOPICS = "*/*"

_OWNER_ACTIONS = (Action.PRODUCE, Action.CONSUME, Action.DESCRIBE)
_USING_ACTIONS = (Action.PRODUCE, Action.CONSUME, Action.READ, Action.ADMIN)
_OVERSEEING = (Action.ADMIN, Action.DESCRIBE)
_BLIND_ACTIONS = (Action.CREATE, Action.IDEMPOTENT_WRITE)  # These do not include `describe`.


class Authorizer:
    """Checks permissions against this node's catalog. Whatever no entry allows is denied."""

    def __init__(self, catalog: SecurityTables) -> None:
        self._catalog = catalog
        self._version = 0
        self._indexes: dict[str, _RuleIndex] = {}

    def allows(self, principal: Principal, permission: Permission) -> bool:
        if principal.is_unrestricted:
            return True
        topic = permission.topic
        if topic is not None and (served := held_for(self._catalog, topic)) is not None:
            return self.allows(principal, _on_served_topic(permission, served))
        if topic is not None and self._is_server_named(topic):
            return self._allows_owned(principal, permission, topic)
        if permission.is_temporary and self.is_user_of(principal, namespace_of(topic or "")):
            return True
        name = permission.transactional_id
        for index in self._indexes_of(principal):
            for rule in index.matching(topic) if name is None else index.matching_id(name):
                if self._covers(rule, permission, principal):
                    return True
        return False

    def allows_group(self, principal: Principal, action: Action, key: str) -> bool:
        """Returns whether an entry on consumer groups allows the action. `key` is escaped."""
        return any(index.groups.allows(action, key) for index in self._indexes_of(principal))

    def is_user_of(self, principal: Principal, namespace: str) -> bool:
        """Returns whether the principal may produce or consume anything in the namespace."""
        return any(index.is_user_of(namespace) for index in self._indexes_of(principal))

    def is_owner(self, principal: Principal, resource: str) -> bool:
        """Returns whether the resource is a server-named queue of the principal."""
        return self._is_server_named(resource) and server_named.is_owner(principal, resource)

    def rules_of(self, principal: Principal) -> list[AclRule]:
        """Returns the entries of the principal and of its groups."""
        names = (principal.name, *principal.groups)
        return [row.rule for name in names for row in self._catalog.acls_of(name)]

    def _is_server_named(self, resource: str) -> bool:
        """The queue need not exist, but its name must not be that of an ordinary topic or queue."""
        if not server_named.has_owner(resource):
            return False
        if (topic := self._catalog.topic_by_name(resource)) is None:
            return True
        queue = self._catalog.object_by_name(QUEUE_KIND, resource)
        if queue is None or queue.topic_id != topic.topic_id:
            return False
        return not server_named.is_chosen(queue.value)

    def _allows_owned(self, principal: Principal, permission: Permission, queue: str) -> bool:
        """Decides for a server-named queue. Its creator may use it, and anybody may reply to it,
        as long as they may use something else in the namespace.

        A pattern such as `amq.gen-*` cannot tell one team's queues from another's, so it covers
        only the principal's own.
        """
        namespace, is_owner = namespace_of(queue), server_named.is_owner(principal, queue)
        is_implied = permission.is_for_sending or (is_owner and permission.action in _OWNER_ACTIONS)
        patterns = ("", ALL_TOPICS, f"{namespace}/*", queue)
        for index in self._indexes_of(principal):
            if is_implied and index.is_user_of(namespace):
                return True
            for rule in index.matching(queue):
                is_named = is_owner or rule.topic in patterns
                if is_named and self._covers(rule, permission, principal):
                    return True
        return False

    def _covers(self, rule: AclRule, permission: Permission, principal: Principal) -> bool:
        if permission.action is Action.DESCRIBE:
            if rule.action in _BLIND_ACTIONS:
                return False
        elif rule.action is Action.READ and permission.action is Action.CONSUME:
            name = permission.subscription
            return name is None or self.allows_group(principal, Action.CONSUME, name)
        elif rule.action not in (permission.action, Action.ADMIN):
            return False
        return permission.via_subscription or rule.subscription in ("", permission.subscription)

    def _indexes_of(self, principal: Principal) -> Iterator[_RuleIndex]:
        if self._version != self._catalog.edits:
            self._version = self._catalog.edits
            self._indexes.clear()
        for name in (principal.name, *principal.groups):
            index = self._indexes.get(name)
            if index is None:
                rows = self._catalog.acls_of(name)
                if not rows:
                    continue  # Not caching these keeps the cache within the catalog's limits.
                index = self._indexes[name] = _RuleIndex([row.rule for row in rows])
            yield index


def _on_served_topic(permission: Permission, topic: str) -> Permission:
    """Returns what a permission on a holding queue needs, which counts as a subscription of its
    topic. A record that is produced straight to it would evade the topic's limits."""
    action = Action.ADMIN if permission.action is Action.PRODUCE else permission.action
    subscription = permission.subscription and HOLDING_SUFFIX
    return replace(permission, action=action, topic=topic, subscription=subscription)


class _RuleIndex:
    """Finds the rules that match a topic without a scan, which listings would repeat per topic."""

    def __init__(self, rules: Sequence[AclRule]) -> None:
        self.groups = GroupRules(rule for rule in rules if rule.is_on_groups)
        self._on_ids = [rule for rule in rules if rule.is_on_transactional_ids]
        self._by_pattern: dict[str, list[AclRule]] = {}
        self._used_namespaces: set[str] = set()  # `*` stands for all
        for rule in rules:
            if rule.is_on_groups or rule.is_on_transactional_ids:
                continue
            self._by_pattern.setdefault(rule.topic, []).append(rule)
            if rule.action in _USING_ACTIONS:
                self._used_namespaces.add(namespace_of(rule.topic or ALL_TOPICS))
        self._prefix_lengths = sorted(
            {len(pattern) - 1 for pattern in self._by_pattern if pattern.endswith("*")}
        )

    def is_user_of(self, namespace: str) -> bool:
        """Returns whether a rule allows producing or consuming anything in the namespace."""
        return namespace in self._used_namespaces or "*" in self._used_namespaces

    def matching_id(self, transactional_id: str) -> Iterator[AclRule]:
        """Of the entries on the cluster, only those for administrators and observers count."""
        yield from (rule for rule in self._by_pattern.get("", ()) if rule.action in _OVERSEEING)
        name = TRANSACTIONAL_ID_PREFIX + transactional_id
        for rule in self._on_ids:
            is_prefix = rule.topic.endswith("*")
            if name.startswith(rule.topic[:-1]) if is_prefix else name == rule.topic:
                yield rule

    def matching(self, topic: str | None) -> Iterator[AclRule]:
        patterns = [""]
        if topic is not None:
            patterns += (topic, ALL_TOPICS, *(topic[:n] + "*" for n in self._prefix_lengths))
        for pattern in patterns:
            yield from self._by_pattern.get(pattern, ())
