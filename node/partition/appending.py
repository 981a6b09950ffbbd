"""Applies appends: detects repeats, assigns offsets and leases the new records.

A repeat is recognized by its producer's sequence, by a dedup id, or by the origin and number of a
dead letter. It gets a reply, but is not stored again.
"""

from __future__ import annotations

from dataclasses import replace

from cluster import features
from node.partition import commands as c
from node.partition import transaction_steps
from node.partition.append_parts import add_answer, parts_of
from node.partition.cleanup.compacted import ABORTED_BYTES_MAX
from node.partition.offset_bits import range_bits
from node.partition.partition import Partition
from node.partition.queues.columns import entries_of
from node.partition.queues.rows import histories_of
from node.partition.redis_streams.aborts import note_ids
from node.partition.redis_streams.ids import ID_MAX

_NO_ROOM = c.CommandRefused(
    c.Reason.QUOTA,
    "the partition retains too many aborted records; shorten the topic's retention",
    limit=("aborted_state_bytes_per_partition", ABORTED_BYTES_MAX),
)
_NO_ROOM_FOR_GAPS = replace(
    _NO_ROOM, message="the partition's offsets have too many gaps; delete old records at the source"
)
_CROWDED_ID = ID_MAX - (1 << 20)  # Above it, the ids may not suffice for a whole batch.
_NO_IDS = c.CommandRefused(c.Reason.QUOTA, "a Redis client has used up the partition's entry ids")


def append_batch(machine: Partition, index: int, append: c.Append) -> c.Outcome:
    """Returns the reply, and the effect that indexes the stored records, if there are any."""
    if machine.entries.last_id > _CROWDED_ID and not append.entries:
        return _NO_IDS, ()
    if append.kept is not None and not machine.compacted.has_room_for_aborts:
        return _NO_ROOM_FOR_GAPS, ()

    base_offset = machine.next_offset
    skipped = 0  # a bit for each record of the batch that gets no offset
    if append.dedup_ids:
        reply, skipped = _assign_parts(machine, append)
    elif append.transaction is None:
        reply = _assign_offsets(machine, append)
    else:
        reply = _assign_in_transaction(machine, index, append, append.transaction)
    record_count = machine.next_offset - base_offset
    if not record_count:
        return reply, ()

    if append.kept is not None:
        machine.compacted.add_gaps(base_offset, machine.next_offset, append.kept)
        machine.count_unused(record_count - append.kept.bit_count())
    if not machine.transactions.writing:  # An open transaction hides all later records.
        machine.stable_offset = machine.next_offset
        if append.grants and not skipped:  # They refer to positions in the whole batch.
            _grant_leases(machine, append, base_offset)

    start_bytes = machine.stored_bytes_ever
    machine.stored_bytes_ever += len(append.batch)
    created_min_ms, created_max_ms = _created_range(append, machine.append_time_ms)
    effect = c.RecordsAppended(
        index,
        base_offset,
        record_count,
        machine.append_time_ms,
        created_min_ms,
        created_max_ms,
        start_bytes,
        len(append.batch),
        append.features,
        append.columns,
        skipped,
    )
    if machine.entries.is_active and not append.entries:
        _assign_redis_ids(machine, append, effect)
    return reply, (effect,)


def _assign_redis_ids(machine: Partition, append: c.Append, effect: c.RecordsAppended) -> None:
    """Gives the new records the ids under which Redis clients see them.

    An id has the append time in its upper 64 bits and the offset in its lower ones. If a client has
    chosen a higher id before, the ids continue from that one and must be stored in the index.
    """
    entries = machine.entries
    decided_id = entries.decided_id if machine.transactions.writing else 0
    time_bits = machine.append_time_ms << 64
    first_id = time_bits | effect.base_offset
    if first_id > entries.last_id:
        entries.last_id = time_bits | (machine.next_offset - 1)
    else:
        effect.ids = entries.take_next(effect.record_count)
    if machine.transactions.writing:
        note_ids(machine, append, decided_id)


