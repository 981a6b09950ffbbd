"""Publishes through exchanges, and pulls, with the unary calls of the Python client."""

from quorumq.errors import LeaseLost, QuorumqError, from_message
from quorumq.v1.records_pb2 import Record
from tests.simulation.whole.layout import SUBSCRIPTION
from tests.simulation.whole.ledger import now
from tests.simulation.whole.world import ALL_OPTIONS

_LEASE_S = 1.5


async def produce(world, random, route):
    for batch in world.batches(random, route, "native publish", *ALL_OPTIONS):
        records = [
            Record(
                value=one.value,
                key=one.key,
                subject=route.key,
                priority=one.priority,
                delay_ms=one.delay_ms or None,
                ttl_ms=one.ttl_ms or None,
                dedup_id=one.dedup_id,
            )
            for one in batch
        ]
        with world.tolerating(QuorumqError):
            results = await world.client.routing.publish_many(route.exchange, records)
            for message, result in zip(batch, results, strict=True):
                if result.HasField("error"):
                    world.failed(message, from_message(result.error))
                else:
                    reached = {*result.queues, *(one.queue for one in result.refusals)}
                    assert {one.name for one in route.queues} <= reached, f"{result}"
                    message.confirm()
        await world.pause(random)


async def consume(world, random, queue):
    name = world.name("native pull")
    for _ in world.rounds(random):
        with world.tolerating(QuorumqError, queue=queue):
            asked_at = now()
            pulled = await world.client.pull(
                queue.name,
                SUBSCRIPTION,
                random.choice([1, 10]),
                wait_ms=random.choice([0, 400]),
                lease_ms=_LEASE_S * 1000,
                key_runs=queue.is_ordered and random.random() < 0.5,
            )
            values = [one.record.value for one in pulled]
            handlings = world.received(queue, name, values, asked_at=asked_at, lease_s=_LEASE_S)
            await world.work_on(random, handlings, "ack", "reject", "retry", "release", "abandon")
            await _settle(world, dict(zip(handlings, pulled, strict=True)))


async def _settle(world, pulled):
    for action in ("ack", "reject", "retry", "release"):
        chosen = [one for one in pulled if one.action == action]
        outcome = "dead_letter" if action == "reject" else action
        try:
            await world.client.settle([pulled[one].receipt for one in chosen], outcome)
        except LeaseLost as error:
            for one in chosen:
                world.lost_lease(one, error)
        else:
            for one in chosen:
                one.confirm()
