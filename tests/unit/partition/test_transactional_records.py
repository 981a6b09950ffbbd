"""Tests the machine's transactional records, by examples and against a simple model."""

from __future__ import annotations

import gc
import sys
from dataclasses import replace
from random import Random

import pytest

from node.partition import transactions
from node.partition.cleanup import compacted
from node.partition.cleanup.compacted import CHUNK_OFFSETS, CompactedOffsets
from node.partition.cleanup.holes import Hole
from node.partition.cleanup.retention import BatchLocation, first_offset_by_time
from node.partition.commands import (
    Append,
    Appended,
    Command,
    CommandRefused,
    Compact,
    CorrectTime,
    Deliver,
    EndTransaction,
    ExpireProducers,
    OpenQueue,
    PositionCommit,
    ProducerSequence,
    PurgeQueue,
    Reason,
    Reply,
    SeekQueue,
    SequenceRules,
    StageInputs,
    Stamp,
    TransactionEnded,
    TransactionRef,
    Trim,
)
from node.partition.machine import PartitionMachine
from node.partition.offset_bits import offsets_of, range_bits
from node.partition.queues.update import GiveUp, QueueAcks, QueueUpdate, SessionOpening
from node.store.replica import codec

NOW = Stamp(1_000, 1_000)
A, B = TransactionRef(1, 1, 900, "a"), TransactionRef(2, 1, 900)


def batch(ref: TransactionRef, number: int = 0, count: int = 1, **fields: object) -> Append:
    producer = ProducerSequence(ref.producer_id, 1, number, SequenceRules.BATCH_NUMBERS)
    return replace(Append(NOW, b"x" * count, count, producer, transaction=ref), **fields)


def reason(reply: Reply) -> Reason | None:
    return reply.reason if isinstance(reply, CommandRefused) else None


class Partition:
    """Applies commands through the codec. A twin continues from a checkpoint after each."""

    def __init__(self) -> None:
        self.machine, self._twin = PartitionMachine(12), PartitionMachine(12)
        self._stored: tuple[dict, dict] = {}, {}

    def apply(self, command: Command) -> Reply:
        index, replies = self.machine.applied_index + 1, []
        assert codec.decode(codec.encode(command)) == command
        for machine, stored in zip((self.machine, self._twin), self._stored, strict=True):
            replies.append(machine.apply(index, 1, command))
            for name, data in machine.freeze().changed_segments():
                stored[name] = data
                if data is None:
                    del stored[name]
        assert replies[0] == replies[1]
        assert self._stored[0] == self._stored[1]
        self._twin = PartitionMachine.restored(index, self._stored[1].items())
        assert self._twin.stable_offset == self.machine.stable_offset
        return replies[0][0]

    def visible(self) -> list[int]:
        return list(offsets_of(0, self.machine.stored_bits(0, self.machine.stable_offset)))


class Model:
    """Keeps the owner of every record, and the outcome of every transaction."""

    def __init__(self) -> None:
        self.owners: list[TransactionRef | None] = []
        self.batches: dict[tuple[TransactionRef, int], int] = {}
        self.outcomes: dict[TransactionRef, bool] = {}
        self.first = 0

    def is_late(self, ref: TransactionRef) -> bool:
        is_open = ref in self.owners and ref not in self.outcomes
        ended = (one.number for one in self.outcomes if one.producer_id == ref.producer_id)
        return not is_open and ref.number <= max(ended, default=0)

    @property
    def stable(self) -> int:
        hidden = (n for n, ref in enumerate(self.owners) if ref and ref not in self.outcomes)
        return next(hidden, len(self.owners))

    def visible(self, first: int = 0) -> list[int]:
        offsets = range(max(first, self.first), self.stable)
        return [n for n in offsets if (ref := self.owners[n]) is None or self.outcomes[ref]]


