"""Sends, consumes and runs transactions over STOMP, on the queues that all protocols share."""

import asyncio
from contextlib import asynccontextmanager, suppress

from tests.simulation.stomp.client import StompFailure
from tests.simulation.stomp.harness import StompCluster
from tests.simulation.whole.ledger import now

_TRANSACTION = "STOMP transaction"


@asynccontextmanager
async def connected(world, random):
    node_id, websocket = (await world.some_node(random)).node_id, random.random() < 0.2
    client = StompCluster.socket(world.cluster, node_id, websocket=websocket)
    try:
        if websocket:
            await client.upgrade()
        await client.open(random.choice(["1.1", "1.2"]))
        yield client
    finally:
        client.drop()


def _send(client, message, **headers):
    """Returns the receipt. A message has a key only as the member of a group."""
    return client.request(
        "SEND",
        message.value,
        destination=f"/queue/{message.route.key}",
        JMSXGroupID=message.key.decode(),
        AMQ_SCHEDULED_DELAY=message.delay_ms or None,
        priority=message.priority,
        persistent="true",
        **headers,
    )


async def produce(world, random, route):
    if route.exchange:
        return
    with world.tolerating(StompFailure):
        async with connected(world, random) as client:
            for batch in world.batches(random, route, "STOMP", "priority", "delay_ms"):
                receipts = [_send(client, message) for message in batch]
                try:
                    for message, receipt in zip(batch, receipts, strict=True):
                        await client.answer(receipt)
                        message.confirm()
                except StompFailure:
                    if not route.may_refuse:
                        raise
                    return
                await world.pause(random)


async def consume(world, random, queue):
    settle = _forward if random.random() < 0.3 else _settle
    name, opened_at = world.name("STOMP"), now()
    try:
        async with connected(world, random) as client:
            window = {"prefetchSize": random.choice([1, 3, 20])}
            await client.subscribe(f"/queue/{queue.name}", "client-individual", activemq=window)
            ends_at, taken_at = min(world.ends_at, now() + random.uniform(0.3, 2.5)), opened_at
            while now() < ends_at and not client.errors:
                with suppress(TimeoutError):
                    async with asyncio.timeout(0.3):
                        await client.until(lambda: client.messages)
                got = await client.take(len(client.messages))
                handlings = world.received(
                    queue, name, [m.body for m in got], asked_at=opened_at, buffered_since=taken_at
                )
                taken_at = now()
                if got:
                    await settle(world, random, client, got, handlings)
            # Otherwise, the connection breaks with whatever the consumer still holds.
            if not client.errors and random.random() < 0.8:
                await client.call("DISCONNECT")
    except StompFailure as failure:
        if "exclusive" not in str(failure) and not world.ledger.was_redriven(queue):
            world.tolerate(failure)
    world.interrupt(queue)


async def _settle(world, random, client, got, handlings):
    """Asks for one receipt, which must cover all of the settlements."""
    await world.work_on(random, handlings, "ack", "reject", "retry")
    if client.is_closed or client.errors or client.port in world.evicted_ports:
        for one in handlings:
            one.leased_until = one.received_at
    for message, one in zip(got, handlings, strict=True):
        command = "ACK" if one.action == "ack" else "NACK"
        requeue = "true" if one.action == "retry" else None
        send = client.request if one is handlings[-1] else client.send
        receipt = send(command, **client.naming(message), requeue=requeue)
    await client.answer(receipt)
    if client.errors:
        raise StompFailure(client.errors[0]["message"])
    for one in handlings:
        one.confirmed_at = now()
    world.facts["STOMP settlement confirmed"] += len(handlings)


async def _forward(world, random, client, got, handlings):
    """Replaces deliveries by new messages in one transaction."""
    entry = world.begin_transaction(_TRANSACTION)
    client.send("BEGIN", transaction="t")
    entry.acknowledge(handlings)
    for message in got:
        client.send("ACK", **client.naming(message), transaction="t")
    routes = [one for one in world.layout.routes if not (one.exchange or one.may_refuse)]
    if routes:
        batch = world.draw_batch(random, random.choice(routes), _TRANSACTION, "priority")
        entry.send(batch)
        for message in batch:
            _send(client, message, transaction="t")
    if random.random() < 0.15:
        entry.aborted()
        await client.call("ABORT", transaction="t")
        return
    entry.committing()
    await client.call("COMMIT", transaction="t")
    entry.committed()
    world.facts["STOMP transaction committed"] += 1
