"""Defines the commands of a partition's log, their replies and their effects.

The dataclasses are never modified, but they are not frozen either: one is built for each append,
and a frozen one takes six times as long (1.3 µs against 0.2 µs for twelve fields). Times are in
milliseconds. Offsets, sequences and ids are at most 2^53-1.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import IntEnum, StrEnum

from cluster import features
from node.partition.cleanup.holes import Hole
from node.partition.queues.turn import QueueAcks, QueueTurn, SessionOpening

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
QUEUES_MAX = 1_000
QUEUE_ROWS_MAX = 200_000
SESSIONS_MAX = 10_000
PULL_SESSIONS_MAX = 200_000
CANCELLED_MAX = 10_000
DEPARTED_AHEAD_MAX = 100_000
DEAD_LETTERS_MAX = 10_000
DEAD_LETTER_REASON_BYTES_MAX = 1_000
OPEN_TRANSACTIONS_MAX = 10_000
OPEN_BATCHES_MAX = 200_000
ENDED_PRODUCERS_MAX = 10_000

# This bit of Append.features, in addition to those of quorumq.v1.Feature, addresses the batch to
# the one queue subscription that its columns name.
ADDRESSED = 1 << 40

DAY_MS = 86_400_000


class NewerMachineVersion(Exception):
    """The log uses rules that this software does not know. The whole node, not just the replica,
    must stop until it is upgraded."""


def check_machine_version(version: int) -> None:
    """Raises NewerMachineVersion if this software cannot apply the version."""
    if version > features.MACHINE_VERSION:
        raise NewerMachineVersion(
            f"a partition is at machine version {version}, this software knows"
            f" {features.MACHINE_VERSION_MIN} to {features.MACHINE_VERSION}"
        )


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
    # node/base/records/ingest.py detects these before a command is proposed.
    RECORD_TOO_LARGE = "RECORD_TOO_LARGE"
    BATCH_TOO_LARGE = "BATCH_TOO_LARGE"
    MALFORMED_BATCH = "MALFORMED_BATCH"
    EMPTY_BATCH = "EMPTY_BATCH"
    BAD_REQUEST = "BAD_REQUEST"


@dataclass(slots=True)
class Stamp:
    """Carries the proposing leader's clocks, so that replicas never read their own. Log time drives
    expiry and never jumps; wall time dates records. Only CorrectTime lets it decrease."""

    log_time_ms: int
    wall_time_ms: int


UNSTAMPED = Stamp(0, 0)  # for a command that has not been proposed yet


class SequenceRules(IntEnum):
    """Selects how a partition checks a producer's epoch and sequence. The values are stored."""

    # Only OpenProducer raises the epoch, and the sequence continues through all epochs.
    OPENED = 0
    # The producer raises its own epoch and starts it at sequence 0. Sequences wrap at 2^31.
    SELF_FENCING = 1
    # Like SELF_FENCING, but a producer that the partition does not know may start at any sequence.
    RESUMING = 2
    # The sequence is a number that is unique within the batch's transaction. Epochs are not used.
    BATCH_NUMBERS = 3


@dataclass(slots=True)
class ProducerSequence:
    """Identifies a batch, so that a repeat is detected. `base_sequence` counts the producer's
    records in this partition, from 0 and without gaps. The id and epoch are at least 1."""

    producer_id: int
    epoch: int
    base_sequence: int
    rules: SequenceRules = SequenceRules.OPENED


@dataclass(frozen=True, slots=True)
class TransactionRef:
    """Identifies a transaction. The `number`s of one producer start at 1 or above and increase
    across its epochs. `started_ms` is the coordinator's wall time, and `name` is for display."""

    producer_id: int
    number: int
    started_ms: int
    name: str = ""


@dataclass(slots=True)
class DeadLetterOrigin:
    """Names the source of dead letters and the number of the first. The source's numbers increase,
    so one that is not above the last is a repeat.

    An exchange sends only some numbers to a partition. Bit i of `bits` then stands for `number` +
    i, and the source has settled all numbers below `number`.
    """

    topic_id: str
    partition: int
    subscription_id: str
    number: int
    bits: int = 0


