"""Defines catalog objects: named values with a revision, which protocol adapters keep state in."""

from __future__ import annotations

import re
from dataclasses import dataclass

OBJECTS_MAX = 50_000
OBJECT_BYTES_MAX = 64 << 10
ALL_OBJECTS_BYTES_MAX = 64 << 20

# The broker interprets the values of these kinds itself.
QUEUE_KIND = "queue"
NODE_KIND = "node"
GROUP_KIND = "group"
GROUP_CONFIG_KIND = "group-config"
SCHEDULE_KIND = "schedule"
POLICY_KIND = "policy"
OPERATOR_POLICY_KIND = "operator-policy"
POLICY_KINDS = POLICY_KIND, OPERATOR_POLICY_KIND
MQTT_INBOUND_KIND = "mqtt-inbound"
MQTT_OUTBOUND_KIND = "mqtt-outbound"
VIRTUAL_HOST_KIND = "virtual-host"

GROUP_PREFIX = "_groups/"

# These objects of NODE_KIND belong to no single node.
ALL_NODES = "_cluster/all"  # It holds the settings of all nodes.
REMOTE_STORE_NOTE = "_cluster/remote-store"  # It exists once the remote store is in use.

_KIND = re.compile(r"[a-z0-9._-]{1,64}")


def is_object_kind(kind: str) -> bool:
    return _KIND.fullmatch(kind) is not None


@dataclass(frozen=True, slots=True, kw_only=True)
class ObjectCounters:
    """Holds the next numbers. A revision is never used twice, even after a deletion."""

    next_object: int = 1
    next_revision: int = 1


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredObject:
    """Holds an object, identified by `kind` and `name`. The name has the form of a full topic name.

    The object is deleted with its topic or subscription, if it has one. `request_id` identifies
    the command that wrote this revision.
    """

    number: int
    kind: str
    name: str
    value: bytes
    revision: int
    topic_id: str
    subscription_id: str
    created_at_ms: int
    modified_at_ms: int
    request_id: int
