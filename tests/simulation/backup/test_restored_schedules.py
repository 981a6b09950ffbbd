"""A restored schedule continues, and leaves no gap behind the records of the backup."""

import asyncio

import pytest

from node.api.context import RequestContext
from quorumq.v1 import schedules_pb2 as pb
from tests.simulation.backup.harness import is_release, once, play
from tests.simulation.schedules.harness import finished, numbers


def test_occurrences_during_a_backup_are_not_lost():
    async def scenario(scene):
        await scene.client.routing.declare_queue("q")
        create = scene.client.schedules.create_schedule
        await create(b"", queue="q", schedule_id="long", period_ms=1_000, repeat=11)
        await create(b"", queue="q", schedule_id="short", delay_ms=4_000)
        await asyncio.sleep(2.5)
        await scene.create(once(is_release, lambda: asyncio.sleep(3)))
        assert not scene.left_out
        async with scene.restored() as client:
            await finished(client)
            assert set(await numbers(client, "q", "long")) == set(range(1, 13))
            assert (await numbers(client, "q", "long"))[:4] == [1, 2, 3, 4]
            assert set(await numbers(client, "q", "short")) == {1}

    play(scenario)


@pytest.mark.longer
def test_a_schedule_whose_transaction_commits_during_a_backup_is_kept():
    async def scenario(scene):
        await scene.client.admin.create_topic("t")
        api, context = scene.cluster.nodes[1].services.api, RequestContext()
        session = api.transactions.new_creating_session()
        request = pb.CreateScheduleRequest(topic="t", record={}, timing={"delay_ms": 3_600_000})
        stored, may_commit = asyncio.Event(), asyncio.Event()

        async def transact():
            publisher = await api.routing.open_publisher(context)
            async with api.schedules.pending(session).committing([request], lambda c: c(context)):
                stored.set()
                await may_commit.wait()
                await api.transactions.commit_buffered(publisher, [], [], context, session)
            publisher.close()

        async def commit():
            may_commit.set()
            await task

        task = asyncio.ensure_future(transact())
        await stored.wait()
        await scene.create(once(is_release, commit))
        async with scene.restored() as client:
            assert len(await client.schedules.list_schedules()) == 1

    play(scenario)


def test_a_topic_under_a_new_name_gets_no_schedules():
    async def scenario(scene):
        client = scene.client
        await client.admin.create_topic("t")
        await client.schedules.create_schedule(b"", topic="t", delay_ms=3_600_000)
        await scene.create()
        await client.admin.delete_topic("t")
        await scene.restore(client, {"t": "copy"})
        assert not await client.schedules.list_schedules()
        await scene.restore(client, {"t": "t"})
        assert [one.topic for one in await client.schedules.list_schedules()] == ["default/t"]

    play(scenario)