@dataclass(slots=True)
class Append:
    """Stores all records of a batch, or none. The machine does not parse `batch` or `columns`.

    - `producer_state` (at most 256 bytes) requires `producer`. If it is empty, the former stays.
    - `dedup_id` (at most 200 bytes, empty for none) requires a `record_count` of 1.
    - `created_count` records have their own timestamp, from `created_min_ms` to `created_max_ms`.
    - `columns` is copied to the record index.
    - `grants` leases the new records to waiting consumers, in entries of five numbers: queue,
      session, lease_ms, first (relative to the batch), count. An outdated entry is ignored.
    - `transaction` hides the records until it ends. It requires a `producer` without OPENED rules,
      and excludes dedup ids. With `commits`, storing the batch also commits the transaction.
    - `entries` chooses the records' entry ids (node/partition/redis_streams), and may refuse some.

    With `dedup_ids`, one for each record, the batch is stored without its repeated and refused
    records. It is uncompressed and has no `dedup_id`, `origin` or `expected_next_offset`.
    """

    stamp: Stamp
    batch: bytes | memoryview
    record_count: int
    producer: ProducerSequence | None = None
    producer_state: bytes = b""
    dedup_id: bytes = b""
    expected_next_offset: int | None = None
    created_count: int = 0
    created_min_ms: int = 0
    created_max_ms: int = 0
    features: int = 0
    columns: bytes = b""
    grants: tuple[int, ...] = ()
    origin: DeadLetterOrigin | None = None
    partition_epoch: int = 0  # of the slot map that chose the partition; 0 is not checked
    dedup_ids: tuple[bytes, ...] = ()  # b"" for a record without id
    transaction: TransactionRef | None = None
    commits: bool = False
    entries: bytes = b""


@dataclass(slots=True)
class ChangeEntries:
    """Carries any change of a Redis stream's entries other than an addition."""

    stamp: Stamp
    data: bytes


@dataclass(slots=True)
class OpenProducer:
    """Activates a producer's epoch. An append of an older epoch either precedes this entry and is
    counted, or follows it and is refused. A repeat changes nothing."""

    stamp: Stamp
    producer_id: int
    epoch: int


@dataclass(slots=True)
class GroupMark:
    """Accompanies the commit of a consumer group. Commits are ordered by the coordinator's `epoch`
    and then by `sequence`; sequence 0 only creates a missing position. `offset` is what the group
    reads back. It may lie beyond the end, and -1 means that nothing is committed."""

    epoch: int
    sequence: int
    offset: int


@dataclass(slots=True)
class PositionCommit:
    """Sets the next offset to read. It may move back, except in a commit of the partition's owner,
    which names its `generation`. A generation of None is not checked."""

    subscription_id: str
    position: int
    generation: int | None = None
    metadata: str = ""
    mark: GroupMark | None = None


@dataclass(slots=True)
class CommitPositions:
    """Applies each commit independently, so a refusal does not affect the others."""

    stamp: Stamp
    commits: tuple[PositionCommit, ...]


@dataclass(slots=True)
class AssignPartition:
    """Assigns the partition to a session of a stream subscription, or to none if the id is empty.

    The command is refused unless `generation` and `stream` are current, so a late or repeated one
    changes nothing. A session that is silent for longer than `timeout_ms` loses the partition.
    """

    stamp: Stamp
    subscription_id: str
    generation: int
    stream: int
    session_id: str = ""
    timeout_ms: int = 0


@dataclass(slots=True)
class DropPositions:
    """Removes the state of deleted subscriptions of either kind. Unknown ids are ignored."""

    stamp: Stamp
    subscription_ids: tuple[str, ...]


@dataclass(slots=True)
class Trim:
    """Removes the records below `first_offset`, and those in `holes`.

    The first offset never decreases or passes the next offset. A hole is ignored if it is partly
    removed already or includes the last record. `is_purge` marks an operator's deletion, which
    queues do not count as dropped records.
    """

    stamp: Stamp
    first_offset: int
    holes: tuple[Hole, ...] = ()
    is_purge: bool = False


@dataclass(slots=True)
class Compact:
    """Removes the records in `bits` from the chunk that begins at `base_offset`, except those that
    are not `PartitionMachine.removable`. `stored_bytes` is their share of their batches."""

    stamp: Stamp
    base_offset: int
    bits: int
    stored_bytes: int


