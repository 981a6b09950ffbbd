"""Encodes the keys by which a standby and its source refer to a row of the catalog.

A key is a JSON list: the tag of the row's kind, and the values of its key fields (see kinds.py).
Any ids in it are those of the source.
"""

from __future__ import annotations

import json
from typing import Any

from node.store.metadata import kinds
from node.store.metadata.objects.model import StoredObject
from node.store.metadata.routing.tables import RoutingTables
from node.store.metadata.security.model import StoredAcl
from node.store.metadata.topics.model import Subscription, Topic

TOPIC = kinds.TOPIC.tag
SUBSCRIPTION = kinds.SUBSCRIPTION.tag


def key(*parts: str | int) -> str:
    return json.dumps(parts, separators=(",", ":"))


def parts_of(row_key: str) -> list[Any]:
    """Decodes a key. Raises ValueError."""
    parts = json.loads(row_key)
    if not isinstance(parts, list) or len(parts) < 2:
        raise ValueError(f"not the key of a row: {row_key[:100]!r}")
    return parts


def key_of(row: object) -> str | None:
    """Returns a row's key, or None for a kind of row that is never copied."""
    if type(row) not in kinds.BY_TYPE:
        return None
    kind = kinds.kind_of(row)
    return key(kind.tag, *kind.key_values(row))


def page_name(row: object) -> bytes:
    return (key_of(row) or "").encode()


def find(tables: RoutingTables, parts: list[Any]) -> Any:
    """Returns the row with the parts of a key, or None. It ignores a binding's subscription."""
    tag, *values = parts
    kind = kinds.BY_TAG.get(str(tag))
    if kind is None or len(values) != len(kind.key_fields):
        return None
    return kind.find(tables, *values)


def label_of(row_key: str, row: object) -> tuple[str, str]:
    """Returns the kind and the name by which operators know a row."""
    kind, *rest = parts_of(row_key)
    if isinstance(row, StoredAcl):
        rest[1] = row.rule.action.name.lower()  # The key has the action as a number.
    if isinstance(row, StoredObject):
        return row.kind, row.name
    if isinstance(row, Topic | Subscription):
        return kind, row.name
    # Only a binding has more than four fields, and the first four name its two ends.
    return kind, " ".join(filter(None, map(str, rest[:4])))


def bound_subscription(parts: list[Any]) -> str:
    """Returns the subscription id in the key of a binding."""
    return str(parts[1 + kinds.BINDING.key_fields.index("subscription_id")])
