"""Tests each setting of a policy, and a redrive of its dead letters, on every kind of consumer.

A setting either works, or has no effect and causes a warning.
"""

import asyncio

import pytest

import quorumq
from node.store.metadata.listing import topic_rows
from quorumq.v1 import admin_pb2 as admin
from tests.simulation.amqp10.client import Ended
from tests.simulation.matrix import creators
from tests.simulation.matrix.clients import with_every_client
from tests.simulation.matrix.receivers import Native
from tests.simulation.openwire.client import Thrown
from tests.simulation.policies.consumers import KINDS, Exclusive, Refused
from tests.simulation.policies.harness import delete_policy, impact_of, set_policy
from tests.simulation.redis.harness import ErrorReply
from tests.simulation.sqs.harness import CallError
from tests.simulation.stomp.client import StompFailure
from tests.tiers import tiered

TO_DEAD = {"dead_letter_exchange": "", "dead_letter_routing_key": "dead"}
REFUSALS = (Refused, Ended, quorumq.QuorumqError, ErrorReply, CallError, StompFailure, Thrown)
LEASE_S = 30


class Cell:
    """Has a consumer that has acknowledged one message and is now away."""

    def __init__(self, clients, kind):
        self.clients, self.cluster, self.kind = clients, clients.cluster, kind

    async def open(self):
        self.dead = await creators.declared(self.clients, "dead")
        self.queue = await self.kind.create(self.clients, "job")
        assert await self.drain() == []
        await self.send("acknowledged")
        assert await self.drain() == ["acknowledged"]

    def consumer(self):
        return self.kind.receiver(self.clients, self.queue)

    async def send(self, *texts):
        for text in texts:
            await self.kind.send(self.clients, self.queue, text)

    async def drain(self):
        async with self.consumer() as consumer:
            return await consumer.drain()

    async def fail(self, text):
        async with self.consumer() as consumer:
            assert await consumer.receive() == [text]
        await asyncio.sleep(LEASE_S + 5)

    def resources(self):
        if self.kind.receiver is Exclusive:
            return (
                [{"queue": "job"}]
                if self.clients.api.destinations.directory.exclusive("default", "job")
                else []
            )
        return [
            {"topic": rows.topic.name, "subscription": row.name if row.kind.name == "QUEUE" else ""}
            for rows in topic_rows(self.clients.node.broker.catalog)
            for row in rows.subscriptions
            if "job" in rows.topic.name
        ]

    async def applies(self, name, value, **others):
        """Sets the policy, and checks that both its estimate and `describe` report a skip."""
        settings, is_skipped = {name: value, **others}, name in self.kind.skips
        estimated = (await impact_of(self.cluster, "job", **settings)).warnings
        await set_policy(self.cluster, "job", **settings)
        described = []
        for resource in self.resources():
            described += (
                await self.clients.native.policies.get_effective_settings(**resource)
            ).warnings
        for warnings in (estimated, described):
            assert any(name in one and "skipped" in one for one in warnings) == is_skipped
        await asyncio.sleep(0.5)
        return not is_skipped

    async def letters(self):
        return await Native(self.clients, self.dead).drain()

    async def redrive(self, **options):
        calls = self.clients.native.admin
        begun = await calls.redrive("dead", **options)
        return [one async for one in calls.watch_operation(begun.operation_id)][-1]

    async def check_redrive(self, *texts):
        await delete_policy(self.cluster)
        async with self.consumer() as consumer:
            operation = await self.redrive()
            await self.send("later")
            arrived = await consumer.drain()
        if self.kind.receiver is Exclusive:
            assert operation.state == admin.OPERATION_STATE_FAILED
            assert operation.error.message
            assert (arrived, await self.letters()) == (["later"], list(texts))
        else:
            assert (arrived, await self.letters()) == ([*texts, "later"], [])
        assert await self.drain() == []


async def _limit(cell, name, value):
    applies = await cell.applies(name, value, **TO_DEAD)
    await cell.send("a", "b")
    await asyncio.sleep(7)
    await cell.send("c", "d")
    await asyncio.sleep(1)
    assert await cell.drain() == list("cd" if applies else "abcd")
    await cell.check_redrive(*"ab" if applies else "")


async def ttl(cell):
    await _limit(cell, "message_ttl_ms", 5_000)


async def length(cell):
    await _limit(cell, "length_max", 2)


async def size(cell):
    texts = [letter * 1_000 for letter in "abc"]
    await cell.send(*texts)
    removed = int(await cell.applies("length_bytes_max", 2_500, **TO_DEAD))
    assert await cell.drain() == texts[removed:]
    await cell.check_redrive(*texts[:removed])


