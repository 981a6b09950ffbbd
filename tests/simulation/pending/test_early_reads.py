"""Tests reads whose entries are loaded and encoded while their command replicates."""

import asyncio

import pytest

from node.delivery.redis_groups.early_read import EarlyRead
from tests.simulation.entries.harness import leading
from tests.simulation.pending.harness import Member
from tests.simulation.pending.test_failovers import with_group


def test_a_read_returns_what_its_command_has_delivered_whatever_was_prepared(monkeypatch):
    take, guesses = EarlyRead.take, []

    def noting(*arguments):
        guesses.append(take(*arguments))
        return guesses[-1]

    monkeypatch.setattr(EarlyRead, "take", noting)

    async def scenario(cluster):
        await Member(cluster).fill(100)
        redis = Member(cluster, leading(cluster, "s")[0])
        reply = await redis("XREADGROUP GROUP g a COUNT 20 STREAMS s >")
        assert reply == {b"s": await redis("XRANGE s 1 20")}
        both = await asyncio.gather(redis.read("a", "COUNT 20"), redis.read("b", "COUNT 20"))
        assert both == [list(range(21, 41)), list(range(41, 61))]
        assert guesses == [True, True, False]
        deleting = asyncio.ensure_future(redis("XDEL s 65"))
        await asyncio.sleep(0.0001)  # The deletion is logged first, but is not applied yet.
        read = await redis.read("a", "COUNT 20")
        assert await deleting == 1
        assert read == [number for number in range(61, 81) if number != 65]
        assert not guesses[-1]

    with_group.run(scenario)


@pytest.mark.longer
@with_group
async def test_prepared_entries_are_not_sent_without_a_majority(cluster):
    await Member(cluster).fill(20)
    node_id, _ = leading(cluster, "s")
    cluster.network.isolate(node_id, cluster.nodes)
    reading = asyncio.ensure_future(Member(cluster, node_id).read("a"))
    await asyncio.sleep(2)
    assert not reading.done()
    assert await Member(cluster, node_id % 3 + 1).read("b", "COUNT 2") == [1, 2]
    cluster.network.heal()
    assert await reading == list(range(3, 21))
