"""Partitions are added to a topic at every step of a backup."""

import asyncio
from itertools import count

import pytest

from node.log.partition_growth.driver import GrowthDriver
from node.log.partition_growth.subscriptions import AddedSubscriptions
from node.v1 import backup_pb2 as pb
from node.v1 import growth_pb2
from tests.simulation.backup.harness import drain, is_capture, is_release, once, with_backups
from tests.tiers import tiered

KEYS = 12


class Orders:
    """Sends one record for each key in every round."""

    def __init__(self, client):
        self.client, self.rounds = client, 0

    async def create(self):
        await self.client.admin.create_topic("orders")
        await self.client.admin.create_subscription(
            "orders", "queue", kind="queue", ordered_by_key=True
        )
        await self.send()

    async def send(self):
        async with self.client.producer("orders") as producer:
            for key in range(KEYS):
                producer.send(b"%d %d" % (key, self.rounds), key=b"%d" % key)
        self.rounds += 1

    async def grow(self, partitions):
        await self.send()
        await self.client.admin.alter_topic("orders", partitions=partitions)
        await self.send()


async def restored_rounds(scene):
    """Returns how many rounds all keys have. Each must have them in order and without gaps."""
    async with scene.restored() as client:
        values = await drain(client, "orders")
    rounds = [[] for _ in range(KEYS)]
    for key, number in map(bytes.split, values):
        rounds[int(key)].append(int(number))
    assert rounds == [list(range(len(numbers))) for numbers in rounds]
    return min(map(len, rounds))


STEPS = {
    "before its capture": is_capture,
    "during its copy": lambda request: isinstance(request, pb.ExportRecordsRequest),
    "after its copy": is_release,
}


@pytest.mark.longer
@pytest.mark.parametrize("step", STEPS)
@with_backups
async def test_a_topic_that_grows_is_restored_with_the_order_of_its_keys(scene, *, step):
    orders = Orders(scene.client)
    await orders.create()
    await scene.create(once(STEPS[step], lambda: orders.grow(3)))
    assert [len(topic.partitions) for topic in scene.backup.topics] == [3]
    assert await restored_rounds(scene) == 3


@pytest.mark.longer
@pytest.mark.parametrize("first_step", tiered([18, 0, 6, 12, 24, 30, 36, 42]))
@with_backups
async def test_a_topic_may_grow_twice_at_any_step_and_the_next_backup_continues(
    scene, *, first_step
):
    orders, steps, sizes = Orders(scene.client), count(), [4, 2]
    await orders.create()

    async def grow(_request):
        if next(steps) in (first_step, first_step + 23):
            await orders.grow(sizes.pop())

    await scene.create(grow)
    assert await restored_rounds(scene) >= 1
    await scene.create()
    assert await restored_rounds(scene) == orders.rounds


@with_backups
async def test_an_unfinished_growth_is_reported_and_the_topic_stays_usable(scene, *, monkeypatch):
    orders, is_fenced, may_finish = Orders(scene.client), asyncio.Event(), asyncio.Event()
    await orders.create()
    fence_all = GrowthDriver._fence_all

    async def fence_and_wait(driver, topic, epoch, deadline):
        boundaries = await fence_all(driver, topic, epoch, deadline)
        if topic.pending_partitions:
            is_fenced.set()
            await may_finish.wait()
        return boundaries

    monkeypatch.setattr(GrowthDriver, "_fence_all", fence_and_wait)
    growth = asyncio.create_task(scene.client.admin.alter_topic("orders", partitions=2))
    await is_fenced.wait()
    await scene.create()
    may_finish.set()
    await growth
    (warning,) = await scene.restore(scene.client, {"orders": "copy"})
    assert "the change to 2 had not finished" in warning
    await scene.client.send("copy", b"later", key=b"k")
    assert len(await drain(scene.client, "copy")) == KEYS + 1


@pytest.mark.longer
def test_a_subscription_that_an_added_partition_has_not_opened_misses_nothing(monkeypatch):
    async def open_nothing(
        _self, _local, _request: growth_pb2.OpenAddedRequest
    ) -> growth_pb2.OpenAddedResponse:
        return growth_pb2.OpenAddedResponse()

    monkeypatch.setattr(AddedSubscriptions, "_open_here", open_nothing)

    async def scenario(scene):
        orders = Orders(scene.client)
        await orders.create()
        await scene.client.admin.create_subscription("orders", "late", kind="queue", start="latest")
        await orders.grow(2)
        await scene.create()
        async with scene.restored() as client:
            assert len(await drain(client, "orders", name="late")) == 2 * KEYS

    with_backups.run(scenario)
