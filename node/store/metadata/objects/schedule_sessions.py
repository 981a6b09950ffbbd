"""Finds the transaction sessions that a coordinator must keep because a schedule needs them.

A *session* is a row of a transaction coordinator, which remembers how its last transaction ended. A
schedule publishes through a session of its own. One that was created within a transaction also
*awaits* the session of that transaction, and takes effect only if it commits.
"""

from __future__ import annotations

from google.protobuf.message import DecodeError

from node.store.metadata.objects.model import SCHEDULE_KIND, StoredObject
from node.store.metadata.topics.tables import TopicTables
from node.v1.schedules_pb2 import StoredSchedule

# The coordinator treats such a key as a session. Those of clients contain a second `~`.
_PREFIX = "~schedule "
# A session whose transaction creates schedules has a name that begins with this.
CREATING_PREFIX = "schedules-"


def schedule_session(row: StoredObject) -> str:
    """Returns the key of a schedule's own session. It changes if the schedule is created again."""
    return f"{_PREFIX}{row.name} {row.number} {row.created_at_ms}"


def serves_schedule(catalog: TopicTables, key: str) -> bool:
    """Returns whether a schedule may still ask this session how its last transaction ended."""
    if not key.startswith(_PREFIX) or key.count("~") > 1:
        return False
    _, name, _, created_at_ms = key.split()
    row = catalog.object_by_name(SCHEDULE_KIND, name)
    is_catalog_behind = catalog.counters.wall_ms <= int(created_at_ms)
    return is_catalog_behind or (row is not None and schedule_session(row) == key)


def may_be_awaited(key: str) -> bool:
    """Returns whether the transactions of this session can create schedules."""
    return f"~{CREATING_PREFIX}" in key


def awaited_sessions(catalog: TopicTables) -> set[str]:
    """Returns the keys of the sessions that pending schedules name."""
    return {awaited_session(row.value) for row in catalog.objects_of(SCHEDULE_KIND)}


def awaited_session(value: bytes) -> str:
    """Returns the key of the session that a stored schedule awaits, or "" if it is in effect."""
    try:
        return StoredSchedule.FromString(value).awaited_session
    except DecodeError:  # A restore can store an unchecked value.
        return ""
