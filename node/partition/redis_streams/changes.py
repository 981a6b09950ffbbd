"""Applies the changes that Redis clients make to a stream's entries, each of them once.

A change names its writer and has a rising number. The stream keeps each writer's latest result,
which answers a repeat. An entry is undecided if its id or its idempotence key conflicts with an
open transaction, because an abort would remove the conflict.

The entry id `ms`-`seq` is held as the number `ms << 64 | seq`. `digests` is an idempotence key.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace

from node.partition.cleanup.compacted import ABORTED_BYTES_MAX
from node.partition.commands import (
    Append,
    CommandRefused,
    Effect,
    EntriesChanged,
    Outcome,
    Reason,
    RecordsAppended,
    Reply,
    TransactionRef,
)
from node.partition.offset_bits import bits_at
from node.partition.partition import Partition
from node.partition.redis_groups.references import needed_from
from node.partition.redis_streams.aborts import (
    OtherTransactions,
    entries_added,
    note_ids,
    undoes_aborts,
)
from node.partition.redis_streams.copying import apply_copy
from node.partition.redis_streams.expiry import DEADLINE_MS_MAX, EXPIRED
from node.partition.redis_streams.idempotence import DIGEST_BYTES, Remembered
from node.partition.redis_streams.ids import (
    ID_BYTES,
    ID_MAX,
    SEQUENCE_MAX,
    AddOutcome,
    IdMode,
    RefPolicy,
    automatic_id,
    pack_id,
    pack_ranges,
    unpack_id,
    unpack_ids,
)
from node.partition.redis_streams.removal import Trimmer, delete_entries
from node.partition.redis_streams.table import LatestChange
from node.partition.transaction_steps import end_transaction, join
from node.partition.transactions import Key
from node.v1 import entries_pb2 as pb

UNDECIDED = CommandRefused(
    Reason.OPERATION_CONFLICT, "an open transaction has added an entry with this or a higher id"
)
_SUPERSEDED = CommandRefused(Reason.OPERATION_CONFLICT, "the writer has made a later change")
_EXPIRED = CommandRefused(Reason.OPERATION_CONFLICT, "the key has expired")
_NO_ROOM = CommandRefused(
    Reason.QUOTA,
    "the partition has too many deleted entries among its records; trim it",
    limit=("aborted_state_bytes_per_partition", ABORTED_BYTES_MAX),
)


@dataclass(slots=True)
class _Numbering:
    """Holds the decisions about a batch. They take effect only if the partition accepts it."""

    ids: Sequence[int]  # of the stored entries
    outcomes: bytes = b""  # an AddOutcome for each entry, or empty if all are stored
    repeated_ids: list[int] = field(default_factory=list)
    remembered: dict[bytes, int] = field(default_factory=dict)  # indexes in `ids`, by digests


def add_entries(machine: Partition, append: Append, store: Callable[[Append], Outcome]) -> Outcome:
    """Numbers the records of an append, and lets `store` give offsets to the accepted ones."""
    change = pb.EntryChange.FromString(append.entries)
    if (repeat := _answer_repeat(machine, change)) is not None:
        return repeat, ()
    ref = append.transaction
    transaction = None if ref is None else (ref.producer_id, ref.number)
    numbering = _assign_ids(machine, change.add, append.record_count, transaction)
    table = machine.entries
    ids = numbering.ids
    outcomes = numbering.outcomes
    if AddOutcome.UNDECIDED in outcomes and not change.add.reports_undecided:
        return UNDECIDED, ()
    result = pb.EntryResult(id_runs=pack_ranges(ids), outcomes=outcomes)
    effects: tuple[Effect, ...] = ()
    if ids:
        reply, effects = store(replace(append, record_count=len(ids)) if outcomes else append)
        if not effects:
            return reply, ()
        appended = effects[0]
        assert isinstance(appended, RecordsAppended), f"{appended} of an append"
        appended.ids = result.id_runs
        if outcomes:
            not_stored = [
                index for index, outcome in enumerate(outcomes) if outcome != AddOutcome.STORED
            ]
            appended.skipped = bits_at(not_stored, len(outcomes))
        old_last_id = table.last_id
        decided_id = table.decided_id
        table.last_id = ids[-1]
        table.added_end = machine.next_offset
        note_ids(machine, append, decided_id)
        for digests, index in numbering.remembered.items():
            offset = -1 if append.transaction is None else appended.base_offset + index
            remembered = Remembered(ids[index], machine.log_time_ms, offset)
            machine.idempotence.remember(digests, remembered)
        if change.add.trims:
            effects += _trim_after(Trimmer(machine, change, old_last_id, ids), change.add, outcomes)
        if change.HasField("copy"):
            effects += apply_copy(machine, change.copy)
    if numbering.repeated_ids:
        machine.idempotence.repeated += len(numbering.repeated_ids)
        result.repeated_ids = b"".join(map(pack_id, numbering.repeated_ids))
    if change.expiry_rules:
        result.expiry_outcomes = _apply_rules(machine, change.expiry_rules, None)
    return _store_result(machine, change, result), effects


def change_entries(machine: Partition, data: bytes) -> Outcome:
    """Applies any change other than an addition."""
    change = pb.EntryChange.FromString(data)
    if change.expire_ms:
        machine.entries.expiry.expire(change.expire_ms)
        return EntriesChanged(b""), ()
    if (repeat := _answer_repeat(machine, change)) is not None:
        return repeat, ()
    result = pb.EntryResult()
    effects: tuple[Effect, ...] = ()
    match change.WhichOneof("kind"):
        case "trim":
            trimmer = Trimmer(machine, change, machine.entries.last_id)
            length = trimmer.length()
            trimmer.trim(change.trim)
            effects = trimmer.finish()
            result.removed = length - trimmer.length()
        case "delete":
            if not machine.compacted.has_room_for_aborts:
                return _NO_ROOM, ()
            entries = zip(change.delete.offsets, unpack_ids(change.delete.ids), strict=True)
            policy = RefPolicy(change.delete.policy)
            outcomes, effects = delete_entries(machine, entries, policy, needed_from(change))
            result.outcomes = bytes(outcomes)
        case "set_id":
            result.failure = _set_id(machine, change.set_id)
        case "configure":
            machine.idempotence.configure(change.configure.duration_s, change.configure.size_max)
        case "remember":
            result.failure = _remember(machine, change.remember)
        case "set_expiry":
            if (refused := _set_expiry(machine, change, result)) is not None:
                return refused, ()
        case None if change.HasField("copy"):
            effects = apply_copy(machine, change.copy)
        case kind:
            raise AssertionError(f"no change of entries: {kind}")
    return _store_result(machine, change, result), effects


def _answer_repeat(machine: Partition, change: pb.EntryChange) -> Reply | None:
    """Returns the reply to a repeated or late change, or to any change of an expired stream.
    Returns None if the change must be applied."""
    assert machine.entries.is_active, "a change of entries below machine version 13"
    latest = machine.entries.writers.get(change.writer)
    if latest is None or change.number > latest.number:
        return _EXPIRED if machine.entries.expiry.deadline_ms == EXPIRED else None
    return EntriesChanged(latest.result, True) if change.number == latest.number else _SUPERSEDED


def _store_result(machine: Partition, change: pb.EntryChange, result: pb.EntryResult) -> Reply:
    latest = LatestChange(change.number, machine.applied_index, result.SerializeToString())
    machine.entries.note_change(change.writer, latest)
    return EntriesChanged(latest.result)


def _assign_ids(
    machine: Partition, add: pb.EntryAdditions, count: int, own: Key | None
) -> _Numbering:
    """Gives each entry of a batch its id, or the reason why it is not stored. `own` is the batch's
    transaction."""
    last_id = machine.entries.last_id
    now_ms = machine.append_time_ms
    first = automatic_id(last_id, now_ms)
    if not add.modes and first + count <= ID_MAX:
        return _Numbering(range(first, first + count))
    ids: list[int] = []
    numbering = _Numbering(ids)
    outcomes = bytearray()
    operands = add.operands  # the digests or the id of each entry whose mode has one, concatenated
    operand_at = 0
    others = OtherTransactions(machine, own)
    for mode in add.modes or bytes(count):  # A zero byte is IdMode.AUTOMATIC.
        entry_id = automatic_id(last_id, now_ms)
        highest_id = ID_MAX  # the highest id that the entry would accept
        digests = b""
        if mode == IdMode.IDEMPOTENT:
            digests = operands[operand_at : operand_at + 2 * DIGEST_BYTES]
            operand_at += 2 * DIGEST_BYTES
            index = numbering.remembered.get(digests)
            original = (
                _find_remembered(machine, digests) if index is None else Remembered(ids[index], 0)
            )
            if original:
                if others.hold(original.offset):
                    outcomes.append(AddOutcome.UNDECIDED)
                else:
                    numbering.repeated_ids.append(original.entry_id)
                    outcomes.append(AddOutcome.REPEATED)
                continue
        elif mode:  # The client has given the id, or its milliseconds.
            entry_id = unpack_id(operands[operand_at : operand_at + ID_BYTES])
            operand_at += ID_BYTES
            highest_id = entry_id
            if mode == IdMode.NEXT_SEQUENCE:  # "<ms>-*"
                highest_id = entry_id | SEQUENCE_MAX
                is_same_ms = entry_id >> 64 == (last_id + 1) >> 64
                if is_same_ms:
                    entry_id = last_id + 1
        if last_id == ID_MAX or entry_id <= last_id:
            fits_after_aborts = not ids and highest_id > others.taken_id
            if fits_after_aborts:
                outcomes.append(AddOutcome.UNDECIDED)
            else:
                outcomes.append(AddOutcome.EXHAUSTED if last_id == ID_MAX else AddOutcome.TOO_SMALL)
            continue
        if digests:
            numbering.remembered[digests] = len(ids)
        outcomes.append(AddOutcome.STORED)
        ids.append(entry_id)
        last_id = entry_id
    numbering.outcomes = bytes(outcomes) if len(ids) < count else b""
    return numbering


def _find_remembered(machine: Partition, digests: bytes) -> Remembered | None:
    """Returns a remembered message. Older versions also remember the aborted ones."""
    known = machine.idempotence.find(digests, machine.log_time_ms)
    if known is None or known.offset < 0 or undoes_aborts(machine):
        return known
    return None if machine.compacted.bits(known.offset, 1) else known


def _trim_after(trimmer: Trimmer, add: pb.EntryAdditions, outcomes: bytes) -> tuple[Effect, ...]:
    """Applies the trims of a batch, except those whose entries were all refused."""
    for trim in add.trims:
        if not outcomes:
            trimmer.trim(trim, trim.end_place)
        elif AddOutcome.STORED in outcomes[trim.first_place : trim.end_place]:
            trimmer.trim(trim, outcomes.count(AddOutcome.STORED, 0, trim.end_place))
    return trimmer.finish()


def _set_expiry(
    machine: Partition, change: pb.EntryChange, result: pb.EntryResult
) -> CommandRefused | None:
    """Applies the change's expiry rules, within a transaction if it names one."""
    within = change.set_expiry
    own = None
    ref = TransactionRef(within.producer_id, within.number, within.started_ms, within.name)
    if ref.number:
        if (refused := machine.transactions.check(ref)) is not None:
            return refused
        join(machine, ref, machine.applied_index)
        own = ref.producer_id, ref.number
    result.expiry_outcomes = _apply_rules(machine, change.expiry_rules, own)
    if within.commits:
        end_transaction(machine, ref, True)
    return None


