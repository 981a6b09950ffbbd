"""Applies the pause and the rate limit of a queue to the steps of its Redis consumer group.

These steps deliver without leases, so they take their tokens from the queue's gate themselves.
Claims count too, because they are how Redis retries. A claim with JUSTID returns no entry, and a
consumer's history has only entries that it holds already, so neither is held back.
"""

from __future__ import annotations

from math import inf

from node.delivery.queue.leader.queue_leader import QueueLeader
from node.v1 import pending_pb2 as pb

_Step = pb.GroupStep
DELIVERING = (_Step.KIND_READ_NEW, _Step.KIND_CLAIM, _Step.KIND_AUTO_CLAIM)


async def throttle(leader: QueueLeader, step: pb.GroupStep) -> int:
    """Reduces a step to the entries that it may deliver now, and returns their number."""
    is_claim = step.kind == _Step.KIND_CLAIM
    allowed = await leader.gate.take(len(step.entries.ms) if is_claim else step.count)
    if not allowed:
        # It still goes through the log, because it may repeat a step that has delivered entries.
        empty_read = _Step(
            kind=_Step.KIND_READ_HISTORY,
            caller=step.caller,
            sequence=step.sequence,
            floor=step.floor,
            consumer=step.consumer,
        )
        step.CopyFrom(empty_read)
    elif is_claim:
        del step.entries.ms[allowed:]
        del step.entries.seq[allowed:]
    else:
        step.count = allowed
    return allowed


def is_closed(leader: QueueLeader) -> bool:
    leader.gate.refresh()
    return leader.gate.is_closed


def within_gate(leader: QueueLeader, entries: int, change_s: float) -> tuple[int, float]:
    """Corrects a count of readable entries, and the time until it changes by itself."""
    gate = leader.gate
    if not is_closed(leader):
        return min(entries, gate.supply_max) if gate.is_active else entries, change_s
    if not gate.opens_at_ms:
        return 0, inf
    return 0, (gate.opens_at_ms - leader.local.store.stamp().wall_time_ms) / 1000
