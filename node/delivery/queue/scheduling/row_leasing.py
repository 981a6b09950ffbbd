"""Leases the ready records of waiting rows, in the order of delivery.

`backlog.ready` yields the next row, and the ConsumerSelector the next consumer. Each round of
`_lease_in_order` gives that consumer one lease, or sets aside a record that is too large for all.
With selectors or message groups, Targeting decides whose turn it is instead.
"""

from __future__ import annotations

import sys
from collections import deque
from contextlib import suppress
from functools import partial
from itertools import groupby, islice
from operator import itemgetter

from node.delivery.queue.scheduling.attached import AttachedConsumer
from node.delivery.queue.scheduling.context import UpdateContext
from node.delivery.queue.scheduling.reserve import Reserve
from node.partition.offset_bits import first_bit, lowest, range_bits
from node.partition.queues.rows import Waiting
from node.store.metadata.topics.subscription_settings import QueueSettings
from node.store.tiering.errors import NotCached
from node.v1.consume_pb2 import Allow

Reserves = deque[tuple[Reserve, AttachedConsumer]]  # those that an update may still fill


def lease_ready(update: UpdateContext) -> None:
    """Leases ready records until they, the credit or the room in the entry run out."""
    if not update.targeting.is_in_use:
        _lease_in_order(update, sys.maxsize)
    elif update.targeting.lease(update.leases, partial(_lease_in_order, update, 1)):
        update.plan.request_update()  # Other consumers can take the diverted records.


def _lease_in_order(update: UpdateContext, rounds: int) -> bool:
    """Serves consumers that may receive any record. Returns False if it had to stop early."""
    backlog = update.backlog
    ready = backlog.ready
    leases = update.leases
    stored = None
    while ready and leases.is_open and rounds:
        rounds -= 1
        row_id, bits, records_max = ready.next()
        row = update.queue.waiting[row_id]
        delta = first_bit(bits)
        if not backlog.expiry.confirm(row_id, row):
            update.plan.mark_partial()  # more rows expired than one time slice could remove
            return False
        offset = row.base_offset + delta
        if stored is None or not stored.base_offset <= offset < stored.next_offset:
            stored = update.reader.find(offset)
            if update.groups.detect_in(stored):
                return False  # The next update keeps track of groups.
        consumer = leases.consumers.current
        if consumer.session.isolates_last_attempts and _is_last_attempt(row, update.settings):
            # Otherwise a record that crashes its consumer would take others with it.
            alone = 0 if consumer.was_granted else lowest(bits, 1)
            if alone and leases.lease_to(consumer, stored, row_id, row, alone):
                ready.take(row_id, alone)
            consumer.allow(Allow())
            continue
        takes_same_key = backlog.key_order is not None and consumer.session.key_runs
        offered = lowest(bits, 1 if takes_same_key else records_max)
        if takes_same_key and leases.lease_to(consumer, stored, row_id, row, offered):
            ready.take(row_id, offered)
            with suppress(NotCached):  # The key's later records have to wait.
                _lease_same_key(update, consumer, row_id, offset)
        elif leased := leases.lease_waiting(stored, row_id, row, offered):
            ready.take(row_id, leased)
        else:
            backlog.oversized.add(row_id, delta, leases.consumers)
            ready.put(row_id, row, bits ^ (1 << delta))
            update.plan.mark_partial()  # the unused credit may fit other oversized records
    return True


def _is_last_attempt(row: Waiting, settings: QueueSettings) -> bool:
    return 2 < settings.failed_attempts_max <= row.history.failed_attempts + 1


def _lease_same_key(
    update: UpdateContext, consumer: AttachedConsumer, head_row_id: int, head: int
) -> None:
    """Leases the records that follow `head` in its key, up to the first that has to wait."""
    backlog = update.backlog
    leases = update.leases
    assert backlog.key_order is not None
    followers = islice(backlog.key_order.followers(head_row_id, head), consumer.records_left)
    for row_id, in_row in groupby(followers, key=itemgetter(0)):
        row = update.queue.waiting[row_id]
        bits = sum(1 << (offset - row.base_offset) for _, offset in in_row)
        if not backlog.may_follow(row_id, row, bits):
            return
        while bits:
            if not (consumer.records_left and leases.is_open):
                return
            stored = update.reader.find(row.base_offset + first_bit(bits))
            leased = leases.lease_to(consumer, stored, row_id, row, bits)
            if not leased:
                return
            bits ^= leased


def reserve_ready(update: UpdateContext, reserves: Reserves) -> None:
    """Fills reserves from ready rows. Records that differ in priority, or were delivered
    before, are left to wait for credit."""
    ready = update.backlog.ready
    while ready and reserves and len(ready.records_by_priority) == 1:
        row_id, bits, records_max = ready.next()
        row = update.queue.waiting[row_id]
        if row.history.delivery_count or 0 < row.history.expires_at_ms <= update.backlog.now_ms:
            return
        stored = update.reader.find(row.base_offset + first_bit(bits))
        if update.groups.detect_in(stored):
            return
        in_batch = range_bits(0, stored.next_offset - row.base_offset)
        offered = lowest(bits, records_max) & in_batch
        leased = update.leases.lease_reserves(
            reserves, stored, row_id, row.base_offset, offered, row.history.priority
        )
        if not leased:
            return
        ready.take(row_id, leased)