def _assign_offsets(machine: Partition, append: c.Append) -> c.Appended | c.CommandRefused:
    """Stores a batch or refuses it. Repeats are detected before `expected_next_offset` is
    checked, because the request's own first attempt may have moved the next offset."""
    answer = _answer_if_stale(machine, append) if machine.fence.epoch else None
    answer = answer or _answer_without_storing(machine, append)
    if answer is not None:
        return answer
    count = append.record_count
    base_offset = machine.next_offset
    now_ms = machine.append_time_ms
    if append.producer is not None:
        _advance_sequence(machine, append.producer, append, base_offset, now_ms)
    if append.dedup_id:
        machine.dedup.appended(
            append.dedup_id,
            machine.settings,
            offset=base_offset,
            append_time_ms=now_ms,
            log_time_ms=machine.log_time_ms,
        )
    if append.origin is not None:
        machine.origins.appended(append.origin, count, machine.log_time_ms)
        machine.letters_end = base_offset + count
        if append.features & c.ADDRESSED:
            machine.redrives.returned(base_offset, base_offset + count)
    machine.next_offset = base_offset + count
    return c.Appended(base_offset, count, now_ms)


def _assign_in_transaction(
    machine: Partition, index: int, append: c.Append, ref: c.TransactionRef
) -> c.Appended | c.CommandRefused:
    """Stores a transactional batch or refuses it. A refused one does not open a transaction."""
    transactions = machine.transactions
    producer = append.producer
    assert producer is not None, "a transactional append without producer"
    refused = transactions.check(ref)
    if refused is not None:
        original_reply = transactions.repeated_commit(ref) if append.commits else None
        return original_reply or refused

    batch_number = None
    if producer.rules is c.SequenceRules.BATCH_NUMBERS:
        # The transaction recognizes repeats by their number, in place of the table of producers.
        batch_number = producer.base_sequence
        if repeat := transactions.repeated_batch(ref, batch_number):
            return repeat
        append = replace(append, producer=None)

    if (refused := _check_room(machine)) is not None:
        if batch_number is None:  # A repeat needs no room.
            return machine.producers.check(producer, append.record_count) or refused
        return refused

    reply = _assign_offsets(machine, append)
    if isinstance(reply, c.Appended) and not reply.duplicate:
        transaction = transaction_steps.join(machine, ref, index)
        transactions.add_batch(transaction, reply, len(append.batch), batch_number)
        if append.commits:
            transaction_steps.end_transaction(machine, ref, True, reply)
    return reply


def _check_room(machine: Partition) -> c.CommandRefused | None:
    """Returns None if another transactional batch fits."""
    return machine.transactions.check_room() if machine.compacted.has_room_for_aborts else _NO_ROOM


def check_numbered_batch(machine: Partition, append: c.Append) -> c.CommandRefused | None:
    """Returns why `append_batch` would not store the first batch of a transaction with
    SequenceRules.BATCH_NUMBERS, and changes nothing."""
    assert append.transaction is not None, "the batch is in no transaction"
    if machine.entries.last_id > _CROWDED_ID:
        return _NO_IDS
    refused = machine.transactions.check(append.transaction) or _check_room(machine)
    return refused or machine.fence.check(append.partition_epoch)


def _assign_parts(machine: Partition, append: c.Append) -> tuple[c.Reply, int]:
    """Stores the new records of an Append with `dedup_ids`. Returns the reply, and a bit for each
    record that was a duplicate or was refused."""
    ids = append.dedup_ids
    base_offset = machine.next_offset
    now_ms = machine.append_time_ms
    assert len(ids) == append.record_count, f"{len(ids)} ids for {append.record_count} records"
    if (
        append.producer is None
        and machine.fence.check(append.partition_epoch) is None
        and machine.dedup.accepts_all(ids, machine.settings)
    ):
        machine.dedup.appended_all(
            ids,
            machine.settings,
            offset=base_offset,
            append_time_ms=now_ms,
            log_time_ms=machine.log_time_ms,
        )
        machine.next_offset += len(ids)
        return c.Appended(base_offset, len(ids), now_ms), 0
    parts: list[tuple[int, c.Appended | c.CommandRefused]] = []
    for part in parts_of(append):
        add_answer(parts, part.record_count, _assign_offsets(machine, part))
    index = 0
    skipped = 0
    for count, answer in parts:
        if isinstance(answer, c.CommandRefused) or answer.duplicate:
            skipped |= range_bits(index, count)
        index += count
    if skipped:
        return c.AppendedInPart(parts), skipped
    _, reply = parts[0]  # `add_answer` has merged all parts into one.
    return reply, 0


