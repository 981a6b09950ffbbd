"""Adapts turns to clusters that still run an old machine version."""

from __future__ import annotations

from cluster import features
from node.partition.queues.turn import QueueTurn


def downgrade(turn: QueueTurn, machine_version: int) -> None:
    """Clears the fields that the machine version lacks, which would make an empty turn an entry."""
    if machine_version < features.DECLARED_QUEUES:
        turn.presence, turn.had_consumer, turn.purged_below = (), False, 0
    if machine_version < features.FAILED_ATTEMPTS:
        turn.keeps_attempts, turn.reasons, turn.retry_rows_max = False, (), 0
