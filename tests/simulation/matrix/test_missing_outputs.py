"""Tests that no protocol confirms a message or consumes an input while a queue lacks its copy."""

import asyncio

import pytest

from node.protocols.amqp import methods as m
from tests.simulation.matrix.clients import with_every_client
from tests.simulation.matrix.transactors import (
    LARGE,
    Amqp,
    Amqp10,
    Amqp10Jms,
    Failed,
    Jms,
    Stomp,
    limit_size,
)
from tests.simulation.transient.harness import leave_no_space

pytestmark = pytest.mark.longer

in_every_protocol = pytest.mark.parametrize("protocol", [Amqp, Amqp10, Amqp10Jms, Jms, Stomp])
through_exchanges = pytest.mark.parametrize("protocol", [Amqp, Amqp10, Stomp])
from_both_inputs = pytest.mark.parametrize("is_in_memory", [False, True])


async def bind(clients, *queues, **options):
    for queue in queues:
        await clients.amqp.declare(queue, **options)
        await clients.amqp.call(m.QueueBind(queue=queue, exchange="amq.fanout"))


async def counts(clients, *queues):
    await asyncio.sleep(1)
    return [await clients.amqp.count(queue) for queue in queues]


@in_every_protocol
@from_both_inputs
@with_every_client
async def test_an_input_stays_if_the_queue_of_its_output_is_deleted(
    clients, *, protocol, is_in_memory
):
    await clients.amqp.declare("out")
    worker = await protocol.with_job(clients, is_in_memory=is_in_memory)
    await worker.send("result", queue="out")
    await clients.amqp.call(m.QueueDelete(queue="out"))
    with pytest.raises(Failed, match="out' was deleted before the commit"):
        await worker.commit()
    assert await worker.has_job_back()


@through_exchanges
@from_both_inputs
@with_every_client
async def test_an_input_stays_if_a_direct_exchange_has_no_queue(clients, *, protocol, is_in_memory):
    await clients.amqp.declare("other")
    worker = await protocol.with_job(clients, is_in_memory=is_in_memory)
    await worker.send("event", queue="other")
    await worker.send("result", exchange="amq.direct")
    with pytest.raises(Failed, match=r"'amq\.direct' has no queue for the key 'key'"):
        await worker.commit()
    assert await worker.has_job_back()
    assert await counts(clients, "other") == [0]


@through_exchanges
@pytest.mark.parametrize("exchange", ["amq.fanout", "amq.topic", "amq.headers"])
@with_every_client
async def test_an_event_without_a_subscriber_commits(clients, *, protocol, exchange):
    worker = await protocol.with_job(clients)
    await worker.send("event", exchange=exchange)
    await worker.commit()
    assert not await worker.has_job_back()


@through_exchanges
@with_every_client
async def test_one_subscriber_of_two_may_leave_before_the_commit(clients, *, protocol):
    await bind(clients, "stays", "leaves")
    worker = await protocol.with_job(clients)
    await worker.send("event", exchange="amq.fanout")
    await clients.amqp.call(m.QueueDelete(queue="leaves"))
    await worker.commit()
    assert await counts(clients, "stays") == [1]
    assert not await worker.has_job_back()


@in_every_protocol
@with_every_client
async def test_a_refusal_by_one_queue_fails_a_message_and_names_the_queue(clients, *, protocol):
    await bind(clients, "wide", "narrow")
    await limit_size(clients, "narrow")
    sender = await protocol.connect(clients)
    with pytest.raises(Failed, match=sender.refusal_of("narrow")):
        await sender.send(LARGE, **sender.address_of_both("wide", "narrow"))
    assert await counts(clients, "wide", "narrow") == [0, 0]


@in_every_protocol
@from_both_inputs
@with_every_client
async def test_a_refusal_by_one_queue_aborts_a_transaction(clients, *, protocol, is_in_memory):
    await bind(clients, "wide", "narrow")
    await limit_size(clients, "narrow")
    worker = await protocol.with_job(clients, is_in_memory=is_in_memory)
    await worker.send(LARGE, **worker.address_of_both("wide", "narrow"))
    with pytest.raises(Failed, match="narrow' refused"):
        await worker.commit()
    assert await counts(clients, "wide", "narrow") == [0, 0]
    assert await worker.has_job_back()


@through_exchanges
@pytest.mark.parametrize("is_transacted", [False, True])
@with_every_client
async def test_an_exclusive_queue_stops_nobody(clients, *, protocol, is_transacted):
    await bind(clients, "durable")
    await bind(clients, "own", exclusive=True)
    worker = await (protocol.with_job if is_transacted else protocol.connect)(clients)
    leave_no_space(clients.cluster, 1)
    await worker.send("event", exchange="amq.fanout")
    if is_transacted:
        await worker.commit()
    assert await counts(clients, "durable", "own") == [1, 0]
