"""Enums for the fields of responses, as in `operation.state == OperationState.SUCCEEDED`.

They equal the enums in proto/quorumq/v1, which describes each value. A newer node may return values
that are not listed here.
"""

from __future__ import annotations

from enum import IntEnum


class DedupOverflow(IntEnum):
    """What a partition does with a new `dedup_id` when its deduplication window is full."""

    UNSPECIFIED = 0
    EVICT_OLDEST = 1
    REFUSE = 2


class SubscriptionKind(IntEnum):
    """Whether consumers are given whole partitions (STREAM) or individual records (QUEUE)."""

    UNSPECIFIED = 0
    STREAM = 1
    QUEUE = 2


class ReplicaRole(IntEnum):
    """Whether a replica votes."""

    UNSPECIFIED = 0
    VOTER = 1
    LEARNER = 2


class RecordState(IntEnum):
    """The state of an unsettled record in a queue subscription."""

    UNSPECIFIED = 0
    WAITING = 1
    LEASED = 2
    DELAYED = 3
    DEAD_LETTERING = 4


class NodeState(IntEnum):
    """The membership state of a node."""

    UNSPECIFIED = 0
    ACTIVE = 1
    DEAD = 2
    DRAINING = 3
    DRAINED = 4
    JOINING = 5


class MirrorState(IntEnum):
    """The stage of a mirror's life."""

    UNSPECIFIED = 0
    RUNNING = 1
    PAUSED = 2
    DRAINING = 3
    PROMOTING = 4
    PROMOTED = 5
    DELETING = 6
    OUTGOING = 7
    HANDED_OVER = 8


class OperationKind(IntEnum):
    """What an operation does."""

    UNSPECIFIED = 0
    ADD_NODE = 1
    DRAIN_NODE = 2
    REMOVE_NODE = 3
    MOVE_REPLICA = 4
    ALTER_REPLICATION = 5
    REDRIVE = 6


class OperationState(IntEnum):
    """The state of a long-running operation, such as a redrive or a drain."""

    UNSPECIFIED = 0
    RUNNING = 1
    SUCCEEDED = 2
    FAILED = 3
    CANCELLED = 4


class SettlementOutcome(IntEnum):
    """The result of settling a record."""

    UNSPECIFIED = 0
    SETTLED = 1
    ALREADY_SETTLED = 2
    LEASE_LOST = 3
    NOT_FOUND = 4
    LEASE_TOO_LONG = 5


class HeaderType(IntEnum):
    """The type of a header's value."""

    UNSPECIFIED = 0
    BYTES = 1
    STRING = 2
    INT64 = 3
    DOUBLE = 4
    BOOL = 5
    TIMESTAMP_MS = 6


class RecordPresence(IntEnum):
    """States whether a traced record is stored."""

    UNSPECIFIED = 0
    STORED = 1
    DELETED = 2
    NOT_WRITTEN = 3
    ABORTED = 4


class OriginKind(IntEnum):
    """States how the broker came to write a traced record."""

    UNSPECIFIED = 0
    DEAD_LETTER = 1
    REDRIVE = 2
    MOVE = 3


class RemovalCause(IntEnum):
    """Why a message left a queue or a subscription without an acknowledgement."""

    UNSPECIFIED = 0
    TTL = 1
    LENGTH_LIMIT = 2
    DELIVERY_LIMIT = 3
    REJECTION = 4
    RETENTION = 5
    PURGE = 6
    SEEK = 7
    CANCELLATION = 8
    DAMAGE = 9
    COMPACTION = 10
    REDRIVE = 11


class TraceState(IntEnum):
    """Describes the state of a traced record in one subscription."""

    UNSPECIFIED = 0
    WAITING = 1
    LEASED = 2
    DEAD_LETTERING = 3
    DEAD_LETTERED = 4
    REDRIVEN = 5
    SETTLED = 6
    PASSED = 7
    FILTERED_OUT = 8
    NOT_ADDRESSED = 9
    BEFORE_START = 10
    DELETED = 11
    ABORTED = 12
    PREPARED = 13


class WaitReason(IntEnum):
    """States why a traced record is not being delivered."""

    UNSPECIFIED = 0
    NOT_DUE = 1
    RETRY_BACKOFF = 2
    BEHIND_KEY = 3
    NO_CONSUMER = 4
    WINDOWS_FULL = 5
    LEASE_LIMIT = 6
    PAUSED_BY_DEAD_LETTERS = 7
    TOO_LARGE = 8
    NEEDS_ISOLATION = 9
    EXPIRED = 10
    IN_LINE = 11
    DEAD_LETTER_TOPIC_UNAVAILABLE = 12
    IN_TRANSACTION = 13
    BEHIND_TRANSACTION = 14
    PREPARED = 15
    NOT_SELECTED = 16
    GROUP_BUSY = 17
    PAUSED = 18
    RATE_LIMITED = 19
    BEHIND_FAILING_RECORD = 20


class TransactionState(IntEnum):
    """The state of a transaction. In COMMITTING and ABORTING, the outcome is already final."""

    UNSPECIFIED = 0
    EMPTY = 1
    OPEN = 2
    COMMITTING = 3
    ABORTING = 4
    COMMITTED = 5
    ABORTED = 6
