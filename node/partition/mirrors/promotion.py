"""Applies Promote, which turns a mirror's read-only copy into a writable partition.

A copy knows its subscriptions and producers by the ids of the source cluster. The promotion
replaces those with the ids of this cluster, and records where the two logs have forked.
"""

from __future__ import annotations

from cluster import features
from node.partition import commands as c
from node.partition import succession
from node.partition.fence import SlotMapFence
from node.partition.mirrors import copying, undoing
from node.partition.mirrors.table import MirrorTable, Role
from node.partition.partition import Partition
from node.partition.queues.idle_marks import IdleMarks


def promote(machine: Partition, command: c.Promote) -> c.Outcome:
    """Promotes the copy. It aborts the open transactions, so end those that must commit first."""
    mirror = machine.mirror
    stale_segments = machine.segment_names()
    forked_offset = mirror.copy_offset if mirror.copy_index else machine.next_offset
    forked_offset = machine.transactions.stable_offset(forked_offset)  # The source may commit them.
    effects = copying.abandon(machine)
    if command.is_forced:
        undoing.undo(machine)

    # Map the source's ids to those of this cluster.
    ids = dict(zip(command.old_ids, command.new_ids, strict=True))
    kept_producers = range(command.first_producer_id, command.end_producer_id)
    producer_ids = {
        old_id: old_id for old_id, _ in machine.producers.items() if old_id in kept_producers
    }
    producer_ids.update(zip(command.old_producer_ids, command.new_producer_ids, strict=True))
    former_ids = {}
    if machine.redrives.has_returned:  # Redriven batches keep naming their queue by its old id.
        former_ids = {queue.subscription_id: queue.subscription_id for queue in machine.queues}
        former_ids.update(mirror.former_ids)
    origins = machine.origins.renamed(ids if command.keeps_origins else {})

    # End what was under way at the source, and switch to the new ids.
    succession.abort_open_transactions(machine)
    departing = machine.redrives.departing
    succession.take_ids(machine, ids, producer_ids)
    if command.machine_version >= features.ARRIVALS:
        # After a forced recovery of the source, receivers may know these numbers as other letters.
        is_recovered = mirror.recoveries > 0
        machine.redrives.continue_promoted(None if is_recovered else departing, ids)
        for queue in machine.queues:
            queue.dead_letters.skip_numbers(includes_pending=is_recovered)
        machine.failures.skip_numbers(includes_pending=is_recovered)
    machine.origins = origins
    origins.imported(machine.machine_version, machine.next_offset)
    machine.fence = SlotMapFence()
    machine.idle_marks = IdleMarks()
    # These Redis changes have the source's log indexes, and must count as older than any new one.
    for writer, change in list(machine.entries.writers.items()):
        machine.entries.note_change(writer, change._replace(entry_index=0))
    machine.imports.complete()
    machine.mirror = MirrorTable(
        role=Role.PROMOTED,
        recoveries=mirror.recoveries,
        forked_topic_id=command.source_topic_id,
        forked_offset=forked_offset,
        former_ids={stored: ids[old_id] for stored, old_id in former_ids.items() if old_id in ids},
    )
    # The tables index their rows by the ids, so they are built anew.
    machine.become(machine.restored(machine.applied_index, machine.whole_state()), stale_segments)
    return c.Noted(), effects


def has_decision(machine: Partition, ref: c.TransactionRef) -> bool:
    """Returns whether a copy has the commit decision or the end of a transaction. A promotion, and
    the restore of a standby's backup, commit it only if that holds for all its partitions."""
    refused = machine.transactions.check(ref)
    has_ended = refused is not None and refused.reason is c.Reason.TRANSACTION_NOT_OPEN
    return has_ended or (ref.producer_id, ref.number) in machine.mirror.decisions