@pytest.mark.parametrize(
    "seed", [*range(2), *(pytest.param(n, marks=pytest.mark.exhaustive) for n in range(2, 60))]
)
def test_late_and_repeated_commands_agree_with_a_model(seed: int) -> None:
    random, partition, model = Random(seed), Partition(), Model()
    machine, leased = partition.machine, list[int]()
    number = partition.apply(OpenQueue(NOW, "q", 0)).queue
    partition.apply(Deliver(NOW, (QueueUpdate(number, opened=(SessionOpening("s", 9_000, ""),)),)))
    queue = machine.queues.numbered(number)
    for step in range(150):
        ref = TransactionRef(random.randint(1, 3), 1 + step // 12 + random.randrange(3), 900)
        choice, count, end = random.random(), random.randint(1, 4), len(model.owners)
        if choice < 0.45:
            key = ref, random.randrange(3)
            reply = partition.apply(batch(*key, count))
            if model.is_late(ref):
                assert reason(reply) is Reason.TRANSACTION_NOT_OPEN
            else:
                assert (reply.duplicate, reply.base_offset) == (
                    key in model.batches,
                    model.batches.setdefault(key, end),
                )
                model.owners += [ref] * (0 if reply.duplicate else count)
        elif choice < 0.75:
            if random.random() < 0.6 and model.stable < end:
                ref = model.owners[model.stable]
            commit, was_late = random.random() < 0.5, model.is_late(ref)
            reply = partition.apply(EndTransaction(NOW, ref, commit))
            if not was_late:
                assert reply == TransactionEnded(model.outcomes.setdefault(ref, commit))
            else:
                assert reply.committed in (None, model.outcomes.get(ref))
        elif choice < 0.85:
            assert partition.apply(Append(NOW, b"x", count)).base_offset == end
            model.owners += [None] * count
        elif choice < 0.88:
            below = random.randint(0, end)
            partition.apply(Trim(NOW, below))
            model.first = max(model.first, min(below, model.stable))
        else:
            cursor, known = queue.cursor, set(queue.leases)
            grant = QueueUpdate(number, granted=(queue.next_session - 1, 0, 0, cursor, count))
            partition.apply(Deliver(NOW, (grant,)))
            new = [lease for lease_id, lease in queue.leases.items() if lease_id not in known]
            leased = [n for lease in new for n in offsets_of(lease.base_offset, lease.bits)]
            fits = cursor + count <= model.stable
            assert leased == [n for n in model.visible(cursor) if fits and n < cursor + count]
        assert (machine.stable_offset, partition.visible()) == (model.stable, model.visible())
        assert machine.count_records() == len(model.visible())
        ahead = model.visible(queue.cursor)
        assert queue.backlog_records(machine.stable_offset) == len(ahead)
        assert queue.cursor == (ahead[0] if ahead else model.stable)


def test_an_append_can_commit_and_its_repeat_gets_the_same_offsets() -> None:
    partition, commit = Partition(), batch(A, 1, 2, commits=True)
    partition.apply(batch(A))
    assert partition.apply(commit) == Appended(1, 2, 1_000)
    assert partition.apply(commit) == Appended(1, 2, 1_000, duplicate=True)
    assert partition.apply(EndTransaction(NOW, A, False)) == TransactionEnded(True)
    assert partition.visible() == [0, 1, 2]


def test_an_abort_that_overtakes_a_committing_append_refuses_it() -> None:
    partition = Partition()
    assert partition.apply(EndTransaction(NOW, A, False)) == TransactionEnded(False)
    assert reason(partition.apply(batch(A, commits=True))) is Reason.TRANSACTION_NOT_OPEN
    assert reason(partition.apply(StageInputs(NOW, A, commits=True))) is Reason.TRANSACTION_NOT_OPEN


def test_sequences_continue_across_transactions_and_an_open_producer_does_not_expire() -> None:
    def sequenced(ref: TransactionRef, sequence: int) -> Append:
        return batch(ref, producer=ProducerSequence(1, 1, sequence, SequenceRules.SELF_FENCING))

    partition, second = Partition(), replace(A, number=2)
    assert reason(partition.apply(sequenced(A, 5))) is Reason.SEQUENCE_GAP
    assert not partition.machine.transactions.open
    partition.apply(sequenced(A, 0))
    partition.apply(EndTransaction(NOW, A, False))
    assert partition.apply(sequenced(second, 0)).duplicate  # It does not join the second.
    assert partition.apply(sequenced(second, 1)).base_offset == 1
    assert partition.apply(ExpireProducers(Stamp(10**9, 1_000), (1,), 0)).count == 0
    partition.apply(EndTransaction(NOW, second, True))
    assert partition.visible() == [1]


def test_inputs_survive_the_codec_and_take_effect_at_the_commit() -> None:
    partition = Partition()
    partition.apply(Append(NOW, b"x", 3))
    lost = QueueAcks("gone", 3, (1, 0, 1), (GiveUp(1, 1, 1, "why", b""),))
    assert reason(partition.apply(StageInputs(NOW, A, (lost,)))) is Reason.LEASE_LOST
    assert not partition.machine.transactions.open
    partition.apply(StageInputs(NOW, A, positions=(PositionCommit("s", 2),)))
    assert (partition.machine.done_below("s"), partition.machine.stable_offset) == (0, 3)
    partition.apply(EndTransaction(NOW, A, True))
    assert partition.machine.done_below("s") == 2


def test_nothing_removes_or_skips_the_records_of_an_open_transaction() -> None:
    partition = Partition()
    for append in (Append(NOW, b"x", 2), batch(A, 0, 2), Append(NOW, b"x", 2), batch(A, 1)):
        partition.apply(append)
    assert partition.apply(Compact(NOW, 0, 0b111110, 0)).records == 1
    assert partition.apply(OpenQueue(NOW, "q", 7)).position == 2
    assert partition.apply(SeekQueue(NOW, "q", 7)).position == 2
    assert partition.apply(PurgeQueue(NOW, "q", 7)).passed_records == 0
    trimmed = partition.apply(Trim(NOW, 7, (Hole(4, 6, 1, 3, 3),), is_purge=True))
    assert (trimmed.first_offset, trimmed.holes) == (2, ())
    partition.apply(EndTransaction(NOW, A, True))
    assert partition.visible() == [2, 3, 4, 5, 6]


def test_an_append_leases_no_record_of_an_open_transaction() -> None:
    partition = Partition()
    number = partition.apply(OpenQueue(NOW, "q", 0)).queue
    partition.apply(Deliver(NOW, (QueueUpdate(number, opened=(SessionOpening("s", 9_000, ""),)),)))
    queue = partition.machine.queues.numbered(number)
    partition.apply(batch(A, grants=(number, queue.next_session - 1, 0, 0, 1)))
    assert not queue.leases


def test_a_forgotten_transaction_cannot_open_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transactions, "ENDED_PRODUCERS_MAX", 1)
    partition = Partition()
    partition.apply(EndTransaction(NOW, A, False))
    partition.apply(EndTransaction(NOW, B, False))
    assert reason(partition.apply(batch(A))) is Reason.TRANSACTION_NOT_OPEN
    assert partition.apply(batch(TransactionRef(1, 2, 901))) == Appended(0, 1, 1_000)


