"""Confines mirrored ACL entries to mirrored resources, until the mirror is promoted.

A standby cluster copies topics and ACL entries from its source through mirrors. It can also have
*local* resources, which no mirror has copied, and a grant made on the source must not open those.
`_applies` decides whether an entry counts for a resource.
"""

from __future__ import annotations

from functools import partial

from node.api.auth.authorizer import Authorizer
from node.api.auth.permissions import Action, Permission, Principal
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.copies import former_names
from node.store.metadata.mirrors.selection import selection_of
from node.store.metadata.objects.group_records import object_name
from node.store.metadata.objects.model import GROUP_KIND, QUEUE_KIND
from node.store.metadata.routing.model import StoredExchange
from node.store.metadata.security.model import MQTT_TOPIC_PREFIX, StoredAcl
from node.store.metadata.topics.model import RETAINED_TOPIC
from node.store.metadata.topics.names import unescape

_DESCRIBING = Action.DESCRIBE, Action.DESCRIBE_CONFIGS
_LOCAL: object = None  # in place of a catalog row, for a resource that no mirror has copied


class StandbyAuthorizer(Authorizer):
    """Delegates each decision to an Authorizer with only the entries that apply to the resource.

    The source's administrators must be able to promote the standby, so `admin` on the cluster
    applies everywhere, and so do the deny entries that limit them.
    """

    def __init__(self, catalog: TopicCatalog) -> None:
        super().__init__(catalog)
        self._all = Authorizer(catalog)  # uses every entry
        # By the numbers of the mirrors that copy a resource. The empty set means a local resource.
        self._by_mirrors: dict[frozenset[int], Authorizer] = {}
        self._edits = -1  # the catalog's `edits` at which `_is_confining` last reset the cache
        self._has_mirrored_entries = False

    def allows(self, principal: Principal, permission: Permission) -> bool:
        if principal.is_unrestricted or not self._is_confining():
            return self._all.allows(principal, permission)
        is_allowed = self._for_permission(permission).allows(principal, permission)
        return is_allowed and not self.denies(principal, permission)

    def denies(self, principal: Principal, permission: Permission) -> bool:
        """Returns whether a deny entry matches the permission and counts for its resource."""
        is_denied = self._all.denies(principal, permission)
        if not is_denied or not self._is_confining():
            return is_denied
        topic = self._catalog.topic_by_name(permission.topic or "")
        if topic is not None and former_names(topic.name, topic.former_names):
            return True  # A set-aside or restored topic may hold the records of any mirror.
        # An effect can concern another resource, for which other entries count.
        if any(self.denies(principal, effect) for effect in permission.effects):
            return True
        return self._for_permission(permission).denies(principal, permission)

    def allows_group(self, principal: Principal, action: Action, key: str) -> bool:
        return self._for_group(key).allows_group(principal, action, key)

    def denies_group(self, principal: Principal, action: Action, key: str) -> bool:
        return self._for_group(key).denies_group(principal, action, key)

    def is_user_of(self, principal: Principal, namespace: str) -> bool:
        return self._for_row(_LOCAL).is_user_of(principal, namespace)

    def is_mqtt_user_of(self, principal: Principal, namespace: str) -> bool:
        authorizers = self._all, self._for_row(_LOCAL)
        return any(authorizer.is_mqtt_user_of(principal, namespace) for authorizer in authorizers)

    def _is_confining(self) -> bool:
        """Returns whether any unpromoted mirror copies ACL entries, and refreshes the cache."""
        if self._edits != self._catalog.edits:
            self._edits = self._catalog.edits
            self._by_mirrors.clear()
            self._has_mirrored_entries = any(
                mirror.is_unpromoted and selection_of(mirror.config).includes_security
                for mirror in self._catalog.mirrors.values()
            )
        return self._has_mirrored_entries

    def _for_permission(self, permission: Permission) -> Authorizer:
        """Returns an authorizer with the entries that count for the permission's resource."""
        if (channel := permission.channel) is not None:
            # MQTT topics and Redis channels have no rows. An MQTT subscriber gets retained
            # messages, so the topic that stores those decides for it.
            reads_mqtt = channel.prefix == MQTT_TOPIC_PREFIX and permission.action != Action.PRODUCE
            retained = self._catalog.topic_by_name(f"{channel.namespace}/{RETAINED_TOPIC}")
            return self._for_row(retained if reads_mqtt else _LOCAL)
        if permission.topic is None:
            # The source's operators may inspect and administer this cluster too.
            is_operating = permission.action in (Action.ADMIN, *_DESCRIBING)
            return self._all if is_operating else self._for_row(_LOCAL)
        row = self._resource(permission.topic)
        if isinstance(row, StoredExchange) and permission.action not in _DESCRIBING:
            return self._for_row(_LOCAL)  # Even a mirrored exchange routes only to local queues.
        is_pattern = permission.topic.endswith("*")
        is_reading = permission.action is Action.CONSUME and not is_pattern
        if row is None and (is_reading or permission.action in _DESCRIBING):
            return self._all  # The mirror may be about to copy it.
        return self._for_row(row)

    def _resource(self, name: str) -> object:
        """Returns the catalog row of the topic, queue or exchange with this name, or None."""
        catalog = self._catalog
        if (topic := catalog.topic_by_name(name)) is not None:
            return topic
        if (queue := catalog.object_by_name(QUEUE_KIND, name)) is not None:
            return catalog.topic_by_id(queue.topic_id) or queue
        namespace, _, escaped = name.partition("/")
        return catalog.exchange(namespace, unescape(escaped) or escaped)

    def _for_group(self, key: str) -> Authorizer:
        return self._for_row(self._catalog.object_by_name(GROUP_KIND, object_name(key)))

    def _for_row(self, row: object) -> Authorizer:
        """Returns an authorizer with the entries that count for a catalog row, or for _LOCAL."""
        if not self._is_confining():
            return self._all
        mirrors = frozenset(one.number for one in self._catalog.mirrors_of(row))
        if mirrors not in self._by_mirrors:
            applies = partial(_applies, self._catalog, mirrors)
            self._by_mirrors[mirrors] = Authorizer(self._catalog, applies)
        return self._by_mirrors[mirrors]


def _applies(catalog: TopicCatalog, mirrors: frozenset[int], entry: StoredAcl) -> bool:
    """Returns whether an entry applies to a resource that these mirrors copy. One of several
    mirrors of a source may copy the rights for all of them."""
    entry_sources = {mirror.peer_cluster_id for mirror in catalog.mirrors_of(entry)}
    if not entry_sources:  # The entry was made on this cluster.
        return True
    if any(catalog.mirrors[number].peer_cluster_id in entry_sources for number in mirrors):
        return True
    if entry.rule.is_deny:  # It applies everywhere if its user is mirrored too.
        return bool(catalog.mirrors_of(catalog.users.get(entry.rule.principal)))
    is_on_cluster = not entry.rule.topic
    return entry.rule.action is Action.ADMIN and is_on_cluster
