"""Tests consumer groups through several nodes, while leaders fail with commands in flight."""

import asyncio

import pytest

from tests.simulation.cluster import SimCluster
from tests.simulation.entries.harness import group_of, leading
from tests.simulation.harness import simulated
from tests.simulation.pending.harness import Member
from tests.tiers import tiered


@simulated(checkpoint_entries_max=10).extend
async def with_group(cluster: SimCluster):
    assert await Member(cluster)("XGROUP CREATE s g $ MKSTREAM") == b"OK"
    yield cluster


@pytest.mark.longer
@pytest.mark.parametrize("seed", tiered([1, 2, 3, 4]))
@with_group
async def test_a_command_takes_effect_once_when_its_leader_fails(cluster, *, seed):
    random = cluster.random
    await Member(cluster).fill(40)
    expected, delivered = {}, []
    for _ in range(4):
        await cluster.until(lambda: cluster.leader(group_of(cluster, "s")), "leader")
        node_id, local = leading(cluster, "s")
        redis, last_index = Member(cluster, node_id % 3 + 1), local.group.last_index
        done, claimed = list(expected)[:2], list(expected)[2:3]
        calls = asyncio.gather(
            redis.read("a", "COUNT 5"),
            redis("XACK s g 0-1", *(b"%d" % n for n in done)),
            redis("XCLAIM s g b 0 0-1", *(b"%d" % n for n in claimed)),
        )
        while local.group.last_index == last_index:  # noqa: ASYNC110
            await asyncio.sleep(0.0001)
        await asyncio.sleep(random.uniform(0, 0.003))
        await cluster.nodes[node_id].crash()
        read, acknowledged, claims = await calls
        assert (acknowledged, len(claims)) == (len(done), len(claimed))
        delivered += read
        expected = {n: held for n, held in expected.items() if n not in done}
        expected |= {n: ("b", expected[n][1] + 1) for n in claimed}
        expected |= dict.fromkeys(read, ("a", 1))
        for _ in range(12):  # The stopped node then needs a checkpoint.
            await redis("XACK s g 0-1")
        cluster.nodes[node_id].start()
        await cluster.until(lambda n=node_id: cluster.nodes[n].services, "restart")
        await asyncio.sleep(2)
        assert await Member(cluster, node_id).pending() == expected
    assert delivered == list(range(1, 21))
    (group,) = await Member(cluster)("XINFO GROUPS s")
    assert (group[b"entries-read"], group[b"lag"]) == (20, 20)


@pytest.mark.longer
@with_group
async def test_blocked_readers_are_served_in_order_and_outlast_the_leader(cluster):
    leader, _ = leading(cluster, "s")
    others, readers = [n for n in cluster.nodes if n != leader], []
    for n, node_id in enumerate((others[0], leader, others[1], others[0], others[1])):
        read = Member(cluster, node_id).read(f"c{n}", "COUNT 1 BLOCK 0")
        readers.append(asyncio.ensure_future(read))
        await asyncio.sleep(0.7)
    writer = Member(cluster, others[0])
    for n in (1, 2, 3):
        await writer.fill(1, n)
        assert await readers[n - 1] == [n]
    await cluster.nodes[leader].crash()
    await writer.fill(2, 4)
    assert sorted(await asyncio.gather(*readers[3:])) == [[4], [5]]


@pytest.mark.longer
@with_group
async def test_a_group_that_was_created_anew_is_found_through_every_node(cluster):
    first, *others = (Member(cluster, n) for n in cluster.nodes)
    await first.fill(1)
    for other in others * 3:
        assert await first("XGROUP DESTROY s g") == 1
        assert (await other("XPENDING s g")).startswith("NOGROUP")
        await first("XGROUP CREATE s g 0")
        assert await other.read("a") == [1]


@with_group
async def test_a_blocked_claimer_follows_a_transfer_of_the_leadership(cluster):
    redis = Member(cluster)
    await redis.fill(1)
    await redis.read("a")
    blocked = asyncio.ensure_future(redis("XREADGROUP GROUP g b BLOCK 0 CLAIM 900 STREAMS s >"))
    await asyncio.sleep(0.3)
    group = leading(cluster, "s")[1].raft
    group.transfer_leadership(min(set(group.configuration.voters) - {group.replica_id}))
    async with asyncio.timeout(1.5):  # This is shorter than one wait at the old leader.
        assert len((await blocked)[b"s"]) == 1
