"""Tests blocked reads that follow an XADD into the log before it is applied."""

import asyncio

import pytest

from tests.simulation.admin_harness import produce
from tests.simulation.entries.harness import leading
from tests.simulation.network import NetworkFaults
from tests.simulation.pending.harness import Member
from tests.simulation.pending.test_failovers import with_group

ROUND_S = 0.04


@with_group.extend
async def on_slow_links(cluster):
    await asyncio.sleep(0.5)
    cluster.network.faults = NetworkFaults.fixed_delay(1000 * ROUND_S / 2)
    yield cluster, Member(cluster, leading(cluster, "s")[0])


async def blocked(redis):
    reading = asyncio.ensure_future(redis("XREADGROUP GROUP g a BLOCK 5000 STREAMS s >"))
    await asyncio.sleep(0.3)
    return reading


@on_slow_links
async def test_a_read_in_the_round_of_the_addition_keeps_ids_and_counters_exact(_cluster, redis):
    now = asyncio.get_running_loop().time
    for count, add in enumerate(("5-1", "5-*", "MAXLEN 1 9", "*"), 1):
        reading, began = await blocked(redis), now()
        entry_id = await redis(f"XADD s {add} n {count}")
        assert await reading == {b"s": [[entry_id, [b"n", b"%d" % count]]]}
        assert now() - began < 1.5 * ROUND_S
        (group,) = await redis("XINFO GROUPS s")
        counters = [group[name] for name in (b"entries-read", b"pending", b"lag")]
        assert (group[b"last-delivered-id"], counters) == (entry_id, [count, count, 0])


@pytest.mark.longer
@on_slow_links
async def test_a_refused_entry_or_one_before_the_last_id_of_the_group_is_not_read(_cluster, redis):
    await redis("XADD s 5 n 1")
    await redis("XGROUP SETID s g 8")
    for add in (3, 7):
        reading = await blocked(redis)
        await redis(f"XADD s {add} n 2")
        await asyncio.sleep(0.5)
        assert not reading.done()
        reading.cancel()
    reading = await blocked(redis)
    await redis("XADD s 9 n 3")
    assert await reading == {b"s": [[b"9-0", [b"n", b"3"]]]}


@pytest.mark.longer
@pytest.mark.parametrize("is_native", [False, True])
@on_slow_links
async def test_records_of_other_writers_around_the_addition_are_read_once_with_their_ids(
    cluster, redis, *, is_native
):
    other, read = Member(cluster, leading(cluster, "s")[0] % 3 + 1), []
    for pause_ms in range(0, 50, 5):
        reading = await blocked(redis)
        adding = asyncio.ensure_future(
            produce(cluster, "s", 0, b"native") if is_native else other("XADD s * by other")
        )
        await asyncio.sleep(pause_ms / 1000)
        await asyncio.gather(redis("XADD s * by own"), adding)
        for reply in (await reading, await redis("XREADGROUP GROUP g a STREAMS s >")):
            read += reply[b"s"] if reply else []
    assert len(read) == 20
    assert read == await redis("XRANGE s - +")
