"""Tests retention over remote records, with and without the store."""

import asyncio

import pytest

from node.partition import commands as c
from node.store.replica.due_commands import due_trim
from tests.unit.store.tiering.replicas import play

BLOCK_RECORDS = 8


async def retain(replica, **limits):
    """Runs a few rounds of the leader's maintenance."""
    for _ in range(4):
        if trim := due_trim(replica.store, **{"retention_ms": 0, "retention_bytes": 0} | limits):
            replica.write(trim)
        await asyncio.sleep(0.1)


def recover(replica):
    replica.remote.heal()
    replica.clock.monotonic += 60_000


@pytest.mark.parametrize("limit", [{"retention_bytes": 2_350}, {"retention_ms": 225}])
def test_a_limit_keeps_less_than_a_block_too_much_until_the_store_answers(limit):
    async def scenario(replica):
        replica.append(60)
        replica.offload()
        replica.remote.is_down = True
        await retain(replica, **limit)
        assert 74 - BLOCK_RECORDS < replica.machine.first_offset < 74
        assert replica.remote.requests["get"] == 1
        recover(replica)
        await retain(replica, **limit)
        assert (replica.machine.first_offset, replica.store.stored_bytes()) == (74, 2_300)
        assert replica.remote.read_bytes < 2_000

    play(scenario)


def test_everything_expires_without_a_request():
    async def scenario(replica):
        replica.append(60)
        replica.offload()
        replica.pass_time(1_000)
        await retain(replica, retention_ms=500)
        assert replica.machine.first_offset == 120
        assert not list(replica.store.remote_segments())
        assert not replica.remote.requests

    play(scenario)


def test_a_delayed_batch_outlives_the_remote_batches_around_it():
    async def scenario(replica):
        replica.append(21)
        replica.append(delay_ms=100_000)
        replica.append(60)
        replica.offload()
        replica.remote.is_down = True
        replica.pass_time(1_000)
        await retain(replica, retention_ms=500)
        assert len(list(replica.store.remote_segments())) == 1
        recover(replica)
        kept = list(await replica.bodies())
        assert 42 in kept
        assert len(kept) <= BLOCK_RECORDS // 2 + 1
        assert replica.store.stored_bytes() == 100 * len(kept)
        replica.checkpoint()
        replica.start()
        replica.pass_time(100_000)
        await retain(replica, retention_ms=500)
        assert not await replica.bodies()

    play(scenario)


def test_a_kept_backlog_stays_and_what_it_has_passed_goes():
    async def scenario(replica):
        replica.append(60)
        replica.offload()
        replica.remote.is_down = True
        commit = c.PositionCommit("s", 45)
        replica.write(c.CommitPositions(replica.store.stamp(), (commit,)))
        replica.pass_time(1_000)
        await retain(replica, retention_ms=500, kept_for=["s"])
        assert 45 - BLOCK_RECORDS < replica.machine.first_offset <= 45
        await retain(replica, consumed_by=["s"])
        assert (replica.machine.first_offset, replica.store.stored_bytes()) == (45, 3_750)

    play(scenario)
