"""What a log entry says to a partition (commands), what it answers (replies), what follows from it
(effects).

Slotted and plain rather than frozen: a frozen dataclass takes six times as long to build (measured:
1.3 µs against 0.2 µs for twelve fields), and one is built for each append. Nobody changes one after
its creation. All times are milliseconds; offsets, sequences and ids are at most 2^53-1.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import IntEnum, StrEnum

from cluster import features
from node.partition.holes import Hole
from node.partition.queue_turn import QueueTurn, SessionOpening

# Bounds of one partition's state. What happens at each of them stands where it is checked.
PRODUCER_WINDOW_BATCHES = 64
PRODUCERS_MAX = 100_000
PRODUCER_STATE_BYTES_MAX = 256
PRODUCER_IDLE_MS_MIN = 60_000
EXPIRE_PRODUCERS_MAX = 1_000
DEDUP_ID_BYTES_MAX = 200
POSITIONS_MAX = 10_000
POSITION_METADATA_BYTES_MAX = 4_096
QUEUES_MAX = 1_000
QUEUE_ROWS_MAX = 200_000
SESSIONS_MAX = 10_000
PULL_SESSIONS_MAX = 200_000
CANCELLED_MAX = 10_000
DEPARTED_AHEAD_MAX = 100_000
DEAD_LETTERS_MAX = 10_000
DEAD_LETTER_REASON_BYTES_MAX = 1_000

# A bit of Append.features, beside those of quorumq.v1.Feature: the batch belongs to one queue
# subscription alone, which its columns name.
ADDRESSED = 1 << 40

DAY_MS = 86_400_000


class NewerMachineVersion(Exception):
    """The other replicas apply the log by rules that this code does not know. Not one replica but
    the whole node must stop, until it runs the version that the others do."""


def check_machine_version(version: int) -> None:
    """Raises NewerMachineVersion."""
    if version > features.MACHINE_VERSION:
        raise NewerMachineVersion(
            f"a partition is at machine version {version}, this software knows"
            f" {features.MACHINE_VERSION_MIN} to {features.MACHINE_VERSION}"
        )


class Reason(StrEnum):
    """Why a command was refused: names of quorumq.v1.Reason without their prefix."""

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
    # Found out before anything is proposed (node/records/ingest.py).
    RECORD_TOO_LARGE = "RECORD_TOO_LARGE"
    BATCH_TOO_LARGE = "BATCH_TOO_LARGE"
    MALFORMED_BATCH = "MALFORMED_BATCH"
    EMPTY_BATCH = "EMPTY_BATCH"
    BAD_REQUEST = "BAD_REQUEST"


@dataclass(slots=True)
class Stamp:
    """The two times of the leader that proposed a command (house rule "Time"). Log time drives
    expiry and never jumps; wall time dates records. The machine lets neither fall."""

    log_time_ms: int
    wall_time_ms: int


# Of a command that nobody has proposed yet.
UNSTAMPED = Stamp(0, 0)


class SequenceRules(IntEnum):
    """Selects how a partition checks a producer's epoch and sequence. The values are stored."""

    # Only OpenProducer raises the epoch, and the sequence continues through all epochs.
    OPENED = 0
    # The producer raises its own epoch and starts it at sequence 0. Sequences wrap at 2^31.
    SELF_FENCING = 1
    # Like SELF_FENCING, but a producer that the partition does not know may start at any sequence.
    RESUMING = 2


@dataclass(slots=True)
class ProducerSequence:
    """Makes repeats harmless: `base_sequence` counts this producer's records in this partition,
    dense from 0. `producer_id` and `epoch` are at least 1."""

    producer_id: int
    epoch: int
    base_sequence: int
    rules: SequenceRules = SequenceRules.OPENED


@dataclass(slots=True)
class DeadLetterOrigin:
    """Where dead letters come from, and the number of the first of them: numbers rise there, so
    one that is not above the last is a repeat.

    An exchange sends only some numbers to a partition. Bit i of `bits` then stands for
    `number` + i, and the source has settled all numbers below `number`."""

    topic_id: str
    partition: int
    subscription_id: str
    number: int
    bits: int = 0


