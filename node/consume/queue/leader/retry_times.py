"""Computes when the records that consumers return may be leased again."""

from __future__ import annotations

from collections.abc import Sequence

from cluster.api import RandomSource
from node.metadata.topics.subscription_settings import QueueSettings
from node.partition.commands import Stamp
from node.partition.queue import Queue

_JITTER_PERCENT = 20  # Records that failed together are not all retried together.
_ROUNDING_DIVISOR = 64  # A retry may be late by this fraction of its delay, to share a row.


def with_due_times(
    returned: Sequence[int], queue: Queue, now: Stamp, settings: QueueSettings, random: RandomSource
) -> list[int]:
    """Converts the delays in the `returned` column of a SettleRequest to the wall times that a
    QueueTurn needs. A failure without a delay gets the backoff of the subscription."""
    column = list(returned)
    for at in range(0, len(column), 5):
        lease_id, has_failed, delay = column[at], column[at + 3], column[at + 4]
        delay_ms = delay - 1
        if not delay:
            lease = queue.leases.get(lease_id) if has_failed else None
            delay_ms = settings.retry_after_ms(lease.history.failed_attempts) if lease else 0
            delay_ms -= delay_ms * random.randrange(0, _JITTER_PERCENT + 1) // 100
        step_ms = max(1, delay_ms // _ROUNDING_DIVISOR)
        due_at_ms = -(-(now.wall_time_ms + delay_ms) // step_ms) * step_ms
        column[at + 4] = due_at_ms if delay_ms else 0
    return column