@dataclass(slots=True)
class EndCompaction:
    """Records the outcome of a round that examined the keys below `scanned_offset`.

    No record below `clean_offset` has an older one of its key any more. The round removed the
    tombstones that have been alone since `expired_until_ms`, and `has_tombstones` if it found new
    ones. It `has_held_records` if it had to keep some for a queue.
    """

    stamp: Stamp
    scanned_offset: int
    clean_offset: int
    expired_until_ms: int = 0
    has_tombstones: bool = False
    has_held_records: bool = False


@dataclass(slots=True)
class ExpireProducers:
    """Removes those of at most 1,000 producers that have been idle for `idle_ms` of log time, and
    for at least PRODUCER_IDLE_MS_MIN. Idleness is checked again, as the leader may be early."""

    stamp: Stamp
    producer_ids: tuple[int, ...]
    idle_ms: int


class DedupOverflow(IntEnum):
    """Selects what happens to a new dedup id when the window is full."""

    EVICT_OLDEST = 1
    REFUSE = 2


@dataclass(slots=True)
class Settings:
    """Holds the topic settings that affect commands. `version` is the topic's config version in the
    catalog, or 0 for these defaults. With a `dedup_window_ms` of 0, ids never expire by age."""

    version: int = 0
    dedup_window_count: int = 100_000
    dedup_overflow: DedupOverflow = DedupOverflow.EVICT_OLDEST
    dedup_window_ms: int = 0
    producer_expiry_ms: int = 7 * DAY_MS


@dataclass(slots=True)
class Configure:
    """Replaces the settings if their version is higher, so a late repeat undoes nothing."""

    stamp: Stamp
    settings: Settings


@dataclass(slots=True)
class SetMachineVersion:
    """Raises the machine version under which later commands are applied. It never decreases."""

    stamp: Stamp
    machine_version: int


@dataclass(slots=True)
class OpenQueue:
    """Starts a queue subscription at `position`, unless it exists.

    From features.INHERITED_USE on, the other fields describe a session that has exclusive use of
    the queue in the topic's older partitions, and so begins with it here.
    """

    stamp: Stamp
    subscription_id: str
    position: int
    exclusive_session_id: str = ""
    session_timeout_ms: int = 0
    consumer_name: str = ""

    def exclusive_session(self, machine_version: int) -> SessionOpening | None:
        if machine_version < features.INHERITED_USE or not self.exclusive_session_id:
            return None
        return SessionOpening(
            self.exclusive_session_id, self.session_timeout_ms, self.consumer_name
        )


@dataclass(slots=True)
class SeekQueue:
    """Moves a queue back or ahead to `position`, within the stored records. All sessions, leases
    and retries are discarded. Records given up below `position` still become dead letters."""

    stamp: Stamp
    subscription_id: str
    position: int


@dataclass(slots=True)
class PurgeQueue:
    """Settles all records below `position`, even if they are leased. Sessions stay open, and
    records that were given up still become dead letters.

    From machine version 9 on, `spares_leases` leaves the leased records unsettled.
    """

    stamp: Stamp
    subscription_id: str
    position: int
    spares_leases: bool = False


@dataclass(slots=True)
class CancelRecords:
    """Settles records of a queue, even leased ones. It has at most CANCELLED_MAX sorted offsets."""

    stamp: Stamp
    subscription_id: str
    offsets: tuple[int, ...]


@dataclass(slots=True)
class Redrive:
    """Sends dead letters, one for each bit from `base_offset` on, back to the subscription that
    gave them up, or deletes them if none is named. A higher `operation` number than the last starts
    a new operation, which covers the records stored at that moment."""

    stamp: Stamp
    operation: int
    base_offset: int = 0
    bits: int = 0
    subscription_id: str = ""
    topic_id: str = ""
    partition: int = 0


@dataclass(slots=True)
class EndRedrive:
    """Ends the transfer whose first letter has this number. The letters either have arrived, or
    stay here because their subscription was deleted."""

    stamp: Stamp
    number: int
    have_arrived: bool


@dataclass(slots=True)
class Deliver:
    """Carries the settlements and new leases of one turn of the partition's leader."""

    stamp: Stamp
    turns: tuple[QueueTurn, ...]


