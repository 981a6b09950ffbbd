"""Names the coordinator's row in which a schedule runs its transactions."""

from __future__ import annotations

from node.metadata.objects.model import SCHEDULE_KIND, StoredObject
from node.metadata.topics.tables import TopicTables

# The coordinator treats such a key as a session. Those of clients contain a second `~`.
_PREFIX = "~schedule "


def schedule_session(row: StoredObject) -> str:
    """A schedule that is created again or restored gets another key."""
    return f"{_PREFIX}{row.name} {row.number} {row.created_at_ms}"


def serves_schedule(catalog: TopicTables, key: str) -> bool:
    """Returns whether a schedule may still ask this session how its last transaction ended."""
    if not key.startswith(_PREFIX) or key.count("~") > 1:
        return False
    _, name, _, created_at_ms = key.split()
    row = catalog.object_by_name(SCHEDULE_KIND, name)
    is_catalog_behind = catalog.counters.wall_ms <= int(created_at_ms)
    return is_catalog_behind or (row is not None and schedule_session(row) == key)
