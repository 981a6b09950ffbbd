"""Decides from the catalog's ACL entries whether a principal has a permission.

The entries of each principal are cached until the catalog changes: those that allow in a RuleIndex,
and those that deny in DenyRules. RoutedDenies extends a deny of `consume` to the destinations of
the denied messages.

Three kinds of resources have their own rules. A *channel* is an MQTT topic or a Redis channel. A
*server-named* queue has a name that the broker generated, which identifies its owner. A *holding
queue* stores the delayed messages of another topic, and follows the rights on that topic.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import cached_property

from node.api.auth import channel_rules, server_named
from node.api.auth.deny_rules import DenyRules
from node.api.auth.forwards.index import forwards_of
from node.api.auth.permissions import ALL_TOPICS, Action, Channel, Permission, Principal
from node.api.auth.routed_denies import RoutedDenies
from node.api.auth.rule_index import RuleIndex
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.holding_queues import HOLDING_SUFFIX, held_for
from node.store.metadata.objects.model import QUEUE_KIND
from node.store.metadata.security.model import DEFAULT_PRINCIPAL, AclRule, StoredAcl
from node.store.metadata.security.tables import names_principal
from node.store.metadata.topics.model import namespace_of

_OWNER_ACTIONS = (Action.PRODUCE, Action.CONSUME, Action.DESCRIBE)
_DESCRIBING = (Action.DESCRIBE, Action.DESCRIBE_CONFIGS)
# A grant of any other action also allows `describe`.
_BLIND_ACTIONS = (Action.CREATE, Action.IDEMPOTENT_WRITE, Action.CLUSTER_ACTION)


class Authorizer:
    """Checks permissions against this node's catalog. Whatever no entry allows is denied, and a
    deny entry overrides all that allow."""

    def __init__(
        self, catalog: TopicCatalog, applies: Callable[[StoredAcl], bool] | None = None
    ) -> None:
        self._applies = applies  # selects the entries to use; None selects all
        self._catalog = catalog
        self._routed = RoutedDenies(catalog)
        self._version = -1  # the catalog's `edits` for which the caches are valid
        self._has_denies = False
        self._common_names: tuple[str, ...] = ()  # the principal `*` (everyone), if it has entries
        # These have the same keys. Principals without entries are left out, which keeps the caches
        # within the catalog's limits.
        self._indexes: dict[str, RuleIndex] = {}
        self._denies: dict[str, DenyRules | None] = {}

    def allows(self, principal: Principal, permission: Permission) -> bool:
        if principal.is_unrestricted:
            return True
        indexes = self._indexes_of(principal)
        if self._has_denies and self.denies(principal, permission):
            return False
        if permission.channel is not None:
            return self._allows_channel(principal, permission.action, permission.channel, indexes)
        topic = permission.topic
        served_topic = None if topic is None else held_for(self._catalog, topic)
        # The rights on a holding queue are those on the topic that it serves.
        if served_topic is not None:
            return self.allows(principal, _on_served_topic(permission, served_topic))
        if topic is not None and self._is_server_named(topic):
            return self._allows_owned(principal, permission, topic)
        if permission.is_temporary and self.is_user_of(principal, namespace_of(topic or "")):
            return True
        transactional_id = permission.transactional_id
        for index in indexes:
            rules = (
                index.matching(topic)
                if transactional_id is None
                else index.matching_id(transactional_id)
            )
            for rule in rules:
                if self._covers(rule, permission, principal):
                    return True
        return False

    def allows_group(self, principal: Principal, action: Action, key: str) -> bool:
        """Returns whether an entry on consumer groups allows the action. `key` is escaped."""
        is_granted = any(index.groups.allows(action, key) for index in self._indexes_of(principal))
        return is_granted and not (self._has_denies and self.denies_group(principal, action, key))

    def denies(self, principal: Principal, permission: Permission) -> bool:
        """Returns whether a deny entry refuses the permission, regardless of any grants."""
        denies = self._denies_of(principal)
        if (channel := permission.channel) is not None:
            action = permission.action
            user = principal.name
            if any(rules.refuses_channel(action, channel, user) for rules in denies):
                return True
        elif any(rules.refuses(permission) for rules in denies):
            return True
        return bool(denies) and self.denies_routed(principal, permission)

    def denies_routed(self, principal: Principal, permission: Permission, /) -> bool:
        """Returns whether the permission would expose what is routed from a denied source."""
        if any(self.denies_routed(principal, effect) for effect in permission.effects):
            return True
        if (channel := permission.channel) is not None:
            return permission.action is Action.CONSUME and any(
                not self._reads_within(principal, channel, topic_filter)
                for rules in self._denies_of(principal)
                for topic_filter in self._routed.outbound_filters(rules, channel)
            )
        topic = permission.topic
        # Whoever alters a queue can send its records on as dead letters.
        may_forward = permission.action is Action.ADMIN and not permission.effects
        if topic is None or not (permission.action is Action.CONSUME or may_forward):
            return False
        is_reached = any(self._routed.reach(rules, topic) for rules in self._denies_of(principal))
        return is_reached and not self._reads_by_name(principal, topic)

    @cached_property
    def without_routes(self) -> Authorizer:
        """An authorizer that ignores routes, for explaining a denial. It must not admit calls."""
        return _WithoutRoutes(self._catalog, self._applies)

    @cached_property
    def without_denies(self) -> Authorizer:
        """An authorizer with only the grants, for explaining a denial. It must not admit calls."""
        return Authorizer(self._catalog, lambda row: not row.rule.is_deny)

    def _reads_by_name(self, principal: Principal, topic: str) -> bool:
        """Returns whether an entry grants reading on the topic's exact name. With such an entry an
        administrator exempts one destination of a denied source."""
        return any(
            rule.topic == topic and rule.action in (Action.CONSUME, Action.READ)
            for index in self._indexes_of(principal)
            for rule in index.matching(topic)
        )

    def _reads_within(self, principal: Principal, channel: Channel, topic_filter: str) -> bool:
        """Returns whether an entry grants `consume` within the filter of an outbound MQTT mapping,
        which exempts the mapping from a deny entry on its source."""
        return any(
            rule.action is Action.CONSUME and channel_rules.is_within(rule, topic_filter)
            for index in self._indexes_of(principal)
            for rule in index.channels.covering(channel, principal.name)
        )

    def is_loading(self, principal: Principal) -> bool:
        """Returns whether this node cannot tell yet where the principal's deny entries lead."""
        limiting = (rules for rules in self._denies_of(principal) if rules.unreadable)
        return any(forwards_of(self._catalog).is_loading(rules) for rules in limiting)

    def denies_group(self, principal: Principal, action: Action, key: str) -> bool:
        return any(rules.refuses_group(action, key) for rules in self._denies_of(principal))

    def has_denies(self, principal: Principal) -> bool:
        return bool(self._denies_of(principal))

    def is_user_of(self, principal: Principal, namespace: str) -> bool:
        """Returns whether the principal may produce or consume anything in the namespace."""
        if not any(index.is_user_of(namespace) for index in self._indexes_of(principal)):
            return False
        return not self._is_denied_namespace(principal, namespace)

    def is_mqtt_user_of(self, principal: Principal, namespace: str) -> bool:
        """Returns whether an entry allows something on MQTT topics of the namespace."""
        is_granted = any(
            index.channels.has_filters(namespace)
            or any(
                self._grants_channel(rule, action, principal)
                for rule in index.channels.on_namespace(namespace)
                for action in (Action.PRODUCE, Action.CONSUME)
            )
            for index in self._indexes_of(principal)
        )
        return is_granted and not self._is_denied_namespace(principal, namespace)

    def _is_denied_namespace(self, principal: Principal, namespace: str) -> bool:
        return self._has_denies and all(
            any(rules.refuses_namespace(action, namespace) for rules in self._denies_of(principal))
            for action in (Action.PRODUCE, Action.CONSUME)
        )

    def is_owner(self, principal: Principal, resource: str) -> bool:
        """Returns whether the resource is a server-named queue of the principal."""
        return self._is_server_named(resource) and server_named.is_owner(principal, resource)

    def rules_of(self, principal: Principal) -> list[AclRule]:
        """Returns the entries of the principal, of its groups and of all principals."""
        names = (principal.name, *principal.groups)
        if not principal.is_unrestricted:
            names += (DEFAULT_PRINCIPAL,)
        return [row.rule for name in names for row in self._catalog.acls_matching(name)]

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
        namespace = namespace_of(queue)
        is_owner = server_named.is_owner(principal, queue)
        is_implied = permission.is_for_sending or (is_owner and permission.action in _OWNER_ACTIONS)
        unambiguous_patterns = ("", ALL_TOPICS, f"{namespace}/*", queue)
        if is_implied and self.is_user_of(principal, namespace):
            return True
        for index in self._indexes_of(principal):
            for rule in index.matching(queue):
                is_applicable = is_owner or rule.topic in unambiguous_patterns
                if is_applicable and self._covers(rule, permission, principal):
                    return True
        return False

    def _allows_channel(
        self, principal: Principal, action: Action, channel: Channel, indexes: list[RuleIndex]
    ) -> bool:
        for index in indexes:
            for rule in index.channels.covering(channel, principal.name):
                if self._grants_channel(rule, action, principal):
                    return True
        return False

    def _grants_channel(self, rule: AclRule, action: Action, principal: Principal) -> bool:
        return channel_rules.grants(rule, action) and not (
            self._has_denies and self._is_overridden(rule, Permission(action), principal)
        )

    def _covers(self, rule: AclRule, permission: Permission, principal: Principal) -> bool:
        """Returns whether an allowing entry that matches the resource grants the permission."""
        if self._has_denies and self._is_overridden(rule, permission, principal):
            return False
        if permission.action in _DESCRIBING:
            if rule.action in _BLIND_ACTIONS:
                return False
        elif rule.action is Action.READ and permission.action is Action.CONSUME:
            # As in Kafka, `read` on a topic needs a right on the consumer group as well.
            name = permission.subscription
            return name is None or self.allows_group(principal, Action.CONSUME, name)
        elif rule.action not in (permission.action, Action.ADMIN):
            return False
        return permission.via_subscription or rule.subscription in ("", permission.subscription)

    def _is_overridden(self, rule: AclRule, permission: Permission, principal: Principal) -> bool:
        """Returns whether the action is denied on an allowing entry's own resource, the cluster or
        a subscription. The entry then does not allow the action on a topic either."""
        if not rule.topic:
            return self.denies(principal, Permission(permission.action))
        if permission.via_subscription and rule.subscription:
            return self.denies(principal, replace(permission, subscription=rule.subscription))
        return False

    def _indexes_of(self, principal: Principal) -> list[RuleIndex]:
        if self._version != self._catalog.edits:
            self._reset_caches()
        indexes = []
        for name in (principal.name, *principal.groups, *self._common_names):
            if index := self._indexes.get(name) or self._load(name):
                indexes.append(index)
        return indexes

    def _denies_of(self, principal: Principal) -> list[DenyRules]:
        if self._version != self._catalog.edits:
            self._reset_caches()
        if not self._has_denies or principal.is_unrestricted:
            return []
        names = (principal.name, *principal.groups, *self._common_names)
        known = (name for name in names if name in self._indexes or self._load(name))
        return [rules for name in known if (rules := self._denies[name])]

    def _reset_caches(self) -> None:
        self._version = self._catalog.edits
        self._has_denies = self._catalog.has_denies
        self._indexes.clear()
        self._denies.clear()
        self._common_names = (DEFAULT_PRINCIPAL,) if self._load(DEFAULT_PRINCIPAL) else ()

    def _rows_of(self, name: str) -> list[StoredAcl]:
        return self._catalog.acls_matching(name)

    def _load(self, name: str) -> RuleIndex | None:
        """Fills both caches for a principal or group, and returns None if it has no entries."""
        if not (rows := self._rows_of(name)):
            return None
        rows = list(filter(self._applies, rows))
        denies = [row.rule for row in rows if row.rule.is_deny]
        self._denies[name] = DenyRules(self._catalog, denies) if denies else None
        index = RuleIndex([row.rule for row in rows if not row.rule.is_deny])
        self._indexes[name] = index
        return index