@dataclass(slots=True)
class Append:
    """Store the batch's records, all or none.

    `batch` is opaque here. `producer_state` (<= 256 bytes, only with `producer`) is kept with the
    batch; empty leaves the former one. `dedup_id` (<= 200 bytes, only with record_count 1) empty =
    none. `created_count`: how many records carry a timestamp of their own, `created_min_ms` and
    `created_max_ms` are the range of those. `columns` goes to the record index as it is.
    `grants`: leases for consumers that wait for new records, in columns: queue, session, lease_ms,
    first (relative to the batch), count. One that comes too late is void.

    With `dedup_ids`, one for each record, the batch is stored without its repeated and refused
    records. It is uncompressed and has no `dedup_id`, `origin` or `expected_next_offset`."""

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


@dataclass(slots=True)
class OpenProducer:
    """Make an epoch real here. What an older epoch has in flight is before this entry and counted,
    or after it and refused. Repeating it changes nothing."""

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
    """`position`: the next offset to read; may go back, but not as a commit of the owner, which
    names its `generation`. None = not checked."""

    subscription_id: str
    position: int
    generation: int | None = None
    metadata: str = ""
    mark: GroupMark | None = None


@dataclass(slots=True)
class CommitPositions:
    """Each commit stands for itself: one refused fails no other."""

    stamp: Stamp
    commits: tuple[PositionCommit, ...]


@dataclass(slots=True)
class AssignPartition:
    """Of a stream subscription. The partition is `session_id`'s from now on; empty = nobody's.
    `generation` and `stream` are those that hold, as whoever decided saw them: else it is void, so
    one that is late or comes twice changes nothing. `timeout_ms`: silent for longer, the session
    loses the partition."""

    stamp: Stamp
    subscription_id: str
    generation: int
    stream: int
    session_id: str = ""
    timeout_ms: int = 0


@dataclass(slots=True)
class DropPositions:
    """Forget subscriptions that were deleted, of either kind. Unknown ones are ignored."""

    stamp: Stamp
    subscription_ids: tuple[str, ...]


@dataclass(slots=True)
class Trim:
    """Records below `first_offset` are gone, never beyond the next offset, never back; and those
    in `holes`. One that is gone in part or reaches the last record is void.

    `is_purge` marks an operator's deletion, which queues do not count as dropped records.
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
    """Forget those of `producer_ids` (<= 1000) that have been idle for `idle_ms` of log time when
    this is applied, and for PRODUCER_IDLE_MS_MIN at least: the leader may have been early."""

    stamp: Stamp
    producer_ids: tuple[int, ...]
    idle_ms: int


class DedupOverflow(IntEnum):
    """What happens to a dedup id that finds the window full."""

    EVICT_OLDEST = 1
    REFUSE = 2


@dataclass(slots=True)
class Settings:
    """The topic's settings that decide what a command does. `version` is the topic's config version
    in the catalog, 0 = these defaults. `dedup_window_ms` 0 = ids count until evicted."""

    version: int = 0
    dedup_window_count: int = 100_000
    dedup_overflow: DedupOverflow = DedupOverflow.EVICT_OLDEST
    dedup_window_ms: int = 0
    producer_expiry_ms: int = 7 * DAY_MS


@dataclass(slots=True)
class Configure:
    """Ignored unless its version is above the present one, so a late repeat undoes nothing."""

    stamp: Stamp
    settings: Settings


@dataclass(slots=True)
class SetMachineVersion:
    """Commands after it mean what `machine_version` says. Never falls."""

    stamp: Stamp
    machine_version: int


@dataclass(slots=True)
class OpenQueue:
    """Begin a queue subscription at `position`; one that is there already stays as it is.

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
    """Go on from `position`, back or ahead, within what is there. Every lease and session is void,
    retries are forgotten; what was given up below `position` still becomes dead letters."""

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
    """Settle records of a queue whoever has them. `offsets` rise, at most CANCELLED_MAX of them."""

    stamp: Stamp
    subscription_id: str
    offsets: tuple[int, ...]


