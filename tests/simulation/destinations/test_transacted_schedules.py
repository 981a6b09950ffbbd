"""Checks that the schedules of a transaction exist exactly if it commits, whatever fails."""

import asyncio
from contextlib import contextmanager
from unittest.mock import patch

import pytest

from node.api.context import RequestContext
from node.api.transactions.calls import TransactionApi
from node.base.rpc.errors import RequestRefused
from node.messaging.schedules import rounds
from node.messaging.schedules.service import ScheduleService
from node.partition.coordinator import rows
from node.protocols.activemq.destinations.errors import DestinationError, Problem
from node.store.metadata.objects.model import SCHEDULE_KIND
from quorumq.v1.schedules_pb2 import ListSchedulesRequest
from tests.simulation.coordinator.harness import machines
from tests.simulation.destinations.harness import fails, with_destinations

TWICE = {"AMQ_SCHEDULED_PERIOD": 500, "AMQ_SCHEDULED_REPEAT": 1}
EVERYTHING = ["plain", "tick", "tick", "tock", "tock"]


async def prepared(cluster, node_id=1, *, plain=("plain",)):
    """Returns a connection with an open transaction, whose message ids are always the same."""
    jms = cluster.jms(node_id)
    jms.client.begin(1)
    await jms.send("q", *plain, transaction=1)
    for body in ("tick", "tock"):
        await jms.send("q", body, properties=TWICE, transaction=1, message_id=f"ID:{body}")
    return jms


async def commit_until(jms, *, is_committed):
    """Returns the task of a commit that has stopped just before or after the decision."""
    commit_buffered, stopped = TransactionApi.commit_buffered, asyncio.Event()

    async def stop(*arguments):
        if is_committed:
            await commit_buffered(*arguments)
        stopped.set()
        await asyncio.Future()

    with patch.object(TransactionApi, "commit_buffered", stop):
        task = asyncio.ensure_future(jms.client.commit(1))
        await stopped.wait()
    return task


async def crash(cluster, task):
    """Crashes node 1 together with its commit, and starts it again."""
    task.cancel()
    await cluster.nodes[1].crash()
    await asyncio.gather(task, return_exceptions=True)
    await asyncio.sleep(1)
    cluster.nodes[1].start()
    await cluster.until(lambda: cluster.nodes[1].tasks is not None, "the restart")


async def assert_delivered(cluster, expected):
    consumer = await cluster.jms().subscribe("q")
    assert sorted(await consumer.bodies(len(expected))) == expected
    await asyncio.sleep(2)
    assert consumer.received == []
    assert await listed(cluster) == []


async def listed(cluster):
    response = await cluster.api().schedules.list_schedules(
        ListSchedulesRequest(), RequestContext()
    )
    return [one.schedule_id for one in response.schedules]


def stored_count(cluster):
    return cluster.brokers()[0].catalog.count_objects(SCHEDULE_KIND)


@contextmanager
def without_conclusions():
    async def unavailable(*_, **__):
        raise RequestRefused("NO_LEADER", "the test withholds the controller")

    with patch.object(ScheduleService, "conclude", unavailable):
        yield


@pytest.mark.parametrize(
    "plain", [pytest.param((), marks=pytest.mark.longer), ("plain",)], ids=["alone", "mixed"]
)
@with_destinations
async def test_a_crash_after_the_commit_loses_no_schedule(cluster, *, plain):
    jms = await prepared(cluster, plain=plain)
    await crash(cluster, await commit_until(jms, is_committed=True))
    await assert_delivered(cluster, [*plain, *EVERYTHING[1:]])


@with_destinations
async def test_a_crash_before_the_commit_leaves_no_schedule(cluster):
    with patch.object(rounds, "PENDING_MS_MAX", 4_000):
        await crash(cluster, await commit_until(await prepared(cluster), is_committed=False))
        assert (await listed(cluster), stored_count(cluster)) == ([], 2)
        await cluster.until(lambda: not stored_count(cluster), "the removal of the schedules")
    await assert_delivered(cluster, [])


@pytest.mark.longer
@pytest.mark.parametrize("is_committed", [False, True])
@with_destinations
async def test_a_transaction_that_is_repeated_after_a_crash_schedules_once(
    cluster, *, is_committed
):
    with patch("node.messaging.schedules.timer.GRACE_MS", 3_600_000):
        jms = await prepared(cluster, plain=())
        await crash(cluster, await commit_until(jms, is_committed=is_committed))
        await (await prepared(cluster)).client.commit(1)
        await assert_delivered(cluster, EVERYTHING)


@with_destinations
async def test_a_refused_schedule_rolls_the_transaction_back(cluster):
    jms = await prepared(cluster)
    await jms.send("q", "never", properties={"AMQ_SCHEDULED_CRON": "often"}, transaction=1)
    with fails(Problem.ROLLED_BACK, "cron"):
        await jms.client.commit(1)
    assert stored_count(cluster) == 0
    await assert_delivered(cluster, [])


@pytest.mark.longer
@with_destinations
async def test_a_commit_that_comes_after_the_timer_has_given_up_fails(cluster):
    commit_buffered = TransactionApi.commit_buffered

    async def late(*arguments):
        await cluster.until(lambda: not stored_count(cluster), "the removal of the schedules")
        await commit_buffered(*arguments)

    jms = await prepared(cluster)
    with (
        patch.object(rounds, "PENDING_MS_MAX", 2_000),
        patch.object(TransactionApi, "commit_buffered", late),
        fails(Problem.ROLLED_BACK),
    ):
        await jms.client.commit(1)
    await assert_delivered(cluster, [])


@pytest.mark.exhaustive
@with_destinations
async def test_the_outcome_is_remembered_while_a_schedule_is_pending(cluster):
    def has_session():
        tables = (one.coordinator for one in machines(cluster))
        return any(table.row_count for table in tables)

    with patch.object(rows, "SESSION_IDLE_MS", 1_000):
        with without_conclusions():
            await (await prepared(cluster)).client.commit(1)
            await asyncio.sleep(90)
        await assert_delivered(cluster, EVERYTHING)
    with (
        patch.object(rows, "SESSION_IDLE_MS", 1_000),
        patch("node.messaging.schedules.timer.FINISHED_MS", 0),
    ):
        await cluster.until(lambda: not has_session(), "expiry of the sessions", within_s=120)


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(1, 13))
def test_a_node_that_is_cut_off_at_any_point_commits_all_or_nothing(seed):
    async def scenario(cluster):
        warm = cluster.jms()  # The first transaction creates the coordinators.
        warm.client.begin(1)
        await warm.send("other", "a", "b", transaction=1)
        await warm.client.commit(1)
        task = asyncio.ensure_future((await prepared(cluster)).client.commit(1))
        await asyncio.sleep(seed * 0.004)
        cluster.network.isolate(1, cluster.nodes)
        await asyncio.sleep(3)
        was_confirmed = task.done() and not isinstance(task.exception(), DestinationError)
        await crash(cluster, task)
        cluster.network.heal()
        await asyncio.sleep(30)
        is_committed = (await cluster.queue("q")).ready_messages > 0
        assert is_committed or not was_confirmed
        assert stored_count(cluster) == 2 * is_committed
        await assert_delivered(cluster, EVERYTHING if is_committed else [])

    with patch.object(rounds, "PENDING_MS_MAX", 10_000):
        with_destinations.run(scenario, seed=seed, nodes=3)
