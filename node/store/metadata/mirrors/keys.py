"""Names the rows that a mirror copies, in a way that both clusters understand.

A key is a JSON list: the kind of row, and the values that identify it. Ids are the source's.
"""

from __future__ import annotations

import json
from typing import Any

from node.store.metadata.objects.model import NODE_KIND, QUEUE_KIND, StoredObject
from node.store.metadata.routing.model import StoredBinding, StoredExchange
from node.store.metadata.routing.tables import RoutingTables
from node.store.metadata.security.model import (
    AclRule,
    Action,
    StoredAcl,
    StoredQuota,
    StoredToken,
    StoredUser,
)
from node.store.metadata.topics.model import NamedProducer, Subscription, Topic

TOPIC, SUBSCRIPTION, BINDING = "topic", "subscription", "binding"
_SUBSCRIPTION_IN_BINDING = 5

SecurityRow = StoredUser | StoredToken | StoredAcl | StoredQuota


def key(*parts: str | int) -> str:
    return json.dumps(parts, separators=(",", ":"))


def parts_of(row_key: str) -> list[Any]:
    """Raises ValueError."""
    if not isinstance(parts := json.loads(row_key), list) or len(parts) < 2:
        raise ValueError(f"not the key of a row: {row_key[:100]!r}")
    return parts


def key_of(row: object) -> str | None:
    """Returns None for a kind of row that is never copied."""
    match row:
        case Topic():
            return key(TOPIC, row.topic_id)
        case Subscription():
            return key(SUBSCRIPTION, row.subscription_id)
        case StoredObject():
            return key("object", row.kind, row.name)
        case StoredExchange():
            return key("exchange", row.namespace, row.name)
        case StoredBinding():
            ends = row.source, row.destination, row.queue_key, row.subscription_id
            return key(BINDING, row.namespace, *ends, row.routing_key, row.arguments.hex())
        case NamedProducer():
            return key("producer", row.name)
        case StoredUser():
            return key("user", row.name)
        case StoredToken():
            return key("token", row.token_id)
        case StoredAcl(rule=rule):
            return key(
                "deny" if rule.is_deny else "acl",
                rule.principal,
                int(rule.action),
                rule.topic,
                rule.subscription,
            )
        case StoredQuota():
            return key("quota", row.principal, row.namespace)
    return None


def is_definition(row: object) -> bool:
    """Returns whether mirrors copy the row although it belongs to no topic."""
    if isinstance(row, StoredObject):
        return not row.topic_id and row.kind not in (QUEUE_KIND, NODE_KIND)
    if isinstance(row, StoredBinding):
        return not row.queue_key
    return isinstance(row, StoredExchange | NamedProducer | SecurityRow)


def page_name(row: object) -> bytes:
    return (key_of(row) or "").encode()


def principal_of(row: object) -> str:
    """Returns whose token, ACL entry or quota this is, and an empty string for other rows."""
    match row:
        case StoredToken(user=user) | StoredQuota(principal=user):
            return user
        case StoredAcl():
            return row.rule.principal
    return ""


def find(tables: RoutingTables, parts: list[Any]) -> Any:
    """Returns the row with the parts of a key, or None. It ignores a binding's subscription."""
    match parts:
        case "topic", topic_id:
            return tables.topic_by_id(topic_id)
        case "subscription", subscription_id:
            return tables.subscription_by_id(subscription_id)
        case "object", kind, name:
            return tables.objects.get((kind, name))
        case "exchange", namespace, name:
            return row if (row := tables.exchange(namespace, name)) and row.number else None
        case "binding", namespace, source, destination, queue, _, routing_key, arguments:
            identity = namespace, source, destination, queue, routing_key, bytes.fromhex(arguments)
            return tables.binding_by_identity.get(identity)
        case "producer", name:
            return tables.producer(name)
        case "user", name:
            return tables.users.get(name)
        case "token", token_id:
            return tables.tokens.get(token_id)
        case ("acl" | "deny") as kind, principal, action, topic, part:
            rule = AclRule(
                principal=principal,
                action=Action(action),
                topic=topic,
                subscription=part,
                is_deny=kind == "deny",
            )
            return tables.acls.get(rule)
        case "quota", principal, namespace:
            return tables.quotas.get((principal, namespace))
    return None


def label_of(row_key: str, row: object) -> tuple[str, str]:
    """Returns the kind and the name by which operators know a row."""
    kind, *rest = parts_of(row_key)
    if isinstance(row, StoredAcl):
        rest[1] = row.rule.action.name.lower()
    if isinstance(row, Topic | Subscription | StoredObject):
        return row.kind if isinstance(row, StoredObject) else kind, row.name
    return kind, " ".join(filter(None, map(str, rest[:4])))


def bound_subscription(parts: list[Any]) -> str:
    """Returns the subscription id in the key of a binding."""
    return str(parts[_SUBSCRIPTION_IN_BINDING])
