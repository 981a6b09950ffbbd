"""Checks the pause of a stream subscription."""

import asyncio

import pytest

from quorumq import QuorumqError
from tests.simulation.admin.stream_harness import BAD, with_ledger
from tests.simulation.pauses.harness import now

pytestmark = pytest.mark.longer

alone = with_ledger(nodes=1)


def wall_ms(ledger):
    return ledger.s.cluster.brokers()[0].router.wall_ms()


@with_ledger(partitions=2)
async def test_a_pause_stops_records_and_retries_and_uses_no_attempt(ledger):
    s = ledger.s
    await ledger.alter(dead_letter_topic="dead", failed_attempts_max=3)
    await s.send(BAD, b"behind")
    async with ledger.consuming():
        await s.cluster.until(lambda: len(ledger.attempts) == 2, "the first attempts")
        await ledger.alter(paused=True)
        await s.send(b"new")
        await s.send(b"beside", partition=1)
        await asyncio.sleep(20)
        assert ledger.attempts == [BAD, b"behind"]
        assert await ledger.kinds() == ["paused"]
        assert "PAUSED" in await s.waits(2, "s")
        ledger.failing.clear()
        await ledger.alter(paused=False)
        await asyncio.sleep(2)
        assert sorted(ledger.attempts[2:]) == [BAD, b"beside", b"new"]
        assert not await ledger.problems()


@alone
async def test_a_timed_pause_holds_for_a_new_consumer_and_ends_by_itself(ledger):
    await ledger.alter(paused_until_ms=wall_ms(ledger) + 7_500)
    ends_at = now() + 7.5
    await ledger.s.send(b"job")
    async with ledger.consuming():
        await ledger.s.cluster.until(lambda: ledger.attempts, "the delivery")
        assert ends_at - 0.1 < now() < ends_at + 0.3


@alone
async def test_a_paused_stream_does_not_expire(ledger):
    end_ms = wall_ms(ledger) + 25_000
    await ledger.alter(idle_expiry_ms=5_000, paused_until_ms=end_ms, allow_data_loss=True)
    await asyncio.sleep(24)
    (listed,) = await ledger.admin.list_subscriptions("jobs")
    assert listed.controls.paused
    await asyncio.sleep(15)
    assert not await ledger.admin.list_subscriptions("jobs")


@alone
async def test_a_pause_needs_consent_if_retention_deletes_records_meanwhile(ledger):
    await ledger.admin.alter_topic("jobs", retention_ms=600_000, retention_keeps_backlog=True)
    await ledger.s.send(b"job")
    await asyncio.sleep(100)
    await ledger.alter(paused_until_ms=wall_ms(ledger) + 400_000)
    with pytest.raises(QuorumqError, match="1 message"):
        await ledger.alter(paused_until_ms=wall_ms(ledger) + 550_000)
    with pytest.raises(QuorumqError, match="may delete messages"):
        await ledger.alter(paused=True)
    await ledger.alter(paused=True, allow_data_loss=True)