def test_a_clock_jump_refuses_no_transaction_once_it_is_corrected() -> None:
    partition, future_ms = Partition(), 10**12
    partition.apply(EndTransaction(Stamp(0, future_ms), replace(A, started_ms=future_ms), True))
    partition.apply(EndTransaction(Stamp(transactions.ENDED_MEMORY_MS, future_ms), B, True))
    partition.apply(CorrectTime(NOW))
    assert reason(partition.apply(batch(TransactionRef(3, 1, 990)))) is None


@pytest.mark.parametrize(
    ("module", "limit"),
    [
        (transactions, "OPEN_TRANSACTIONS_MAX"),
        (transactions, "OPEN_BATCHES_MAX"),
        (compacted, "ABORTED_BYTES_MAX"),
    ],
)
def test_a_limit_refuses_appends_but_no_repeat_and_no_abort(
    monkeypatch: pytest.MonkeyPatch, module: object, limit: str
) -> None:
    partition = Partition()
    partition.apply(batch(A))
    monkeypatch.setattr(module, limit, 0)
    monkeypatch.setattr(compacted, "STATE_BYTES_MAX", 0)
    assert reason(partition.apply(batch(B))) is Reason.QUOTA
    assert partition.apply(batch(A)).duplicate
    partition.apply(EndTransaction(NOW, A, False))
    assert (partition.machine.stable_offset, partition.visible()) == (1, [])


@pytest.mark.parametrize("run_max", [3, 700, 3 * CHUNK_OFFSETS])
def test_aborted_runs_mix_with_compacted_offsets(run_max: int) -> None:
    random, table, model, end = Random(run_max), CompactedOffsets(), 0, 0
    for _ in range(12 if run_max > CHUNK_OFFSETS else 200):
        first = end + random.choice([0, 1, run_max])
        end = first + random.randint(1, run_max)
        table.add_range(first, end, 7 * (end - first))
        model |= range_bits(first, end - first)
        if random.random() < 0.01 and not model >> (offset := random.randrange(end)) & 1:
            table.add(offset - offset % CHUNK_OFFSETS, 1 << offset % CHUNK_OFFSETS, 7)
            model |= 1 << offset
        above = (model >> (offset := random.randrange(end))).bit_count()
        assert (table.bits(0, end), table.above(offset)) == (model, (above, 7 * above))


def test_retention_finds_a_long_aborted_tail_quickly_and_keeps_its_offsets() -> None:
    probes = []

    def find(offset: int) -> BatchLocation | None:
        probes.append(offset)
        return BatchLocation(offset, offset + 1, 0, 0, 1, 0) if offset < 70_000 else None

    kept = first_offset_by_time(find, first_offset=0, next_offset=10**6, append_time_ms_min=1)
    assert (kept, len(probes) < 50) == (70_000, True)


@pytest.mark.longer
@pytest.mark.parametrize("count", [2_000, pytest.param(1_000_000, marks=pytest.mark.exhaustive)])
def test_memory_grows_by_about_a_bit_for_each_transaction(count: int) -> None:
    """Half of the transactions are aborted, and nothing is trimmed."""
    machine = PartitionMachine(12)

    def run(numbers: range) -> None:
        for number in numbers:
            ref = TransactionRef(number % 8 + 1, number, 900)
            assert type(machine.apply(2 * number, 1, batch(ref))[0]) is Appended
            machine.apply(2 * number + 1, 1, EndTransaction(NOW, ref, number % 2 == 0))

    run(range(1, 101))
    gc.collect()
    blocks = sys.getallocatedblocks()
    run(range(101, count + 1))
    gc.collect()
    assert sys.getallocatedblocks() - blocks < 200 + count // 1_000
    state_bytes = sum(len(data or b"") for _, data in machine.freeze().changed_segments())
    assert state_bytes < 4_000 + count // 7
    assert machine.count_records() == count // 2