def concerns_only_expiry(data: bytes) -> bool:
    return pb.EntryChange.FromString(data).WhichOneof("kind") in ("set_expiry", "expire_ms")


def repeat_expiry_rules(machine: Partition, append: Append) -> None:
    """Keeps the deadline that an append has set, if salvage may have altered or skipped it."""
    machine.advance_wall_time(append.stamp.date_ms)
    _apply_rules(machine, pb.EntryChange.FromString(append.entries).expiry_rules, None)


def _apply_rules(machine: Partition, rules: Sequence[pb.ExpiryRule], own: Key | None) -> bytes:
    """Changes the stream's deadline, and returns for each rule whether its conditions held."""
    outcomes = bytearray()
    for rule in rules:
        base_ms = machine.append_time_ms if rule.is_relative else 0
        deadline_ms = min(base_ms + rule.ms, DEADLINE_MS_MAX)
        outcomes.append(machine.entries.expiry.change(deadline_ms, rule.conditions, own))
    return bytes(outcomes)


def _set_id(machine: Partition, wanted: pb.LastEntryId) -> pb.EntryFailure:
    """Applies XSETID. The leader has looked up `top_id`, that of the last stored entry, when the
    partition ended at `wanted.next_offset`."""
    table = machine.entries
    entry_id = unpack_id(wanted.id)
    has_grown = machine.next_offset != wanted.next_offset
    if entry_id < table.max_deleted_id:
        return pb.ENTRY_FAILURE_BELOW_MAX_DELETED
    if entry_id < (table.last_id if has_grown else unpack_id(wanted.top_id)):
        return pb.ENTRY_FAILURE_BELOW_TOP
    if wanted.HasField("entries_added"):
        if wanted.entries_added < machine.count_records():
            return pb.ENTRY_FAILURE_ADDED_BELOW_LENGTH
        table.added_shift += wanted.entries_added - entries_added(machine)
    table.last_id = entry_id
    table.note_decided()
    table.max_deleted_id = unpack_id(wanted.max_deleted_id) or table.max_deleted_id
    return pb.ENTRY_FAILURE_UNSPECIFIED


def _remember(machine: Partition, wanted: pb.IdempotentEntry) -> pb.EntryFailure:
    """Gives a stored entry an idempotence key, unless another entry has that key."""
    entry_id = unpack_id(wanted.id)
    offset = wanted.offset
    if not 0 <= offset < machine.stable_offset or machine.live_offset(offset) != offset:
        return pb.ENTRY_FAILURE_NO_ENTRY
    if (known := _find_remembered(machine, wanted.digests)) is None:
        machine.idempotence.remember(wanted.digests, Remembered(entry_id, machine.log_time_ms))
    elif known.entry_id != entry_id:
        return pb.ENTRY_FAILURE_OTHER_ENTRY
    return pb.ENTRY_FAILURE_UNSPECIFIED
