"""Finds the records that a removal with ACKED must spare for subscriptions other than queues.

The leader does this, because the machine cannot know which stream subscriptions have been deleted,
or which subscriptions have no state in the partition yet.
"""

from __future__ import annotations

from itertools import filterfalse

from cluster import features
from node.store.metadata.partition_router import PartitionRouter
from node.store.replica.local import LocalReplica
from node.v1.entries_pb2 import EntryChange
from node.v1.pending_pb2 import GroupChange


def add_needed_offset(
    router: PartitionRouter, local: LocalReplica, change: EntryChange | GroupChange
) -> None:
    """Sets `needed_from` to the position of the slowest such subscription, if there is one."""
    catalog, machine = router.catalog, local.store.machine
    if machine.machine_version < features.ACKED_BY_ALL:
        return
    positions = {name: known.position for name, known in machine.positions.items()}
    for row in catalog.subscriptions_of(local.topic):
        if row.subscription_id not in positions and machine.queues.get(row.subscription_id) is None:
            change.needed_from = 0
            return
    slowest_first = sorted(positions, key=positions.__getitem__)
    if (slowest := next(filterfalse(catalog.is_deleted, slowest_first), None)) is not None:
        change.needed_from = machine.done_below(slowest)
