"""A stream's failing, given-up and cancelled records, and its pause, reach another cluster."""

import asyncio

import pytest

from node.partition.accounts.balance import balance_of
from tests.conformance.failing_streams import (
    LETTERS,
    Worker,
    cancel,
    fill,
    positions,
    set_up,
    until_positions,
)
from tests.conformance.stream_readers import STREAM, TOPIC
from tests.simulation.backup.harness import with_backups
from tests.simulation.consume.failures_harness import letter_places
from tests.simulation.mirrors.harness import two_sites


async def leave_in_every_state(client):
    """Record 0 is a stored letter, 1 has failed once, 2 is cancelled, 3 is a stored letter behind
    the position's record, and 4 is a letter that waits. Records 5 and 6 are new."""
    await set_up(client, failed_attempts_max=2, dead_letter_topic=LETTERS, retry_delay_ms=8_000)
    await fill(client, 0, 7, bad=range(6))
    async with client.consumer(TOPIC, STREAM) as consumer:
        records = [await anext(consumer) for _ in range(5)]
        records[0].dead_letter()
        records[1].retry()
        await cancel(client, 2)
        records[3].dead_letter()
        await asyncio.sleep(1)
        await client.admin.alter_subscription(TOPIC, STREAM, dead_letter_topic="missing")
        records[4].dead_letter()
        await asyncio.sleep(1)
    await client.admin.alter_subscription(
        TOPIC, STREAM, dead_letter_topic=LETTERS, paused=True, allow_data_loss=True
    )
    assert await letter_places(client) == [(0, 0), (0, 3)]


async def check_continuation(client):
    async with Worker(client) as worker:
        await asyncio.sleep(10)
        assert not worker.failures + worker.handled
        assert await positions(client) == [1]
        await client.admin.alter_subscription(TOPIC, STREAM, paused=False)
        await until_positions(client, [7])
    assert (worker.failures, worker.handled) == ({(0, 1): 1, (0, 5): 2}, {(0, 6): 1})
    assert await letter_places(client) == [(0, offset) for offset in (0, 1, 3, 4, 5)]


@with_backups
async def test_a_restored_stream_continues(scene):
    await leave_in_every_state(scene.client)
    await scene.create()
    async with scene.restored() as client:
        await check_continuation(client)


@pytest.mark.parametrize("force", [False, True])
@two_sites(nodes=1)
async def test_a_promoted_stream_continues(source, standby, *, force):
    await standby.mirror()
    await leave_in_every_state(source.client)
    await standby.caught_up()
    if force:
        standby.link.cut()
    await standby.promote(force=force)
    await check_continuation(standby.client)


@two_sites(nodes=1)
async def test_a_forced_promotion_repeats_only_the_acknowledged_records(source, standby):
    await set_up(source.client, failed_attempts_max=1, dead_letter_topic=LETTERS)
    await fill(source.client, 0, 5, bad=[1, 3])
    await standby.mirror()
    await standby.caught_up()
    await cancel(source.client, 3)
    async with Worker(source.client):
        await until_positions(source.client, [5])
    await standby.caught_up()
    standby.link.cut()
    await standby.promote(force=True)
    assert await positions(standby.client) == [0]
    async with Worker(standby.client) as worker:
        await until_positions(standby.client, [5])
    assert (worker.failures, sorted(worker.handled)) == ({}, [(0, 0), (0, 2), (0, 4)])
    assert await letter_places(standby.client) == [(0, 1)]
    machine = standby.machine(TOPIC)
    ((subscription_id, _),) = machine.failures.items()
    assert balance_of(machine, subscription_id).unaccounted == 0