async def redrive_into_a_full_queue(cell):
    texts = [letter * 1_000 for letter in "abcd"]
    await cell.send(*texts)
    if not await cell.applies("length_max", 1, **TO_DEAD):
        assert await cell.drain() == texts
        return
    # The queue would discard or dead-letter what exceeds its limit.
    for limit in ({"length_max": 2}, {"length_bytes_max": 3_900}):
        await set_policy(cell.cluster, "job", **limit)
        assert (await cell.redrive()).error.message
    returned = 0 if cell.kind.receiver is Exclusive else 2
    assert await cell.drain() == [texts[3], *texts[:returned]]
    await cell.check_redrive(*texts[returned:3])


async def overflow(cell, mode="QUEUE_OVERFLOW_REJECT_PUBLISH"):
    applies = await cell.applies("overflow", mode, length_max=1, **TO_DEAD)
    await cell.send("a")
    if applies:
        with pytest.raises(REFUSALS):
            await cell.send("b")
        expected = ["a"], ["b"] * mode.endswith("DLX")
    else:
        await cell.send("b")
        expected = (["a", "b"], []) if "length_max" in cell.kind.skips else (["b"], ["a"])
    await asyncio.sleep(1)
    assert (await cell.drain(), await cell.letters()) == expected


async def overflow_to_dead_letters(cell):
    await overflow(cell, "QUEUE_OVERFLOW_REJECT_PUBLISH_DLX")


async def delivery_limit(cell):
    applies = await cell.applies("delivery_limit", 1, **TO_DEAD)
    await cell.send("a")
    await cell.fail("a")
    await cell.fail("a")
    assert await cell.drain() == ([] if applies else ["a"])
    await cell.check_redrive(*"a" if applies else "")


async def retry_delay(cell):
    applies = await cell.applies("retry_delay_ms", 90_000, retry_delay_ms_max=50_000)
    await cell.send("a")
    await cell.fail("a")
    if applies:
        assert await cell.drain() == []
        await asyncio.sleep(50)
    assert await cell.drain() == ["a"]


async def ack_timeout(cell):
    applies = await cell.applies("ack_timeout_ms", 3_000, delivery_limit=0, **TO_DEAD)
    await cell.send("a")
    stuck = await cell.consumer().__aenter__()
    assert await stuck.receive() == ["a"]
    await asyncio.sleep(8)
    assert await cell.letters() == (["a"] if applies else [])
    if not applies:
        await stuck.acknowledge()
        assert await stuck.receive() == []
        await stuck.__aexit__()
        assert await cell.drain() == []


async def idle_expiry(cell):
    async with cell.consumer() as consumer:
        applies = await cell.applies("idle_expiry_ms", 5_000)
        for _ in range(6):
            await asyncio.sleep(2)
            assert await consumer.receive() == []
        await cell.send("a")
        assert await consumer.drain() == ["a"]
    await cell.send("b")
    await asyncio.sleep(25)
    if applies:
        assert cell.resources() == []
    else:
        assert await cell.drain() == ["b"]


async def retention_time(cell):
    await cell.send("a")
    applies = await cell.applies("retention_ms", 5_000)
    await asyncio.sleep(15)
    await cell.send("b")
    # The age limit of a JMS topic spares the backlog of its subscribers.
    is_kept = not applies or cell.queue.topic.endswith(".eu")
    assert await cell.drain() == list("ab" if is_kept else "b")


async def retention_size(cell):
    texts = [letter * 200_000 for letter in "abcdefg"]
    await cell.send(*texts)
    applies = await cell.applies("retention_bytes", 1 << 20)
    await asyncio.sleep(5)
    arrived = "".join(text[0] for text in await cell.drain())
    assert arrived in (("bcdefg", "cdefg") if applies else ("abcdefg",))


@with_every_client.extend
async def with_cell(clients, *, consumer, placement="PLACEMENT_SHARED"):
    cluster = clients.cluster
    await set_policy(cluster, name="placed", is_operator=True, placement=placement)
    servers = [clients.node.client_endpoint]
    async with quorumq.connect(servers, channels=cluster.clients.channel) as clients.native:
        cell = Cell(clients, KINDS[consumer])
        await cell.open()
        yield cell


SCENARIOS = (
    *(length, overflow, idle_expiry, ttl, size, overflow_to_dead_letters, delivery_limit),
    *(retry_delay, ack_timeout, retention_time, retention_size, redrive_into_a_full_queue),
)
CELLS = [
    (scenario, kind, placement)
    for placement in ("PLACEMENT_SHARED", "PLACEMENT_DEDICATED")
    for kind in KINDS
    for scenario in SCENARIOS
]
# CI runs every scenario on the first kind, and on one of the next four.
SAMPLE = [
    (scenario, kind, "PLACEMENT_SHARED")
    for row, kind in enumerate(list(KINDS)[:5])
    for scenario in (SCENARIOS[row % 4 :: 4] if row else SCENARIOS)
]


@pytest.mark.parametrize(
    ("scenario", "kind", "placement"), tiered(dict.fromkeys(SAMPLE + CELLS), longer=len(SAMPLE) - 1)
)
def test_a_setting_works_or_is_skipped_with_a_warning(scenario, kind, placement):
    with_cell.run(scenario, consumer=kind, placement=placement)
