"""Remembers the latest removals of bindings and exchanges, so that a late command undoes none.

A node repeats a command whose reply is lost. Another client may have removed the binding by then,
and the repeat would add it again. The command therefore names the catalog version that its proposer
has seen. If the binding was removed after that version, it existed during the proposer's call, so
the call can succeed without a change.

Removals need no such check, because they name rows by numbers that are never used again.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from hashlib import blake2b

from cluster import features
from cluster.controller.commands import CatalogReply
from node.store.metadata.refusals import stale
from node.store.metadata.routing.commands import TopologyChanged
from node.store.metadata.routing.model import (
    REMOVALS_KEPT_MAX,
    RemovedRoutes,
    StoredBinding,
    StoredExchange,
)
from node.store.metadata.routing.tables import RoutingTables

Route = StoredBinding | StoredExchange


def record_removal(tables: RoutingTables, rows: Iterable[Route]) -> None:
    """Records all that the current command removes."""
    if tables.counters.machine_version < features.REMOVED_ROUTES:
        return
    if digests := sorted(set(map(_digest, rows))):
        tables.put(RemovedRoutes(number=tables.version + 1, digests=tuple(digests)))


def reply_if_overtaken(
    tables: RoutingTables, missing: Collection[Route], seen_version: int
) -> CatalogReply | None:
    """Returns None unless a row that a command would add may have been removed after the version
    that its proposer has seen. Older releases name no version, which is 0."""
    if not missing or not seen_version:
        return None
    later = [row for row in tables.removed_routes.values() if row.number > seen_version]
    if len(later) == REMOVALS_KEPT_MAX:
        return stale("too much has been removed meanwhile")
    wanted = set(map(_digest, missing))
    removed = {digest for row in later for digest in wanted.intersection(row.digests)}
    if removed == wanted:
        return TopologyChanged(count=0)
    # The command adds all of its rows or none, so its proposer has to decide again.
    return stale("a binding was removed meanwhile") if removed else None


def _digest(row: Route) -> int:
    fields = row.identity if isinstance(row, StoredBinding) else (row.namespace, row.name)
    digest = blake2b(digest_size=8)
    for field in fields:
        data = field.encode() if isinstance(field, str) else field
        digest.update(len(data).to_bytes(4))
        digest.update(data)
    return int.from_bytes(digest.digest())