@dataclass(slots=True)
class Redrive:
    """Dead letters leave this partition, one for each bit from `base_offset` on, back to the
    subscription that gave them up. Without one they are deleted. `operation`: its number; a higher
    one than before begins an operation, which is about what is stored then."""

    stamp: Stamp
    operation: int
    base_offset: int = 0
    bits: int = 0
    subscription_id: str = ""
    topic_id: str = ""
    partition: int = 0


@dataclass(slots=True)
class EndRedrive:
    """Those whose first one has this number are stored at the subscription, or it is no more and
    they stay."""

    stamp: Stamp
    number: int
    have_arrived: bool


@dataclass(slots=True)
class Deliver:
    """All that consumers said and are given in one turn of the partition's leader."""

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


Command = (
    Append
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
)


@dataclass(slots=True)
class Appended:
    """The records have offsets base_offset .. base_offset + record_count - 1. `duplicate`: they
    were stored before, and this is the answer of that time."""

    base_offset: int
    record_count: int
    append_time_ms: int
    duplicate: bool = False


@dataclass(slots=True)
class CommandRefused:
    """Nothing was changed, and never will be by this command. The fields are those of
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
class AppendedInPart:
    """Answers an Append with `dedup_ids` of which some records were not stored. `runs` has the
    length and the answer of each run of records, in the order of the batch."""

    runs: list[tuple[int, Appended | CommandRefused]]


@dataclass(slots=True)
class ProducerOpened:
    """What the partition knows of the producer: the next base_sequence is last_sequence + 1.
    `last_sequence` and `last_offset` are None when it has stored nothing here."""

    epoch: int
    last_sequence: int | None
    last_offset: int | None
    producer_state: bytes


@dataclass(slots=True)
class PositionCommitted:
    """The position that holds now."""

    position: int


@dataclass(slots=True)
class PositionsCommitted:
    """One result per commit, in order."""

    results: tuple[PositionCommitted | CommandRefused, ...]


@dataclass(slots=True)
class PartitionAssigned:
    """What holds now. `generation` rises whenever the partition gets or loses an owner. `stream`
    counts how often the owner's session took it, each time on another stream; 0 = nobody has it.
    `position`: the next offset to read."""

    generation: int
    stream: int
    position: int


@dataclass(slots=True)
class PositionsDropped:
    count: int


@dataclass(slots=True)
class Trimmed:
    """As reply and as effect: nothing below `first_offset` is left, nor in `holes`."""

    first_offset: int
    holes: tuple[Hole, ...] = ()
    records: int = 0  # that went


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
    """The settings that hold now."""

    settings: Settings


@dataclass(slots=True)
class MachineVersionSet:
    machine_version: int


@dataclass(slots=True)
class Delivered:
    """For each turn a SettlementOutcome a byte: of `settled`, `returned`, `given_up`, `extended`,
    in this order. What was granted is in the queue's tables, under rising ids."""

    outcomes: tuple[bytes, ...]


@dataclass(slots=True)
class QueueOpened:
    """`queue`: its number in this partition, by which commands name it. `position`: all records
    below it are settled."""

    queue: int
    position: int


@dataclass(slots=True)
class QueueSought:
    """Where the queue goes on. `passed_records`: how many were not settled, and count as settled
    now."""

    position: int
    passed_records: int


@dataclass(slots=True)
class RecordsCancelled:
    """For each offset a SettlementOutcome a byte; NOT_FOUND also of what is to become a dead
    letter."""

    outcomes: bytes


@dataclass(slots=True)
class Redriven:
    """How far the last operation is: it is about records below `end_offset`, and moved `count`,
    those on their way included."""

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


Reply = (
    Appended
    | AppendedInPart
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
)


@dataclass(slots=True)
class RecordsAppended:
    """The entry at `index` holds records: what the record index keeps of it. `start_bytes`: bytes
    of all batches that this partition stored before it: sizes of ranges are differences."""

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


Effect = RecordsAppended | Trimmed | RecordsCompacted
