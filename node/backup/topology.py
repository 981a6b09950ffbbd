"""Selects the exchanges and bindings that a backup keeps, and those that a restore brings back."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from node.metadata.routing_model import PREDECLARED
from node.v1.backup_pb2 import BackupCatalog
from node.v1.routing_pb2 import StoredBinding, StoredExchange


def durable_topology(
    catalog: BackupCatalog, subscription_ids: Collection[str]
) -> tuple[list[StoredExchange], list[StoredBinding]]:
    """Returns the durable exchanges, and their bindings to each other and to these queues."""
    exchanges = [row for row in catalog.exchanges if row.is_durable]
    names = {(row.namespace, row.name) for row in exchanges}

    def is_kept(namespace: str, exchange: str) -> bool:
        return exchange in PREDECLARED or (namespace, exchange) in names

    def has_destination(row: StoredBinding) -> bool:
        if not row.queue_key:
            return is_kept(row.namespace, row.destination)
        return bool(row.subscription_id) and row.subscription_id in subscription_ids

    return exchanges, [
        row
        for row in catalog.bindings
        if is_kept(row.namespace, row.source) and has_destination(row)
    ]


def restored_bindings(
    catalog: BackupCatalog, subscription_ids: Mapping[str, str], *, includes_exchanges: bool
) -> list[StoredBinding]:
    """Returns the bindings to these queues with their new ids, and perhaps those to exchanges."""
    rows = []
    for row in catalog.bindings:
        if row.subscription_id in subscription_ids:
            row.subscription_id = subscription_ids[row.subscription_id]
        elif row.queue_key or not includes_exchanges:
            continue
        rows.append(row)
    return rows