@dataclass(slots=True)
class SkipOffsets:
    """Leaves out offsets that have no records in the backup that is being restored. It is void
    unless the partition ends at `first_offset`."""

    stamp: Stamp
    first_offset: int
    next_offset: int


@dataclass(slots=True)
class StageState:
    """Carries a part of the state that is being restored. Parts are numbered from 0."""

    stamp: Stamp
    number: int
    data: bytes


@dataclass(slots=True)
class FinishImport:
    """Replaces the partition's state with the staged one, which must have this digest."""

    stamp: Stamp
    sha256: str


@dataclass(slots=True)
class FenceSlotMap:
    """Refuses later appends that were routed by a slot map with a lower epoch."""

    stamp: Stamp
    partition_epoch: int


@dataclass(slots=True)
class CorrectTime:
    """Sets wall time back to that of the stamp. If that is not earlier, it revokes the corrections
    that the stamp refutes; see time_corrections.py."""

    stamp: Stamp


@dataclass(slots=True)
class MarkIdle:
    """Records that the queue with this number has been unused for `idle_ms` of log time. Without
    `is_idle`, it removes that mark."""

    stamp: Stamp
    queue: int
    is_idle: bool
    idle_ms: int


@dataclass(slots=True)
class StageInputs:
    """Adds acknowledgements and stream positions to a transaction, all or none. They take effect
    when it commits. With `commits`, staging them also commits it. A repeat changes nothing."""

    stamp: Stamp
    transaction: TransactionRef
    acks: tuple[QueueAcks, ...] = ()
    positions: tuple[PositionCommit, ...] = ()
    commits: bool = False


@dataclass(slots=True)
class EndTransaction:
    """Commits or aborts a transaction, and refuses its later commands even if it was never open
    here. It takes no offset and is never refused. A repeat changes nothing."""

    stamp: Stamp
    transaction: TransactionRef
    commit: bool


@dataclass(slots=True)
class Coordinate:
    """Carries a command for the table of a transaction coordinator (node/partition/coordinator)."""

    stamp: Stamp
    data: bytes


@dataclass(slots=True)
class ChangeGroup:
    """Carries commands of Redis clients for one queue (node/partition/redis_groups)."""

    stamp: Stamp
    data: bytes


Command = (
    Append
    | ChangeGroup
    | Coordinate
    | StageInputs
    | EndTransaction
    | SkipOffsets
    | StageState
    | FinishImport
    | FenceSlotMap
    | Deliver
    | OpenProducer
    | OpenQueue
    | SeekQueue
    | PurgeQueue
    | CancelRecords
    | Redrive
    | EndRedrive
    | CommitPositions
    | AssignPartition
    | DropPositions
    | Trim
    | Compact
    | EndCompaction
    | ExpireProducers
    | Configure
    | SetMachineVersion
    | CorrectTime
    | ChangeEntries
    | MarkIdle
)


@dataclass(slots=True)
class Appended:
    """Reports that the records have consecutive offsets from `base_offset` on. If `duplicate` is
    set, they were stored earlier, and this is the original reply."""

    base_offset: int
    record_count: int
    append_time_ms: int
    duplicate: bool = False


@dataclass(slots=True)
class CommandRefused:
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


@dataclass(slots=True)
class EntriesChanged:
    """Carries a serialized EntryResult. It `is_repeat` if an earlier command has had the effect."""

    result: bytes
    is_repeat: bool = False


@dataclass(slots=True)
class AppendedInPart:
    """Answers an Append with `dedup_ids` of which some records were not stored. `runs` has the
    length and the answer of each run of records, in the order of the batch."""

    runs: list[tuple[int, Appended | CommandRefused]]


@dataclass(slots=True)
class ProducerOpened:
    """Reports a producer's state. Its next base sequence is `last_sequence` + 1. That field and
    `last_offset` are None if it has stored nothing here."""

    epoch: int
    last_sequence: int | None
    last_offset: int | None
    producer_state: bytes


@dataclass(slots=True)
class PositionCommitted:
    """Reports the current position."""

    position: int


@dataclass(slots=True)
class PositionsCommitted:
    """Lists one result for each commit, in order."""

    results: tuple[PositionCommitted | CommandRefused, ...]


