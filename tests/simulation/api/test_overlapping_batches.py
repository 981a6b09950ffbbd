"""Tests that a lone record waits neither for the batch nor for the flush that precedes it."""

import asyncio

import pytest

from node.api.context import RequestContext
from node.api.topics.publishing import Published
from node.log.produce.batcher import OVERLAPPING_RECORDS_MAX
from node.partition.commands import PRODUCER_WINDOW_BATCHES
from tests.simulation.api.adapters import ANYONE, api_of, stored, with_api
from tests.simulation.api.publishing import create, held_bytes, leader_of, reasons, send
from tests.simulation.network import NetworkFaults

ONE_WAY_S = 0.01
FLUSH_S = 0.008
TOO_LARGE = bytes(2_000)

with_delays = with_api(
    faults=NetworkFaults.fixed_delay(ONE_WAY_S * 1000), sync_delay_s=lambda: FLUSH_S
)


def now():
    return asyncio.get_running_loop().time()


async def follower_api(cluster):
    """Creates the topic, and returns the API of a follower that has stored a first record."""
    topic = await create(cluster, record_bytes_max=1_000)
    api = api_of(cluster, leader_of(cluster, topic) % 3 + 1)
    await send(api, b"first")
    await asyncio.sleep(0.2)
    return topic, api


async def staggered(calls, interval_s):
    tasks = []
    for call in calls:
        tasks.append(asyncio.create_task(call))
        await asyncio.sleep(interval_s)
    return await asyncio.gather(*tasks)


async def timed(api):
    began_at = now()
    await send(api)
    return now() - began_at


async def values(api):
    return [record.value for record in (await stored(api, "jobs")).values()]


def test_a_partition_remembers_all_batches_that_may_be_in_flight():
    assert OVERLAPPING_RECORDS_MAX <= PRODUCER_WINDOW_BATCHES


@with_delays
async def test_a_few_records_do_not_wait_for_each_other(cluster):
    _, api = await follower_api(cluster)
    calls = [timed(api) for _ in range(OVERLAPPING_RECORDS_MAX)]
    durations_s = await staggered(calls, FLUSH_S * 1.1)
    assert max(durations_s) == pytest.approx(4 * ONE_WAY_S + FLUSH_S, abs=0.001)


@with_delays
async def test_a_leader_sends_a_record_during_its_flush(cluster):
    topic, _ = await follower_api(cluster)
    leader = cluster.nodes[leader_of(cluster, topic)]
    api = api_of(cluster, leader.node_id)
    await send(api)
    leader.engine.hangs_s = FLUSH_S
    durations_s = await staggered([timed(api), timed(api)], FLUSH_S * 1.1)
    assert durations_s == pytest.approx([2 * ONE_WAY_S + FLUSH_S] * 2, abs=0.001)


@with_delays
async def test_a_leader_whose_flush_hangs_is_replaced_although_records_keep_arriving(cluster):
    topic, api = await follower_api(cluster)
    cluster.nodes[leader_of(cluster, topic)].engine.hangs_s = 60
    began_at = now()
    outcomes = await staggered([send(api) for _ in range(30)], 0.1)
    assert [outcome.offset for outcome in outcomes] == list(range(1, 31))
    assert now() - began_at < 5


@pytest.mark.parametrize("position", range(3))
@with_delays
async def test_a_refused_batch_neither_fails_nor_reorders_those_behind_it(cluster, *, position):
    _, api = await follower_api(cluster)
    sent = [b"a", b"b", b"c"]
    sent.insert(position, TOO_LARGE)
    outcomes = await staggered([send(api, value) for value in sent], 0.001)
    assert reasons(outcomes) == ["RECORD_TOO_LARGE" if v is TOO_LARGE else "OK" for v in sent]
    assert await values(api) == [b"first", b"a", b"b", b"c"]
    assert held_bytes(cluster) == 0


@with_delays
async def test_a_batch_of_unknown_outcome_does_not_fail_the_one_behind_it(cluster):
    _, api = await follower_api(cluster)
    hurried = RequestContext(deadline=now() + 2 * ONE_WAY_S)
    outcomes = await staggered([send(api, b"hurried", hurried), send(api, b"behind")], 0.001)
    assert reasons(outcomes) == ["OUTCOME_UNKNOWN", "OK"]
    await send(api, b"last")
    assert await values(api) == [b"first", b"hurried", b"behind", b"last"]


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(1, 4))
@with_api
async def test_faults_lose_double_and_reorder_nothing(cluster, *, seed):
    topic, api = await follower_api(cluster)
    origin = leader_of(cluster, topic) % 3 + 1
    random = cluster.random
    calls = []

    async def publish():
        for number in range(1_500):
            value = b"%d" % number + (TOO_LARGE if random.random() < 0.03 else b"")
            is_hurried = random.random() < 0.03
            context = RequestContext(deadline=now() + 0.012) if is_hurried else ANYONE
            calls.append(asyncio.create_task(send(api, value, context)))
            await asyncio.sleep(random.uniform(0, 0.004))

    publishing = asyncio.create_task(publish())
    while not publishing.done():
        other = random.choice(sorted({1, 2, 3} - {origin}))
        if random.random() < 0.8:
            cluster.network.break_streams(*random.sample([origin, other], 2))
        else:
            await cluster.nodes[other].crash()
            cluster.nodes[other].start()
        await asyncio.sleep(0.3)
    outcomes = await asyncio.gather(*calls)

    numbers = list(map(int, (await values(api))[1:]))
    assert numbers == sorted(set(numbers))
    for number, outcome in enumerate(outcomes):
        if isinstance(outcome, Published):
            assert numbers[outcome.offset - 1] == number
        elif outcome.reason != "OUTCOME_UNKNOWN":
            assert number not in numbers, outcome
    assert len(numbers) > 1_300
    assert held_bytes(cluster) == 0
