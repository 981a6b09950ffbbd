"""Applies a cluster's deny entries to the routes in a backup.

A topic that is restored by itself comes without the routes that fed it, and its row has only the
denied sources of the backup's time. The broker's own search therefore runs on the backup's catalog,
with the entries that the cluster has now.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from cluster.controller.model import Counters
from node.api.auth.deny_rules import DenyRules, unreadable_patterns
from node.api.auth.forwards.endpoints import topic_endpoint
from node.api.auth.forwards.index import forwards_of
from node.api.auth.routed_denies import RoutedDenies
from node.base.work.steps import completed
from node.cli.backup.calls import ClusterCatalog
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.catalog_codec import CATALOG_CODEC
from node.store.metadata.denied_sources import merged_sources
from node.store.metadata.topics.model import Topic
from node.v1 import catalog_pb2
from node.v1.backup_pb2 import BackupCatalog


def add_denied_sources(
    topics: Iterable[catalog_pb2.Topic], backup: Iterable[BackupCatalog], target: ClusterCatalog
) -> None:
    """Extends the rows of `topics`, which must still have their names from the backup.

    `backup` yields all parts of the backup's catalog. It is read only if an entry denies `consume`.
    """
    entries = [CATALOG_CODEC.row_of(row) for row in target.rows.acls if row.rule.is_deny]
    denies = [entry.rule for entry in entries]
    if not unreadable_patterns(denies):
        return
    catalog = TopicCatalog()
    catalog.restore([Counters(machine_version=target.machine_version), *_rows(backup), *entries])
    forwards = forwards_of(catalog)
    while forwards.has_work:
        forwards.take_turn()
    routed = RoutedDenies(catalog)
    rules = DenyRules(catalog, denies)
    for topic in topics:
        sources = completed(routed.inherited_sources(rules, topic_endpoint(topic.name)))
        topic.denied_sources[:] = merged_sources(topic.denied_sources, sources)


def _rows(backup: Iterable[BackupCatalog]) -> Iterable[object]:
    """Returns each row that can define a route once, for a catalog without pages or mirrors."""
    rows = {}
    for part in backup:
        for table in part.topics, part.subscriptions, part.objects, part.exchanges, part.bindings:
            for message in table:
                row = CATALOG_CODEC.row_of(message)
                if isinstance(row, Topic):
                    row = replace(row, is_shared=False, mirror=0)
                rows[type(row), row.number] = row
    return rows.values()