@dataclass(slots=True)
class PartitionAssigned:
    """Reports the current assignment and the next offset to read. `generation` increases whenever
    the partition gains or loses an owner. `stream` counts the streams on which the owner's session
    has claimed it, and is 0 without an owner."""

    generation: int
    stream: int
    position: int


@dataclass(slots=True)
class PositionsDropped:
    count: int


@dataclass(slots=True)
class Trimmed:
    """Is both reply and effect: no record is left below `first_offset` or in `holes`."""

    first_offset: int
    holes: tuple[Hole, ...] = ()
    records: int = 0  # the number removed


@dataclass(slots=True)
class RecordsCompacted:
    """Is both the reply to a step of compaction and its effect. `held_records` had to stay."""

    records: int = 0
    stored_bytes: int = 0
    held_records: int = 0


@dataclass(slots=True)
class ProducersExpired:
    count: int


@dataclass(slots=True)
class Configured:
    """Reports the current settings."""

    settings: Settings


@dataclass(slots=True)
class MachineVersionSet:
    machine_version: int


@dataclass(slots=True)
class Delivered:
    """Has, for each turn, a SettlementOutcome byte for each entry of `settled`, `returned`,
    `given_up` and `extended`, in that order. New leases are found in the queue by their ids."""

    outcomes: tuple[bytes, ...]


@dataclass(slots=True)
class QueueOpened:
    """Reports the number by which commands name the queue, and its first unsettled offset."""

    queue: int
    position: int


@dataclass(slots=True)
class QueueSought:
    """Reports the queue's new position, and how many unsettled records it has skipped."""

    position: int
    passed_records: int


@dataclass(slots=True)
class RecordsCancelled:
    """Has a SettlementOutcome byte for each offset. A pending dead letter is NOT_FOUND."""

    outcomes: bytes


@dataclass(slots=True)
class Redriven:
    """Reports the progress of the latest operation. It covers the records below `end_offset`, and
    has moved `count` of them, including those in transit."""

    end_offset: int
    count: int


@dataclass(slots=True)
class Imported:
    """Confirms a step of a restore."""


@dataclass(slots=True)
class SlotMapFenced:
    """All records that a slot map below `partition_epoch` routed are below `boundary_offset`."""

    partition_epoch: int
    boundary_offset: int


@dataclass(slots=True)
class Noted:
    """Confirms a command that has no result."""


@dataclass(slots=True)
class TransactionEnded:
    """Reports whether the transaction was committed here, by this command or an earlier one. That
    is None if it was not open, and a later transaction of the producer has ended."""

    committed: bool | None


@dataclass(slots=True)
class Coordinated:
    """Carries the answer of the coordinator's table."""

    result: object


@dataclass(slots=True)
class GroupChanged:
    """Has a node.v1.StepResult for each step of a ChangeGroup."""

    results: tuple[object, ...]


Reply = (
    Appended
    | GroupChanged
    | Coordinated
    | TransactionEnded
    | AppendedInPart
    | EntriesChanged
    | Imported
    | SlotMapFenced
    | Delivered
    | QueueOpened
    | QueueSought
    | RecordsCancelled
    | Redriven
    | CommandRefused
    | ProducerOpened
    | PositionsCommitted
    | PartitionAssigned
    | PositionsDropped
    | Trimmed
    | RecordsCompacted
    | ProducersExpired
    | Configured
    | MachineVersionSet
    | Noted
)


@dataclass(slots=True)
class RecordsAppended:
    """Describes the records of the entry at `index` for the record index. `start_bytes` is the size
    of all earlier batches, so the size of a range is a difference."""

    index: int
    base_offset: int
    record_count: int
    append_time_ms: int
    created_min_ms: int
    created_max_ms: int
    start_bytes: int
    batch_bytes: int
    features: int
    columns: bytes
    skipped: int = 0  # a bit for each record of the batch that was not stored
    ids: bytes = b""  # the runs of entry ids, unless they follow from the time and the offsets


@dataclass(slots=True)
class EntriesDeleted:
    """Tells readers and queues that entries have joined the set of compacted offsets."""


Effect = RecordsAppended | Trimmed | RecordsCompacted | EntriesDeleted
