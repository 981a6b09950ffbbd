"""Sends to several routes, and acknowledges deliveries, in transactions of the Python client."""

import asyncio

from quorumq import RecordOptions
from quorumq.errors import QuorumqError, TransactionAborted, TransactionOutcomeUnknown
from tests.simulation.whole.layout import SUBSCRIPTION
from tests.simulation.whole.ledger import now

_NAME = "native transaction"
_LEASE_S = 1.5
_ENDS = {"commit": 14, "abort": 2, "raise": 2, "time out": 1, "operator": 1}


class _Failure(Exception):
    """Stands for a bug in the application."""


async def produce(world, random, route):
    name = random.choice([None, world.name("producer")])
    for _ in world.rounds(random):
        routes = [route, *random.choices(world.layout.routes, k=random.choice([0, 1, 2]))]
        await _transact(world, random, name, routes, {})
        await world.pause(random)


async def consume(world, random, queue):
    await random.choice([_pull, _stream])(world, random, queue, world.name(_NAME))


async def _pull(world, random, queue, name):
    for _ in world.rounds(random):
        with world.tolerating(QuorumqError, queue=queue):
            asked_at, count = now(), random.choice([1, 10])
            pulled = await world.client.pull(
                queue.name, SUBSCRIPTION, count, wait_ms=400, lease_ms=_LEASE_S * 1000
            )
            values = [one.record.value for one in pulled]
            handlings = world.received(queue, name, values, asked_at=asked_at, lease_s=_LEASE_S)
            await _process(world, random, dict(zip(handlings, pulled, strict=True)))


async def _stream(world, random, queue, name):
    opened_at = taken_at = now()
    consumer = world.client.consumer(
        queue.name, SUBSCRIPTION, window_records=random.choice([1, 3, 20]), session_timeout_ms=5_000
    )
    with world.tolerating(QuorumqError):
        async with consumer:
            for _ in world.rounds(random):
                records = await consumer.getmany(100, timeout_ms=300)
                values = [record.value for record in records]
                handlings = world.received(
                    queue, name, values, asked_at=opened_at, buffered_since=taken_at
                )
                taken_at = now()
                await _process(world, random, dict(zip(handlings, records, strict=True)))
    world.interrupt(queue)


async def _process(world, random, inputs):
    if inputs:
        await asyncio.sleep(random.choice([0.0, 0.02, 0.25]))
        routes = random.choices(world.layout.routes, k=random.choice([0, 1, 1, 2]))
        await _transact(world, random, None, routes, inputs)


async def _transact(world, random, name, routes, inputs):
    """Runs one transaction. `inputs` has the records to acknowledge by their Handling."""
    (end,) = random.choices(list(_ENDS), list(_ENDS.values()))
    tx = world.client.transaction(
        name,
        timeout_ms=1_000 if end == "time out" else 10_000,
        commit_timeout_ms=random.choice([300, 20_000]) if world.has_faults else 20_000,
    )
    with world.tolerating(QuorumqError):
        await tx.start()
        entry = world.begin_transaction(_NAME)
        try:
            async with tx:
                entry.acknowledge(inputs)
                tx.ack(*inputs.values())
                for route in routes:
                    _send(world, random, tx, entry, route)
                    if random.random() < 0.3:
                        await tx.flush()
                        await world.pause(random)
                await _end(world, tx, entry, end)
        except _Failure:
            entry.aborted()
        except TransactionAborted as error:
            entry.aborted()
            _judge_abort(world, entry, error, end)
        except TransactionOutcomeUnknown as error:
            world.tolerate(error)
        else:
            entry.aborted() if end == "abort" else entry.committed()


def _send(world, random, tx, entry, route):
    is_published = bool(route.exchange) or random.random() < 0.3
    options = ("priority", "ttl_ms") if is_published else ("priority", "ttl_ms", "delay_ms")
    batch = world.draw_batch(random, route, _NAME, *options)
    entry.send(batch)
    for one in batch:
        common = {"priority": one.priority, "ttl_ms": one.ttl_ms or None}
        if is_published:
            tx.publish(route.exchange, one.value, routing_key=route.key, key=one.key, **common)
        else:
            options = RecordOptions(delay_ms=one.delay_ms or None, **common)
            tx.send(route.key, one.value, key=one.key, options=options)


async def _end(world, tx, entry, end):
    if end == "raise":
        raise _Failure
    if end == "abort":
        return await tx.abort()
    if end == "time out":
        await tx.flush()
        await asyncio.sleep(1.5)
    elif end == "operator":
        await tx.flush()
        with world.tolerating(QuorumqError):
            await world.client.admin.abort_transaction(tx.id)
            entry.aborted()
    entry.committing()


def _judge_abort(world, entry, error, end):
    reason = error.abort_reason
    world.facts[f"{_NAME}: aborted by {reason}"] += 1
    if reason == "LEASE_LOST" and entry.inputs:
        # Any one of the leases explains the abort.
        world.lost_lease(min(entry.inputs, key=lambda one: one.leased_until), error)
    elif reason == "QUOTA" and any(one.route.may_refuse for one in entry.outputs):
        return
    elif (end, reason) not in (("time out", "TRANSACTION_TIMED_OUT"), ("operator", "UNSPECIFIED")):
        world.tolerate(error)
