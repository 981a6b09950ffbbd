"""Defines the commands that append records and manage producers."""

from dataclasses import dataclass
from enum import IntEnum

from node.partition.commands.base import Command, CommandRefused, Reply
from node.partition.commands.transactions import TransactionRef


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
class Append(Command):
    """Stores all records of a batch, or none. The machine does not parse `batch` or `columns`.

    - `producer_state` (at most 256 bytes) requires `producer`. If it is empty, the former stays.
    - `dedup_id` (at most 200 bytes, empty for none) requires a `record_count` of 1.
    - `created_count` records have their own timestamp, from `created_min_ms` to `created_max_ms`.
    - `columns` is copied to the record index.
    - `grants` leases the new records to waiting consumers, in entries of five numbers: queue,
      session, lease_ms, first (relative to the batch), count. An outdated entry is ignored.
    - `grant_terms` gives the records of a queue's grants a priority and an expiry, in entries of
      three numbers: queue, priority, wall time or 0. It is ignored before machine version 17.
    - `transaction` hides the records until it ends. It requires a `producer` without OPENED rules,
      and excludes dedup ids. With `commits`, storing the batch also commits the transaction.
    - `entries` chooses the records' entry ids (node/partition/redis_streams), and may refuse some.
    - `kept` has a bit for each of the `record_count` offsets that has a record in the sparse batch.
      The others count as compacted. Only mirrors set it, to repeat the gaps of their source.

    With `dedup_ids`, one for each record, the batch is stored without its repeated and refused
    records. It is uncompressed and has no `dedup_id`, `origin` or `expected_next_offset`.
    """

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
    grant_terms: tuple[int, ...] = ()
    kept: int | None = None


@dataclass(slots=True)
class Appended(Reply):
    """Reports that the records have consecutive offsets from `base_offset` on. If `duplicate` is
    set, they were stored earlier, and this is the original reply."""

    base_offset: int
    record_count: int
    append_time_ms: int
    duplicate: bool = False


@dataclass(slots=True)
class AppendedInPart(Reply):
    """Answers an Append with `dedup_ids` of which some records were not stored. `parts` has the
    length and the answer of each part of the batch, in order."""

    parts: list[tuple[int, Appended | CommandRefused]]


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
    ids: bytes = b""  # the ranges of entry ids, unless they follow from the time and the offsets


@dataclass(slots=True)
class OpenProducer(Command):
    """Activates a producer's epoch. An append of an older epoch either precedes this entry and is
    counted, or follows it and is refused. A repeat changes nothing."""

    producer_id: int
    epoch: int


@dataclass(slots=True)
class ProducerOpened(Reply):
    """Reports a producer's state. Its next base sequence is `last_sequence` + 1. That field and
    `last_offset` are None if it has stored nothing here."""

    epoch: int
    last_sequence: int | None
    last_offset: int | None
    producer_state: bytes


@dataclass(slots=True)
class ExpireProducers(Command):
    """Removes those of at most 1,000 producers that have been idle for `idle_ms` of log time, and
    for at least PRODUCER_IDLE_MS_MIN. Idleness is checked again, as the leader may be early."""

    producer_ids: tuple[int, ...]
    idle_ms: int


@dataclass(slots=True)
class ProducersExpired(Reply):
    count: int


@dataclass(slots=True)
class FenceSlotMap(Command):
    """Refuses later appends that were routed by a slot map with a lower epoch."""

    partition_epoch: int


@dataclass(slots=True)
class SlotMapFenced(Reply):
    """All records that a slot map below `partition_epoch` routed are below `boundary_offset`."""

    partition_epoch: int
    boundary_offset: int
