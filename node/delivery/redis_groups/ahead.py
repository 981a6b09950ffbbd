"""Lets a read take the entries of an XADD that is still replicating, which saves a Raft round."""

from __future__ import annotations

from math import inf

from cluster import features
from node.delivery.queue.leader.queue_leader import QueueLeader
from node.delivery.queue.scheduling.classification import needs_classification
from node.delivery.redis_groups.window import READ_BYTES, count_readable
from node.store.replica.local import LocalReplica, ProposedEntries
from node.v1 import pending_pb2 as pb


def count_expected(
    local: LocalReplica, leader: QueueLeader, min_idle_ms: int | None
) -> tuple[int, float]:
    """Works like `count_readable`, but includes the entries that a read can take ahead."""
    if (adding := _readable_ahead(local, leader)) is not None:
        return adding.append.record_count, inf
    return count_readable(leader, min_idle_ms)


def add_entries_ahead(local: LocalReplica, leader: QueueLeader, window: pb.ReadWindow) -> None:
    if (adding := _readable_ahead(local, leader)) is not None:
        ahead = window.ahead
        ahead.writer, ahead.entry_index = adding.writer, adding.index
        ahead.first_offset = leader.queue.cursor


def _readable_ahead(local: LocalReplica, leader: QueueLeader) -> ProposedEntries | None:
    """Returns the XADD in flight if its entries are plain and the next that the group reads."""
    adding, machine, queue = local.adding, local.store.machine, leader.queue
    if adding is None or adding.index <= machine.applied_index:
        return None
    append = adding.append
    is_next = not queue.waiting and queue.cursor == machine.stable_offset == machine.next_offset
    is_readable = (
        is_next
        and machine.machine_version >= features.GRANT_TERMS
        and len(append.batch) <= READ_BYTES
        and not needs_classification(append.features, leader.settings())
        and not leader.scheduler.groups.may_be_in(append)
    )
    return adding if is_readable else None
