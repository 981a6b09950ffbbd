"""When records that consumers gave back may be leased again."""

from __future__ import annotations

from collections.abc import Sequence

from cluster.api import RandomSource
from node.metadata.topics.subscription_settings import QueueSettings
from node.partition.commands import Stamp
from node.partition.queue import Queue

_JITTER_PERCENT = 20  # of the delay: what failed together is not all tried again together
_TOGETHER_SHARE = 64  # of the delay: so much later a retry may be, to share a row with others


def with_due_times(
    returned: Sequence[int],
    *,
    queue: Queue,
    now: Stamp,
    settings: QueueSettings,
    random: RandomSource,
) -> list[int]:
    """The column `returned` of a SettleRequest with wall times in place of delays, as a QueueTurn
    has it; a failure without one backs off."""
    column = list(returned)
    for at in range(0, len(column), 5):
        lease_id, has_failed, delay = column[at], column[at + 3], column[at + 4]
        delay_ms = delay - 1
        if not delay:
            lease = queue.leases.get(lease_id) if has_failed else None
            delay_ms = settings.retry_after_ms(lease.history.failed_attempts) if lease else 0
            delay_ms -= delay_ms * random.randrange(0, _JITTER_PERCENT + 1) // 100
        together_ms = max(1, delay_ms // _TOGETHER_SHARE)
        due_at_ms = -(-(now.wall_time_ms + delay_ms) // together_ms) * together_ms
        column[at + 4] = due_at_ms if delay_ms else 0
    return column
