"""Sends, receives and forwards in transactions as JMS clients do, over OpenWire."""

from contextlib import asynccontextmanager, suppress

from node.protocols.activemq.openwire import commands as c
from tests.simulation.openwire.client import JmsClient, Thrown
from tests.simulation.whole.layout import VALUE_BYTES
from tests.simulation.whole.ledger import now

FAILURES = (Thrown, ConnectionError)
_NAME, _TRANSACTION = "JMS", "JMS transaction"
_PORTS_FROM = 30_000  # Other features identify their connections by lower numbers.


class _Disconnected(Exception):
    """The node closes a connection after it has refused a commit with acknowledgements."""


@asynccontextmanager
async def connected(world, random, node=None):
    """Provides a connection to `node`, or to any running one."""
    client = JmsClient(f"ID:{world.name('jms')}")
    try:
        node = node or await world.some_node(random)
        client.attach(node.openwire, ("10.0.0.1", _PORTS_FROM + random.randrange(_PORTS_FROM)))
        await client.open()
        yield client
    finally:
        client.disconnect()


def _message(client, one, transaction=None):
    return client.message(
        c.WireQueue(one.route.key),
        kind=c.BytesMessage,
        content=one.value,
        group_id=one.key.decode(),
        priority=0,
        properties={"AMQ_SCHEDULED_DELAY": one.delay_ms} if one.delay_ms else None,
        transaction=transaction,
    )


async def produce(world, random, route):
    if route.exchange:
        return
    with world.tolerating(*FAILURES):
        async with connected(world, random) as client:
            if random.random() < 0.3:
                for _ in world.rounds(random):
                    await _transact(world, random, client, route)
                    await world.pause(random)
                return
            for batch in world.batches(random, route, _NAME, "delay_ms"):
                answers = [client.ask(_message(client, one)) for one in batch]
                for message, answer in zip(batch, answers, strict=True):
                    await _enter_answer(world, message, answer)
                await world.pause(random)


async def _enter_answer(world, message, answer):
    try:
        await answer
    except Thrown as thrown:
        if "ResourceAllocationException" in str(thrown) and message.route.may_refuse:
            message.refuse(is_full=True)
        else:
            world.tolerate(thrown)
    else:
        message.confirm()


async def consume(world, random, queue):
    with world.tolerating(*FAILURES), suppress(_Disconnected):
        async with connected(world, random) as client:
            name, opened_at = world.name(_NAME), now()
            try:
                consumer = await client.consume(c.WireQueue(queue.name), random.choice([1, 3, 20]))
                await _receive(world, random, queue, consumer, name, opened_at)
            except Thrown as thrown:
                if "exclusive" not in str(thrown):
                    raise
            # Otherwise, the connection breaks with whatever the consumer still holds.
            if random.random() < 0.8:
                await client.close(c.DELIVERED_UNKNOWN)
    world.interrupt(queue)


async def _receive(world, random, queue, consumer, name, opened_at):
    routes = [route for route in world.layout.routes if not route.exchange]
    is_transacted, taken_at = random.random() < 0.4, opened_at
    for _ in world.rounds(random):
        got = []
        with suppress(TimeoutError):
            got.append(await consumer.receive(0.3))
        got += await consumer.take(len(consumer.dispatches))
        if got and _has_lost_its_messages(world, consumer.client):
            return  # They have returned to the queue while they were in the client's buffer.
        values = [one.message.content[-VALUE_BYTES:] for one in got]  # A text follows its size.
        handlings = world.received(queue, name, values, asked_at=opened_at, buffered_since=taken_at)
        taken_at = now()
        if not got:
            continue
        if is_transacted:
            inputs = (consumer, got, handlings)
            if not await _transact(world, random, consumer.client, random.choice(routes), inputs):
                return
            continue
        await world.work_on(random, handlings, "ack")
        if _has_lost_its_messages(world, consumer.client):
            for one in handlings:
                one.leased_until = one.received_at
        consumer.ack(got)


def _has_lost_its_messages(world, client):
    _, port = client.socket.get_extra_info("peername")
    return client.is_closed or client.errors or port in world.evicted_ports


async def _transact(world, random, client, route, inputs=None):
    """Returns whether the transaction has committed."""
    entry, (transaction, _) = world.begin_transaction(_TRANSACTION), client.begin()
    if inputs is not None:
        consumer, got, handlings = inputs
        entry.acknowledge(handlings)
        consumer.ack(got, transaction=transaction)
    batch = world.draw_batch(random, route, _TRANSACTION, "delay_ms")
    entry.send(batch)
    for one in batch:
        client.tell(_message(client, one, transaction))
    if random.random() < 0.15:
        entry.aborted()
        await client.rollback(transaction)
        return False
    entry.committing()
    try:
        await client.commit(transaction)
    except Thrown as thrown:
        if "TransactionRolledBackException" not in str(thrown):
            raise
        entry.aborted()
        was_redriven = any(world.ledger.was_redriven(one.queue) for one in entry.inputs)
        if not (route.may_refuse or was_redriven):
            raise
        if inputs is not None:
            raise _Disconnected from thrown
        return False
    entry.committed()
    world.facts["JMS transaction committed"] += 1
    return True
