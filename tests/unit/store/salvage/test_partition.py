"""Rebuilds a partition after the loss of chosen log entries, index rows or checkpoint rows."""

from itertools import combinations

import pytest

from cluster.features import MACHINE_VERSION
from node.partition import commands as c
from node.store.salvage.partition import salvage_partition
from node.store.salvage.partition_remains import is_whole
from node.store.salvage.replica import StoredReplica
from node.store.storage import keys
from tests.unit.store.replica.harness import GROUP
from tests.unit.store.tiering.replicas import Replica

RECORDS_PER_BATCH = 2


@pytest.fixture
def replica():
    return Replica(remote=None, tasks=None)


def salvage(replica, *lost_keys):
    for key in lost_keys:
        replica.engine.open_batch().delete(key)
    stored = StoredReplica(replica.engine, GROUP)
    assert not is_whole(stored, MACHINE_VERSION)
    loss = salvage_partition(stored, replica_id=1, machine_version=MACHINE_VERSION, queues=())
    assert is_whole(StoredReplica(replica.engine, GROUP), MACHINE_VERSION)
    replica.start()
    return loss


def offsets_in(ranges):
    return {offset for first, end in ranges for offset in range(first, end)}


def append_in_transaction(replica, producer_id=9):
    append = replica.batch()
    append.transaction = c.TransactionRef(producer_id, number=1, started_ms=replica.clock.wall)
    append.producer = c.ProducerSequence(producer_id, 1, 1, c.SequenceRules.BATCH_NUMBERS)
    assert isinstance(replica.write(append), c.Appended)
    return append.transaction


@pytest.mark.longer
@pytest.mark.parametrize("has_checkpoint", [False, True])
async def test_any_three_lost_rows_cost_only_the_batches_of_lost_entries(has_checkpoint):
    for lost in combinations(range(8), 3):
        if min(lost) >= 4 and not has_checkpoint:
            continue  # An ordinary start writes the index rows again.
        replica = Replica(remote=None, tasks=None)
        replica.append(4)
        rows = replica.stored(keys.ENTRY) + replica.stored(keys.RECORD)
        replica.append()
        if has_checkpoint:
            replica.checkpoint()
        before = await replica.bodies()

        loss = salvage(replica, *(rows[number] for number in lost))

        after = await replica.bodies()
        kept = [body for n, body in enumerate(before.values()) if n == 4 or n not in lost]
        assert list(after.values()) == kept, lost
        moved = {offset for offset, body in after.items() if before[offset] != body}
        assert moved <= offsets_in(loss.guessed_offsets), lost
        emptied = [(offset, offset + RECORDS_PER_BATCH) for offset in before.keys() - after.keys()]
        assert offsets_in(loss.lost_offsets) == offsets_in(emptied), lost
        assert replica.write(replica.batch()).base_offset == 10


async def test_the_offsets_of_lost_last_entries_are_not_used_again(replica):
    replica.append(3)
    assert salvage(replica, *replica.stored(keys.ENTRY)[1:]).lost_offsets == [(2, 6)]
    replica.append()
    assert list(await replica.bodies()) == [0, 6]


@pytest.mark.parametrize(("lost_batch", "lost_end", "kept"), [(0, 2, [2, 4]), (1, 4, [4])])
async def test_only_a_transaction_that_spans_a_loss_is_aborted(replica, lost_batch, lost_end, kept):
    earlier = append_in_transaction(replica)
    replica.append()
    later = append_in_transaction(replica, producer_id=10)
    replica.checkpoint()
    loss = salvage(replica, replica.stored(keys.ENTRY)[lost_batch])
    assert loss.lost_offsets == [(0, lost_end)]
    assert not replica.write(c.EndTransaction(replica.store.stamp(), earlier, True)).committed
    assert replica.write(c.EndTransaction(replica.store.stamp(), later, True)).committed
    assert list(await replica.bodies()) == kept


async def test_an_aborted_batch_stays_hidden_after_the_loss_of_the_checkpoint(replica):
    replica.append(2)
    transaction = append_in_transaction(replica)
    replica.write(c.EndTransaction(replica.store.stamp(), transaction, commit=False))
    replica.append()
    replica.checkpoint(finishes=False)
    loss = salvage(replica, replica.stored(keys.ENTRY)[0], *replica.stored(keys.CHECKPOINT_META))
    assert loss.has_guessed_outcomes
    assert list(await replica.bodies()) == [2, 6]


async def test_a_repeat_after_a_gap_is_not_stored(replica):
    replica.append()
    append = replica.batch(count=1)
    append.dedup_id = b"once"
    replica.write(append)
    assert replica.write(append).duplicate
    salvage(replica, replica.stored(keys.ENTRY)[0])
    assert await replica.bodies() == {2: append.batch}


async def test_an_id_that_was_reused_after_its_window_is_no_repeat(replica):
    replica.append()
    replica.write(c.Configure(replica.store.stamp(), c.Settings(9, dedup_window_ms=1_000)))
    for _ in range(2):
        replica.pass_time(2_000)
        append = replica.batch(count=1)
        append.dedup_id = b"reused"
        assert not replica.write(append).duplicate
    before = await replica.bodies(2)
    salvage(replica, replica.stored(keys.ENTRY)[0], replica.stored(keys.RECORD)[-1])
    assert await replica.bodies() == before


async def test_a_refused_batch_does_not_displace_a_stored_one(replica):
    replica.append(2)
    refused = replica.batch(size=7)
    refused.expected_next_offset = 0
    assert isinstance(replica.write(refused), c.CommandRefused)
    replica.append()
    before = await replica.bodies(2)
    salvage(replica, replica.stored(keys.ENTRY)[0])
    assert await replica.bodies() == before


async def test_an_entry_with_a_wrong_checksum_counts_as_lost(replica):
    replica.append(3)
    replica.checkpoint()
    replica.engine.flip_bit(replica.stored(keys.ENTRY)[1], 400)
    assert salvage(replica).lost_offsets == [(2, 4)]
    assert list(await replica.bodies()) == [0, 4]


async def test_a_transaction_stays_open_after_the_loss_of_the_log_metadata(replica):
    replica.append(2)
    replica.checkpoint()
    transaction = append_in_transaction(replica)
    metadata = replica.stored(keys.LOG_META) + replica.stored(keys.CHECKPOINT_META)
    assert salvage(replica, replica.stored(keys.ENTRY)[0], *metadata).open_transactions == 1
    replica.write(c.EndTransaction(replica.store.stamp(), transaction, commit=False))
    assert list(await replica.bodies()) == [2]
