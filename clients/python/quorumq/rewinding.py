"""Delivers the records of a stream partition again, in order, from the consumer's own memory.

The copies that the program already has become LOST, so that a transaction cannot acknowledge them.
"""

from __future__ import annotations

import asyncio
from copy import copy
from itertools import groupby

from quorumq.consumed import HELD, LOST, NOT_HELD, OTHERWISE, SETTLED, HeldRecords
from quorumq.inbox import Inbox
from quorumq.settling import Settler
from quorumq.stream_positions import AssignedPartition
from quorumq.v1.messaging_pb2 import DeliveryRange


def first_retried(at: AssignedPartition) -> int | None:
    """Returns the first unfinished record that was given again alone, and so out of order."""
    for held in at.held:
        offsets = [offset for offset in held.again if held.state_of(offset) == HELD]
        if (index := held.states.find(OTHERWISE)) >= 0:
            offsets.append(held.first_offset + index)
        if offsets:
            return min(offsets)
    return None


def rewind(inbox: Inbox, settler: Settler, partition: int, first: int, delay_s: float) -> None:
    """Pauses the partition, and then continues at `first`, or at its position if that is later.
    The pause also lasts while a failure awaits its verdict, which then rewinds again."""
    at = settler.positions.of(partition)
    if (retried := first_retried(at)) is not None:
        first = min(first, retried)
    copies = []
    for old in list(at.held):
        offsets, batch = _withdraw(old, first), old.batch
        if not offsets:
            continue
        inbox.drop(old)
        settler.ended(old, len(offsets))
        if not old.left:
            at.held.remove(old)
        due = [offset for offset in offsets if offset >= at.position and offset not in at.skipped]
        if ranges := _ranges(at, due):
            assert batch is not None
            new = inbox.new_held(settler, partition, 0)
            new.batch = batch
            new.hold(copy(batch), ranges, -1)
            copies.append(new)
    for new in copies:
        at.held.append(new)
        settler.take(new)
    loop = asyncio.get_running_loop()
    at.paused, at.resume_at = copies, max(at.resume_at, loop.time() + delay_s)
    loop.call_at(at.resume_at, _resume, inbox, at, copies)
    inbox.forget_lost()


def _withdraw(held: HeldRecords, first: int) -> list[int]:
    """Marks the unsettled records from `first` on as LOST, and returns their offsets."""
    offsets = []
    for index in range(max(0, first - held.first_offset), len(held.states)):
        if held.states[index] not in (NOT_HELD, SETTLED, LOST):
            held.states[index], held.is_transactional = LOST, True
            offsets.append(held.first_offset + index)
    return offsets


def _ranges(at: AssignedPartition, offsets: list[int]) -> list[DeliveryRange]:
    ranges = []
    for (count, failed), run in groupby(offsets, lambda offset: at.attempts.get(offset, (1, 0))):
        same = list(run)
        ranges.append(
            DeliveryRange(
                first=same[0], last=same[-1], delivery_count=count, failed_attempts=failed
            )
        )
    return ranges


def _resume(inbox: Inbox, at: AssignedPartition, paused: list[HeldRecords]) -> None:
    if at.paused is paused and not at.reports:  # Otherwise the partition is rewound again.
        at.paused = None
        for held in paused:
            inbox.offer(held)
