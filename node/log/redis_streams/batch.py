"""Collects new entries of one stream for a single command, and reads the command's result."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import NamedTuple

from node.base.records.batches import batch_of
from node.base.records.ingest import BatchLimits
from node.partition.redis_streams.ids import (
    AddOutcome,
    IdMode,
    RefPolicy,
    pack_id,
    unpack_ids,
    unpack_ranges,
)
from node.v1 import entries_pb2 as pb

BATCH_ENTRIES_MAX = 2_000
DELETED_AT_ONCE_MAX = 1_000
_DELETION_VISITS_MAX = 5_000
_BATCH_BYTES_MAX = 1 << 20
_BATCH_TRIMS_MAX = 100  # Each may cost a search of the index.
_BATCH_GROUP_TRIMS_MAX = 4  # With ACKED or DELREF, each also visits every group.
_AUTOMATIC = bytes([IdMode.AUTOMATIC])

# An id, or why the entry has none. An AddOutcome is an int too, so test for it first.
IdOrFailure = int | AddOutcome


class TrimRule(NamedTuple):
    """`threshold` is a length, or with `is_by_id` the lowest id that stays. See EntryTrim."""

    threshold: int
    is_by_id: bool = False
    is_approximate: bool = False
    limit: int = 0
    policy: RefPolicy = RefPolicy.KEEP

    def message(self) -> pb.EntryTrim:
        trim = pb.EntryTrim(
            is_approximate=self.is_approximate, limit=self.limit, policy=self.policy
        )
        if self.is_by_id:
            trim.id_min = pack_id(self.threshold)
        else:
            trim.length_max = self.threshold
        return trim


class NewEntry(NamedTuple):
    """Holds a serialized Record. `operand` belongs to the mode, as EntryAdditions describes."""

    record: bytes
    mode: IdMode = IdMode.AUTOMATIC
    operand: bytes = b""
    trim: TrimRule | None = None


class EntryBatch:
    """The entries of several XADDs. `topic` is the full name that their callers used."""

    def __init__(self, limits: BatchLimits, topic: str = "") -> None:
        self.topic = topic
        self.size = 0
        self._bytes_max = min(limits.batch_bytes_max, _BATCH_BYTES_MAX)
        self._records: list[bytes] = []
        self._modes = bytearray()
        self._operands = bytearray()
        # Each rule has the range of entries that asked for it, as a first and an end index.
        self._trims: list[tuple[TrimRule, int, int]] = []

    def __len__(self) -> int:
        return len(self._records)

    def add(self, entry: NewEntry) -> bool:
        """Returns False if the batch is full. An empty one takes any entry."""
        record, mode, operand, trim = entry
        index = len(self._records)
        size = self.size + len(record)
        if index and (size > self._bytes_max or index == BATCH_ENTRIES_MAX):
            return False
        if trim is not None and not self._add_trim(trim, mode, index):
            return False
        self.size = size
        self._records.append(record)
        self._modes.append(mode)
        self._operands += operand
        return True

    def add_plain(self, records: Sequence[bytes], size: int) -> bool:
        """Adds all or none of these entries, which have automatic ids and no trim."""
        count = len(self._records)
        is_full = self.size + size > self._bytes_max or count + len(records) > BATCH_ENTRIES_MAX
        if count and is_full:
            return False
        self.size += size
        self._records += records
        self._modes += _AUTOMATIC * len(records)
        return True

    def _add_trim(self, trim: TrimRule, mode: IdMode, index: int) -> bool:
        """Attaches a trim to the entry at this index, or returns False if there are too many."""
        if self._trims:
            earlier, first, end = self._trims[-1]
            if end == index and _replaces(trim, mode, earlier):
                self._trims[-1] = trim, first, index + 1
                return True
        trims_max = _BATCH_TRIMS_MAX if trim.policy == RefPolicy.KEEP else _BATCH_GROUP_TRIMS_MAX
        if len(self._trims) >= trims_max:
            return False
        self._trims.append((trim, index, index + 1))
        return True

    def request(self) -> pb.ChangeEntriesRequest:
        request = pb.ChangeEntriesRequest(batch=batch_of(self._records), topic=self.topic)
        add = request.change.add
        add.SetInParent()
        if self._operands:
            add.modes, add.operands = bytes(self._modes), bytes(self._operands)
        for rule, first_index, end_index in self._trims:
            trim = rule.message()
            trim.first_place = first_index
            trim.end_place = end_index
            add.trims.append(trim)
        return request


def _replaces(trim: TrimRule, mode: IdMode, earlier: TrimRule) -> bool:
    """Returns whether a trim removes all that the one before it would."""
    if 0 < trim.limit < 2 * BATCH_ENTRIES_MAX:
        return False  # LIMIT applies to each trim, so a merged one might remove too few entries.
    if trim == earlier:
        return True
    is_higher = trim.is_by_id and trim.threshold > earlier.threshold
    has_same_options = trim[1:] == earlier[1:]  # all fields except the threshold
    return is_higher and mode is IdMode.AUTOMATIC and has_same_options


async def pause_if_large(size: int) -> None:
    """Yields to the event loop between the stages of a large entry, each of which copies it."""
    if size > 2 * _BATCH_BYTES_MAX:
        await asyncio.sleep(0)


def deleted_at_once(queues: int) -> int:
    """Returns how many ids one log entry may delete, given that each concerns every queue."""
    return min(DELETED_AT_ONCE_MAX, _DELETION_VISITS_MAX // max(1, queues)) or 1


def added_of(result: pb.EntryResult) -> Sequence[IdOrFailure]:
    """Returns the outcome of each entry of a batch. A repeat has the id of its original."""
    ids = unpack_ranges(result.id_runs)
    if not result.outcomes:
        return ids
    sources = {
        AddOutcome.STORED: iter(ids),
        AddOutcome.REPEATED: iter(unpack_ids(result.repeated_ids)),
    }
    outcomes = map(AddOutcome, result.outcomes)
    return [next(sources[outcome]) if outcome in sources else outcome for outcome in outcomes]
