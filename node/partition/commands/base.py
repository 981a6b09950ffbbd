"""Defines the limits, time stamps and refusals that all commands share."""

from dataclasses import dataclass, field
from enum import StrEnum
from typing import Self

# These bound one partition's state. The code that checks a limit describes its effect.
PRODUCER_WINDOW_BATCHES = 64
PRODUCERS_MAX = 100_000
PRODUCER_STATE_BYTES_MAX = 256
PRODUCER_IDLE_MS_MIN = 60_000
EXPIRE_PRODUCERS_MAX = 1_000
DEDUP_ID_BYTES_MAX = 200
POSITIONS_MAX = 25_000
OLD_POSITIONS_MAX = 10_000  # below features.MANY_GROUPS
POSITION_METADATA_BYTES_MAX = 4_096
QUEUES_MAX = 5_000
OLD_QUEUES_MAX = 1_000  # below features.MANY_QUEUES
QUEUE_ROWS_MAX = 200_000
SESSIONS_MAX = 10_000
PULL_SESSIONS_MAX = 200_000
OLD_CANCELLED_MAX = 10_000  # below features.SCATTERED_REMOVALS
OLD_DEPARTED_AHEAD_MAX = 100_000  # likewise
DEAD_LETTERS_MAX = 10_000
DEAD_LETTER_REASON_BYTES_MAX = 1_000
OPEN_TRANSACTIONS_MAX = 10_000
OPEN_BATCHES_MAX = 200_000
ENDED_PRODUCERS_MAX = 10_000

# This bit of Append.features, in addition to those of quorumq.v1.Feature, addresses the batch to
# the one queue subscription that its columns name.
ADDRESSED = 1 << 40

DAY_MS = 86_400_000


class Reason(StrEnum):
    """Explains a refusal. The names are those of quorumq.v1.Reason without their prefix."""

    SEQUENCE_GAP = "SEQUENCE_GAP"
    PRODUCER_FENCED = "PRODUCER_FENCED"
    PRODUCER_EXPIRED = "PRODUCER_EXPIRED"
    EXPECTED_OFFSET = "EXPECTED_OFFSET"
    DEDUP_FULL = "DEDUP_FULL"
    QUOTA = "QUOTA"
    STALE_GENERATION = "STALE_GENERATION"
    OFFSET_OUT_OF_RANGE = "OFFSET_OUT_OF_RANGE"
    FEATURE_NOT_ENABLED = "FEATURE_NOT_ENABLED"
    OPERATION_CONFLICT = "OPERATION_CONFLICT"
    STALE_PARTITIONS = "STALE_PARTITIONS"
    TRANSACTION_NOT_OPEN = "TRANSACTION_NOT_OPEN"
    LEASE_LOST = "LEASE_LOST"
    READ_ONLY = "READ_ONLY"
    PERMISSION_DENIED = "PERMISSION_DENIED"
    # node/base/records/ingest.py detects these before a command is proposed.
    RECORD_TOO_LARGE = "RECORD_TOO_LARGE"
    BATCH_TOO_LARGE = "BATCH_TOO_LARGE"
    MALFORMED_BATCH = "MALFORMED_BATCH"
    EMPTY_BATCH = "EMPTY_BATCH"
    BAD_REQUEST = "BAD_REQUEST"


@dataclass(slots=True)
class Stamp:
    """Carries the proposing leader's clocks, so that replicas never read their own. Log time drives
    expiry and never jumps; wall time dates records. Only CorrectTime lets it decrease.

    While the cluster ignores a forward jump of the clocks, records are dated `ahead_ms` later.
    """

    log_time_ms: int
    wall_time_ms: int
    ahead_ms: int = field(default=0, kw_only=True)

    @property
    def date_ms(self) -> int:
        return self.wall_time_ms + self.ahead_ms


UNSTAMPED = Stamp(0, 0)  # for a command that has not been proposed yet


@dataclass(slots=True)
class Command:
    """Is the base of all commands of a partition."""

    stamp: Stamp


class Reply:
    """Is the base of all replies."""

    __slots__ = ()


@dataclass(slots=True)
class CommandRefused(Reply):
    """Reports that the command had no effect and never will. The fields are those of
    quorumq.v1.Error; `limit` is a name and a value."""

    reason: Reason
    message: str
    expected_sequence: int | None = None
    already_stored: bool = False
    next_offset: int | None = None
    latest_offset: int | None = None
    limit: tuple[str, int] | None = None
    feature: str = ""

    @classmethod
    def partition_full(cls, what: str, count_max: int) -> Self:
        """Reports the limit `<what>_per_partition`."""
        limit = f"{what.replace(' ', '_')}_per_partition", count_max
        return cls(Reason.QUOTA, f"the partition has {count_max} {what}, the maximum", limit=limit)


@dataclass(slots=True)
class Noted(Reply):
    """Confirms a command that has no result."""