class _WithoutRoutes(Authorizer):
    def denies_routed(self, _principal: Principal, _permission: Permission, /) -> bool:
        return False


class PlannedAuthorizer(_WithoutRoutes):
    """Decides as if some entries had been granted and others revoked. It must not admit calls."""

    def __init__(
        self, catalog: TopicCatalog, granted: list[AclRule], revoked: set[AclRule]
    ) -> None:
        super().__init__(catalog, lambda row: row.rule not in revoked)
        self._granted = [StoredAcl(number=0, rule=rule) for rule in granted]

    def _rows_of(self, name: str) -> list[StoredAcl]:
        granted = [
            row
            for row in self._granted
            if names_principal(row.rule.principal, name, is_deny=row.rule.is_deny)
        ]
        return super()._rows_of(name) + granted

    def _reset_caches(self) -> None:
        super()._reset_caches()
        self._has_denies |= any(row.rule.is_deny for row in self._granted)


def _on_served_topic(permission: Permission, topic: str) -> Permission:
    """Returns what a permission on a holding queue needs, which counts as a subscription of its
    topic. A record that is produced straight to it would evade the topic's limits."""
    action = Action.ADMIN if permission.action is Action.PRODUCE else permission.action
    subscription = permission.subscription and HOLDING_SUFFIX
    return replace(permission, action=action, topic=topic, subscription=subscription)