def _answer_if_stale(machine: Partition, append: c.Append) -> c.Appended | c.CommandRefused | None:
    """Answers a batch that an older slot map routed, and changes nothing. STALE_PARTITIONS
    promises that no copy is stored, so repeats and unknown producers are answered first."""
    stale = machine.fence.check(append.partition_epoch)
    if stale is None:
        return None
    answer = None
    if append.producer is not None:
        answer = machine.producers.check(append.producer, append.record_count)
    if isinstance(answer, c.CommandRefused) and answer.reason is c.Reason.SEQUENCE_GAP:
        assert append.producer is not None
        if append.producer.base_sequence > (answer.expected_sequence or 0):
            answer = None  # it follows a batch that was refused as stale
    if answer is not None:
        return _answer_without_storing(machine, append)
    if append.dedup_id and append.producer is None:
        return machine.dedup.find(append.dedup_id, machine.settings, machine.log_time_ms) or stale
    return stale


def _answer_without_storing(
    machine: Partition, append: c.Append
) -> c.Appended | c.CommandRefused | None:
    """Returns the reply to a repeated or refused batch, or None if it is to be stored."""
    count = append.record_count
    assert count > 0, "an append without records"
    if append.origin is not None:
        return machine.origins.check(append.origin)
    producer = append.producer
    dedup_id = append.dedup_id
    if producer is not None:
        answer = machine.producers.check(producer, count)
        if isinstance(answer, c.CommandRefused) and dedup_id and answer.already_stored:
            # Such a record is not in the producer's window, so only its id gives the offset.
            answer = machine.dedup.find(dedup_id, machine.settings, machine.log_time_ms) or answer
        if answer is not None:
            return answer
    if dedup_id:
        assert count == 1, f"a dedup id for {count} records"
        answer = machine.dedup.check(dedup_id, machine.settings, machine.log_time_ms)
        if producer is not None and isinstance(answer, c.Appended):
            # The duplicate is not stored, but it still uses up its sequence number.
            _advance_sequence(machine, producer, append, answer.base_offset, answer.append_time_ms)
        if answer is not None:
            return answer
    expected = append.expected_next_offset
    if expected is not None and expected != machine.next_offset:
        text = f"the next offset is {machine.next_offset}, not {expected}"
        return c.CommandRefused(c.Reason.EXPECTED_OFFSET, text, next_offset=machine.next_offset)
    return None


def _advance_sequence(
    machine: Partition,
    producer: c.ProducerSequence,
    append: c.Append,
    base_offset: int,
    append_time_ms: int,
) -> None:
    machine.producers.appended(
        producer,
        record_count=append.record_count,
        base_offset=base_offset,
        append_time_ms=append_time_ms,
        log_time_ms=machine.log_time_ms,
        producer_state=append.producer_state,
        in_window=not append.dedup_id,
        is_evictable=not producer.rules and machine.machine_version >= features.CROWDED_PRODUCERS,
    )


def _grant_leases(machine: Partition, append: c.Append, base_offset: int) -> None:
    """Applies an append's leases in order, except those that do not begin at the cursor."""
    at_ms = machine.wall_time_ms if machine.machine_version >= features.LEASE_OPTIONS else 0
    has_terms = append.grant_terms and machine.machine_version >= features.GRANT_TERMS
    histories = histories_of(append.grant_terms) if has_terms else {}
    for number, session, lease_ms, first, count in entries_of(append.grants, width=5):
        queue = machine.queues.numbered(number)
        if queue is not None and queue.cursor == base_offset + first:
            expires_at_ms = machine.log_time_ms + lease_ms if lease_ms else 0
            queue.lease_next(session, expires_at_ms, count, at_ms, histories.get(number))


def _created_range(append: c.Append, append_time_ms: int) -> tuple[int, int]:
    """Returns the range of creation times. A record without one uses the append time."""
    if append.created_count == append.record_count:
        return append.created_min_ms, append.created_max_ms
    if append.created_count == 0:
        return append_time_ms, append_time_ms
    return min(append.created_min_ms, append_time_ms), max(append.created_max_ms, append_time_ms)
