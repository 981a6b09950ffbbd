"""Lets the entry that requeues records lease them again, which saves their consumer a Raft round.

An update is applied in a fixed order: each requeued range becomes a waiting row, and the leases
come later. Row ids are consecutive, so a lease can name a row that its own entry creates.

A lease takes only those of its offsets that the named row holds. If an earlier entry has used up
the expected id, the lease therefore has no effect, and the records wait for the next update.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from node.delivery.queue.scheduling.attached import AttachedConsumer
from node.delivery.queue.scheduling.backlog import BacklogIndex
from node.partition.offset_bits import first_bit
from node.partition.queues.columns import entries_of
from node.partition.queues.queue import Queue
from node.partition.queues.rows import History, Waiting, within
from node.store.metadata.topics.subscription_settings import QueueSettings


class Requeues(NamedTuple):
    """Holds the `returned` column of an update (leader/settle_calls.py). Each of the `renewals`
    names the records whose credit a consumer gets back if the update leases them again."""

    returned: Sequence[int]
    renewals: Sequence[tuple[AttachedConsumer, Sequence[int]]]


class RequeuedRow(NamedTuple):
    """Describes a waiting row that does not exist yet. Bit 0 of its `bits` is set."""

    row_id: int
    row: Waiting


def rows_at_head(
    returned: Sequence[int],
    first_row_id: int,
    queue: Queue,
    backlog: BacklogIndex,
    settings: QueueSettings,
) -> list[RequeuedRow]:
    """Returns the rows that the column creates, by offset. The list is empty unless they will all
    be ready at once, and come before the rest of the queue."""
    if settings.ordered_by_key or settings.tenant_header or settings.message_groups:
        return []
    rows = []
    for row_id, entry in enumerate(entries_of(returned, width=5), first_row_id):
        lease_id, first, count, _, due_at_ms = entry
        lease = queue.leases.get(lease_id)
        if lease is None or due_at_ms or not count:
            return []
        bits = within(lease, first, count)
        row = Waiting(first, bits >> max(0, first - lease.base_offset), lease.history, 0)
        if bits.bit_count() != count or not _is_ordinary_retry(lease.history, settings):
            return []
        if not backlog.ttl_review.is_unexpired(row, backlog.now_ms):
            return []
        rows.append(RequeuedRow(row_id, row))
    rows.sort(key=lambda one: one.row.base_offset)
    priority = rows[0].row.history.priority
    if any(row.history.priority != priority for _, row in rows):
        return []
    is_first = _precedes_backlog(rows[-1].row, queue, backlog)
    return rows if is_first else []


def _is_ordinary_retry(history: History, settings: QueueSettings) -> bool:
    """Returns False if the next delivery may need isolation, or may not take place."""
    is_near_limit = 0 < settings.failed_attempts_max <= history.failed_attempts + 2
    return not (is_near_limit or history.was_lost or history.is_suspect)


def _precedes_backlog(row: Waiting, queue: Queue, backlog: BacklogIndex) -> bool:
    priority = row.history.priority
    lookahead = backlog.lookahead
    if lookahead.has_priorities_ahead or lookahead.plain_priority > priority:
        return False
    if not backlog.ready:
        return True
    if backlog.ready.records_by_priority.keys() != {priority}:
        return False
    head_id, bits, _ = backlog.ready.next()
    return queue.waiting[head_id].base_offset + first_bit(bits) > row.base_offset
