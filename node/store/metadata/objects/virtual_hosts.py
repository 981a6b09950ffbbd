"""Reads the settings that a namespace has as a virtual host of RabbitMQ."""

from __future__ import annotations

from contextlib import suppress

from google.protobuf.message import DecodeError

from cluster import features
from node.store.metadata.objects.model import VIRTUAL_HOST_KIND, StoredObject
from node.store.metadata.topics.model import namespace_of
from node.store.metadata.topics.tables import TopicTables
from node.v1.virtual_hosts_pb2 import VirtualHost


def host_key(namespace: str) -> str:
    return f"{namespace}/settings"


def host_row(tables: TopicTables, namespace: str) -> StoredObject | None:
    return tables.object_by_name(VIRTUAL_HOST_KIND, host_key(namespace))


def host_of(row: StoredObject) -> VirtualHost:
    host = VirtualHost()
    with suppress(DecodeError):  # A restore or a mirror can store an unchecked value.
        host = VirtualHost.FromString(row.value)
    host.namespace = namespace_of(row.name)
    return host


def host_in_force(tables: TopicTables, namespace: str) -> VirtualHost | None:
    """Returns the settings that apply to a namespace, if any. Those that a mirror has copied apply
    only after its promotion."""
    if not tables.count_objects(VIRTUAL_HOST_KIND):
        return None
    row = host_row(tables, namespace)
    if row is None or tables.counters.machine_version < features.VIRTUAL_HOSTS:
        return None
    return None if tables.mirrors_of(row) else host_of(row)
