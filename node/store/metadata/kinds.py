"""Declares each kind of catalog row that backups and mirrors carry to another cluster.

A declaration says how a row is identified in both clusters, which rows it depends on, which mirrors
select it, how many may be imported, and how it is removed. A *definition* is a row that belongs to
no topic, such as a user or a policy.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from operator import attrgetter
from typing import Any

from cluster import features
from node.store.metadata.mirrors.selection import Selection
from node.store.metadata.objects import model as objects
from node.store.metadata.routing.model import StoredBinding, StoredExchange
from node.store.metadata.routing.tables import RoutingTables
from node.store.metadata.security import model as security
from node.store.metadata.security.apply import remove_user
from node.store.metadata.security.commands import RemoveUser
from node.store.metadata.topics import model as topics
from node.store.metadata.topics.apply import delete_subscription
from node.store.metadata.topics.commands import DeleteSubscription

SecurityRow = security.StoredUser | security.StoredToken | security.StoredAcl | security.StoredQuota


@dataclass(frozen=True, slots=True, kw_only=True)
class RowKind:
    """Describes one kind of row. `tag`, `table` and `key_fields` are stored, and never change."""

    row_type: type[Any]
    # This names the kind in the keys of a mirror and in the inventory of a backup.
    tag: str
    # This is the field of BackupCatalog that holds the rows.
    table: str
    # These attributes identify a row. `find` takes the tables and their values.
    key_fields: tuple[str, ...]
    find: Callable[..., Any]
    is_definition: Callable[[Any], bool] = lambda _row: True
    # A mirror copies a row if it selects the row and all its parents. A missing parent is None.
    is_selected: Callable[[Selection, Any], bool]
    parents: Callable[[RoutingTables, Any], Iterable[object]] = lambda _tables, _row: ()
    # These rows are sent before the row if they are selected, but it is also copied without them.
    references: Callable[[RoutingTables, Any], Iterable[object]] = lambda _tables, _row: ()
    # This returns the principal to whom a token, an ACL entry or a quota belongs.
    principal: Callable[[Any], str] = lambda _row: ""
    # The most rows that an import may leave, and their plural noun for the error message. A kind
    # without a limit is imported through the command that creates it, which has checks of its own.
    limit: tuple[int, str] | None = None
    remove: Callable[[RoutingTables, Any], object] = lambda tables, row: tables.drop(row)

    def key_values(self, row: object) -> list[Any]:
        """Returns the values that identify the row, with bytes in hexadecimal."""
        values = [attrgetter(name)(row) for name in self.key_fields]
        return [value.hex() if isinstance(value, bytes) else value for value in values]


# --- topics and what belongs to them -------------------------------------------------------------

TOPIC = RowKind(
    row_type=topics.Topic,
    tag="topic",
    table="topics",
    key_fields=("topic_id",),
    find=RoutingTables.topic_by_id,
    is_definition=lambda _row: False,
    is_selected=Selection.has_topic,
)
SUBSCRIPTION = RowKind(
    row_type=topics.Subscription,
    tag="subscription",
    table="subscriptions",
    key_fields=("subscription_id",),
    find=RoutingTables.subscription_by_id,
    is_definition=lambda _row: False,
    is_selected=lambda _selection, _row: True,
    parents=lambda tables, row: [tables.topic(row.topic)],
    remove=lambda tables, row: delete_subscription(
        tables, DeleteSubscription(subscription_id=row.subscription_id)
    ),
)
PRODUCER = RowKind(
    row_type=topics.NamedProducer,
    tag="producer",
    table="producers",
    key_fields=("name",),
    find=RoutingTables.producer,
    is_selected=lambda selection, row: selection.has_namespace(topics.namespace_of(row.name)),
    limit=(topics.NAMED_PRODUCERS_MAX, "named producers"),
)


def _is_object_definition(row: objects.StoredObject) -> bool:
    """Excludes what never leaves its cluster: the objects of nodes, and the queues without a topic,
    which exist only in the memory of a node."""
    return not row.topic_id and row.kind not in (objects.QUEUE_KIND, objects.NODE_KIND)


def _is_object_selected(selection: Selection, row: objects.StoredObject) -> bool:
    if _is_object_definition(row):
        return selection.has_namespace(topics.namespace_of(row.name))
    return bool(row.topic_id)


def _object_parents(tables: RoutingTables, row: objects.StoredObject) -> Iterator[object]:
    if row.subscription_id:
        yield tables.subscription_by_id(row.subscription_id)
    elif row.topic_id:
        yield tables.topic_by_id(row.topic_id)


def _object_references(tables: RoutingTables, row: objects.StoredObject) -> Iterator[object]:
    if row.kind == objects.GROUP_KIND:
        yield tables.object_by_name(objects.GROUP_CONFIG_KIND, row.name)


OBJECT = RowKind(
    row_type=objects.StoredObject,
    tag="object",
    table="objects",
    key_fields=("kind", "name"),
    find=lambda tables, *key: tables.objects.get(key),
    is_definition=_is_object_definition,
    is_selected=_is_object_selected,
    parents=_object_parents,
    references=_object_references,
)

# --- routing -------------------------------------------------------------------------------------


def _find_exchange(tables: RoutingTables, namespace: str, name: str) -> StoredExchange | None:
    """Returns None for a predeclared exchange, which has no row."""
    row = tables.exchange(namespace, name)
    return row if row is not None and row.number else None


def _find_binding(tables: RoutingTables, *key: str) -> StoredBinding | None:
    """Ignores the id of the subscription, which differs between clusters."""
    namespace, source, destination, queue, _subscription_id, routing_key, arguments = key
    identity = namespace, source, destination, queue, routing_key, bytes.fromhex(arguments)
    return tables.binding_by_identity.get(identity)


def _is_binding_definition(row: StoredBinding) -> bool:
    return not row.queue_key or row.outlives_queue


def _binding_parents(tables: RoutingTables, row: StoredBinding) -> list[object]:
    return [] if _is_binding_definition(row) else [tables.subscription_by_id(row.subscription_id)]


def _binding_references(tables: RoutingTables, row: StoredBinding) -> list[object]:
    source = _find_exchange(tables, row.namespace, row.source)
    if row.queue_key:
        return [tables.objects.get((objects.QUEUE_KIND, row.queue_key)), source]
    return [source, _find_exchange(tables, row.namespace, row.destination)]


EXCHANGE = RowKind(
    row_type=StoredExchange,
    tag="exchange",
    table="exchanges",
    key_fields=("namespace", "name"),
    find=_find_exchange,
    is_selected=lambda selection, row: selection.has_namespace(row.namespace),
)
_BINDING_ENDS = "source", "destination", "queue_key", "subscription_id"
BINDING = RowKind(
    row_type=StoredBinding,
    tag="binding",
    table="bindings",
    key_fields=("namespace", *_BINDING_ENDS, "routing_key", "arguments"),
    find=_find_binding,
    is_definition=_is_binding_definition,
    is_selected=EXCHANGE.is_selected,
    parents=_binding_parents,
    references=_binding_references,
)

# --- security ------------------------------------------------------------------------------------


def _owning_user(tables: RoutingTables, row: object) -> list[object]:
    user = tables.users.get(principal_of(row))
    return [] if user is None else [user]


def _remove_user(tables: RoutingTables, row: security.StoredUser) -> None:
    """Removes a user with its tokens and rights, which the next user of that name would inherit."""
    if tables.counters.machine_version >= features.CONFINED_COPIES:
        remove_user(tables, RemoveUser(number=row.number))
    else:
        tables.drop(row)


def _find_acl(tables: RoutingTables, *key: Any, is_deny: bool = False) -> object:
    principal, action, topic, subscription = key
    rule = security.AclRule(
        principal=principal,
        action=security.Action(action),
        topic=topic,
        subscription=subscription,
        is_deny=is_deny,
    )
    return tables.acls.get(rule)


_security_kind = partial(
    RowKind, is_selected=lambda selection, _row: selection.includes_security, parents=_owning_user
)
USER = _security_kind(
    row_type=security.StoredUser,
    tag="user",
    table="users",
    key_fields=("name",),
    find=lambda tables, name: tables.users.get(name),
    limit=(security.USERS_MAX, "users"),
    remove=_remove_user,
)
TOKEN = _security_kind(
    row_type=security.StoredToken,
    tag="token",
    table="tokens",
    key_fields=("token_id",),
    find=lambda tables, token_id: tables.tokens.get(token_id),
    principal=attrgetter("user"),
    limit=(security.TOKENS_MAX, "tokens"),
)
ACL = _security_kind(
    row_type=security.StoredAcl,
    tag="acl",
    table="acls",
    key_fields=("rule.principal", "rule.action", "rule.topic", "rule.subscription"),
    find=_find_acl,
    principal=attrgetter("rule.principal"),
    limit=(security.ACLS_MAX, "ACL entries"),
)
# Deny entries share the table of the other ACL entries, and differ only in their tag.
DENY = replace(ACL, tag="deny", find=partial(_find_acl, is_deny=True))
QUOTA = _security_kind(
    row_type=security.StoredQuota,
    tag="quota",
    table="quotas",
    key_fields=("principal", "namespace"),
    find=lambda tables, *key: tables.quotas.get(key),
    principal=attrgetter("principal"),
    limit=(security.QUOTAS_MAX, "quotas"),
)

# Each kind follows those that it refers to. A standby stores its place in this order while it lists
# its source, so new kinds go at the end.
KINDS = TOPIC, SUBSCRIPTION, OBJECT, EXCHANGE, BINDING, PRODUCER, USER, TOKEN, ACL, QUOTA
BY_TAG = {kind.tag: kind for kind in (*KINDS, DENY)}
BY_TABLE = {kind.table: kind for kind in KINDS}
BY_TYPE = {kind.row_type: kind for kind in KINDS}


def kind_of(row: object) -> RowKind:
    """Returns the kind of a row whose type is in BY_TYPE."""
    is_deny = isinstance(row, security.StoredAcl) and row.rule.is_deny
    return DENY if is_deny else BY_TYPE[type(row)]


def find_local(tables: RoutingTables, row: object) -> Any:
    """Returns this catalog's row with the same key as a row of another cluster, or None."""
    kind = kind_of(row)
    return kind.find(tables, *kind.key_values(row))


def is_definition(row: object) -> bool:
    """Returns whether backups and mirrors carry the row although it belongs to no topic."""
    return type(row) in BY_TYPE and BY_TYPE[type(row)].is_definition(row)


def principal_of(row: object) -> str:
    """Returns whose token, ACL entry or quota this is, and an empty string for other kinds."""
    return kind_of(row).principal(row)
