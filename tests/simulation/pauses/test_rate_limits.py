"""Measures the deliveries of a limited queue in every window of 10 s."""

import asyncio

import pytest

from tests.simulation.pauses.harness import counts_per_window, now, running, with_jobs
from tests.tiers import tiered

RUN_S = 13
BACKLOGS = {"only": (1, [0]), "one": (4, [2]), "spread": (4, [0, 1, 2, 3])}
_QUICK = [(1, "spread", "pull")]
_LONGER = [(1, "only", "push"), (20, "one", "push"), (20, "spread", "pull")]
_ALL = [
    (rate, backlog, kind)
    for rate in (1, 3, 20, 300, 5_000)
    for backlog in BACKLOGS
    for kind in ("push", "pull")
]
CASES = tiered(dict.fromkeys([*_QUICK, *_LONGER, *_ALL]), quick=len(_QUICK), longer=len(_LONGER))


def assert_rate(jobs, rate, since):
    least, most = counts_per_window(jobs.times, since, now())
    print(f"{least} to {most} deliveries in 10 s at {rate}/s")
    assert 9 * rate <= least <= most <= 11 * rate


async def fill(jobs, rate, backlog):
    partitions, filled = BACKLOGS[backlog]
    await jobs.create(partitions, rate_limit=rate)
    for partition in filled:
        await jobs.fill(rate * (RUN_S + 2) // len(filled) + 2, partition)


def consumers(jobs, kind, rate, node_ids):
    consume = jobs.consume if kind == "push" else jobs.pull
    return [consume(node_id, max(10, rate // 10)) for node_id in node_ids]


@pytest.mark.exhaustive
@pytest.mark.parametrize(("rate", "backlog", "kind"), CASES)
@with_jobs
async def test_the_limit_holds_from_the_first_delivery(jobs, *, rate, backlog, kind):
    await fill(jobs, rate, backlog)
    await asyncio.sleep(3)  # Idleness must save up no burst.
    began = now()
    async with running(*consumers(jobs, kind, rate, [1, 2, 3])):
        await asyncio.sleep(RUN_S)
        assert_rate(jobs, rate, began)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("rate", "backlog", "partition"),
    [
        (rate, backlog, partition)
        for rate in (20, 1, 5_000)
        for backlog, partition in (("one", 0), ("one", 2), ("only", 0), ("spread", 0))
    ],
)
@with_jobs
async def test_the_limit_holds_through_a_failover(jobs, *, rate, backlog, partition):
    await fill(jobs, rate, backlog)
    victim = jobs.leader_of(partition)
    began = now()
    async with running(*consumers(jobs, "push", rate, {1, 2, 3} - {victim})):
        await asyncio.sleep(jobs.cluster.random.uniform(4, 6))
        await jobs.cluster.nodes[victim].crash()
        await asyncio.sleep(began + RUN_S - now())
        assert_rate(jobs, rate, began)


@pytest.mark.exhaustive
@pytest.mark.parametrize("rate", [20, 1, 1_000])
@with_jobs
async def test_the_limit_follows_a_backlog_that_moves(jobs, *, rate):
    await jobs.create(4, rate_limit=rate)
    await jobs.fill(2 * rate, 3)
    began = now()
    async with running(*consumers(jobs, "push", rate, [1, 2])):
        for step in range(6):
            await jobs.fill(2 * rate, step % 4)
            await asyncio.sleep(began + 2 * (step + 1) - now())
        assert_rate(jobs, rate, began)


@pytest.mark.exhaustive
@with_jobs
async def test_retries_count_and_a_new_limit_applies_at_once(jobs):
    await jobs.create(2, rate_limit=1, rate_period_ms=3_600_000, retry_delay_ms=0)
    await jobs.fill(5, 1)
    async with running(jobs.consume(1, settle=lambda record: record.retry())):
        await asyncio.sleep(3)
        assert len(jobs.times) == 1
        await jobs.alter(rate_limit=600, rate_period_ms=60_000)
        began = now()
        await asyncio.sleep(11)
        assert_rate(jobs, 10, began)
        await jobs.alter(rate_limit=0)
        before = len(jobs.times)
        await asyncio.sleep(0.5)
        assert len(jobs.times) > before + 30


@pytest.mark.exhaustive
@with_jobs
async def test_a_resume_causes_no_burst(jobs):
    await jobs.create(3, rate_limit=5, paused=True)
    for partition in range(3):
        await jobs.fill(30, partition)
    async with running(jobs.consume(1), jobs.consume(2, 1)):
        await asyncio.sleep(5)
        await jobs.alter(paused=False)
        began = now()
        await asyncio.sleep(11)
        assert_rate(jobs, 5, began)
    assert {record.partition for record in jobs.records} == {0, 1, 2}


@pytest.mark.exhaustive
@pytest.mark.parametrize("kind", ["selector", "selective polls", "window of 1"])
@with_jobs
async def test_one_consumer_gets_the_whole_limit(jobs, *, kind):
    """The backlog that a selector leaves in another partition must use none of it."""
    await jobs.create(3, rate_limit=10)
    await jobs.fill(150, 1)
    await jobs.fill(150, 2, headers=[("colour", b"red")])
    consumer = {
        "selector": lambda: jobs.consume(1, selector="colour = 'red'"),
        "selective polls": lambda: jobs.pull(1, 1, wait_ms=0, selector="colour = 'red'"),
        "window of 1": lambda: jobs.consume(1, 1),
    }
    began = now()
    async with running(consumer[kind]()):
        await asyncio.sleep(11)
        assert_rate(jobs, 10, began)


@with_jobs
async def test_polls_write_nothing_while_the_next_delivery_is_far_away(jobs):
    await jobs.create(rate_limit=1, rate_period_ms=60_000)
    await jobs.fill(5)
    async with running(jobs.pull(1), jobs.pull(2, wait_ms=0)):
        await asyncio.sleep(3)
        group_id = jobs.cluster.brokers()[0].catalog.topic_by_name("default/t").group_ids[0]
        group = jobs.cluster.leader(group_id).group
        before = group.last_index
        await asyncio.sleep(5)
        assert (len(jobs.times), group.last_index) == (1, before)
