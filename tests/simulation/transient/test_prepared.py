"""Either a commit fails as a whole, or its messages arrive in their transient queues."""

import asyncio
from unittest.mock import patch

import pytest

from node.messaging.live import link
from node.messaging.queues.transient import prepared
from node.protocols.activemq.destinations.destination import parse_destination
from node.protocols.activemq.destinations.errors import Problem
from quorumq.v1 import queues_pb2 as pb
from tests.simulation.api.adapters import with_api
from tests.simulation.coordinator.harness import ABORT, COMMIT, Client, aborted, records
from tests.simulation.coordinator.test_routing import publish
from tests.simulation.destinations import harness as jms
from tests.simulation.destinations.harness import with_destinations
from tests.simulation.stomp.client import StompFailure
from tests.simulation.stomp.harness import with_stomp
from tests.simulation.transient.harness import (
    OwningConnection,
    RecordingReceiver,
    leave_no_space,
    send,
    service_of,
)

REJECTING = {"overflow": pb.QUEUE_OVERFLOW_REJECT_PUBLISH}


def to_mine(*values, **fields):
    return publish("", *values, key="mine", **fields)


async def declared(cluster, node_id, **config):
    queue = await OwningConnection(cluster, node_id).declare("mine", **config)
    await cluster.until(lambda: service_of(cluster, 1).find("default", "mine"), "the queue")
    return queue


@pytest.mark.longer
@with_api(nodes=2)
async def test_every_limit_aborts_the_whole_transaction(cluster):
    client = Client(cluster)
    await client.topics("t")
    queue = await declared(cluster, 2, length_max=2, length_bytes_max=10, **REJECTING)

    async def refuses(number, text, *values, **fields):
        with aborted("QUOTA", text):
            outputs = to_mine(*values, **fields)
            await client.run(records("t", b"x"), publishes=outputs, number=number, end=COMMIT)

    await refuses(1, "maximum length", b"1", b"2", b"3")
    await refuses(2, "maximum length", b"123456", b"789012")
    with patch.object(link, "LINK_BYTES_MAX", 100):
        await refuses(3, "on their way", b"1")
    with patch.object(prepared, "PREPARED_BYTES_MAX", 100):
        await refuses(4, "open transactions", b"1")
    await client.run(publishes=to_mine(b"12345", b"67890"), number=5, end=COMMIT)
    assert queue.purge() == 2, "the aborted transactions have left no reservation"
    leave_no_space(cluster, 2)
    await refuses(6, "the queue is full", b"1")
    await refuses(7, "delayed", b"1", delay_ms=1_000)
    assert (await client.values("t"), queue.message_count) == ([], 0)
    assert service_of(cluster, 2).prepared.used_bytes == 0


@with_api(nodes=1)
async def test_an_open_transaction_keeps_its_room_until_it_ends(cluster):
    client, queue = Client(cluster), await declared(cluster, 1, length_max=1, **REJECTING)
    for number, end in (1, ABORT), (2, COMMIT):
        await client.run(publishes=to_mine(b"%d" % number), number=number)
        assert await send(cluster, 1, "mine", b"plain") == "QUOTA"
        with aborted("QUOTA"):
            await client.run(publishes=to_mine(b"rival"), session=f"r{number}", end=COMMIT)
        if end == COMMIT:
            leave_no_space(cluster, 1)
        await client.run(number=number, step=1, end=end)
        await cluster.until(lambda: not service_of(cluster, 1).prepared.used_bytes, "the end")
    assert (await RecordingReceiver.of(queue)).values == [b"2"]


@with_api(nodes=1)
async def test_a_committed_message_is_accepted_when_it_is_due(cluster):
    queue = await declared(cluster, 1, length_max=1, **REJECTING)
    await Client(cluster).run(publishes=to_mine(b"delayed", delay_ms=1_000), end=COMMIT)
    assert await send(cluster, 1, "mine", b"plain") is None
    await cluster.until(lambda: not queue.delayed_count, "the due time")
    assert (await RecordingReceiver.of(queue)).values == [b"plain", b"delayed"]


@with_api(nodes=1)
async def test_a_waiting_consumer_takes_more_than_the_length_limit(cluster):
    receiver = await RecordingReceiver.of(await declared(cluster, 1, length_max=1, **REJECTING))
    values = [b"%d" % number for number in range(600)]
    await Client(cluster).run(publishes=to_mine(*values), end=COMMIT)
    assert receiver.values == values


@pytest.mark.longer
@with_api
async def test_the_copies_outlive_the_node_that_sent_them(cluster):
    receiver = await RecordingReceiver.of(await declared(cluster, 3))
    await Client(cluster, 1).run(publishes=to_mine(b"kept"))
    await Client(cluster, 1).run(publishes=to_mine(b"expired"), session="left", timeout_ms=2_000)
    await cluster.nodes[1].crash()
    await Client(cluster, 2).run(step=1, end=COMMIT)
    await cluster.until(lambda: not service_of(cluster, 3).prepared.used_bytes, "both ends")
    assert receiver.values == [b"kept"]


@pytest.mark.longer
@with_api
async def test_a_queue_that_ends_with_its_node_fails_no_commit(cluster):
    client = Client(cluster)
    await client.topics("t")
    await client.run(records("t", b"first"), end=COMMIT)
    await declared(cluster, 3)
    await cluster.nodes[3].crash()
    await client.run(records("t", b"second"), publishes=to_mine(b"gone"), number=2, end=COMMIT)
    assert await client.values("t") == [b"first", b"second"]


@with_destinations
async def test_a_full_temporary_queue_rolls_a_jms_transaction_back(cluster):
    connection, name = cluster.jms(), "temp-queue://ID:a:1"
    await connection.client.create_temporary(parse_destination(name))
    leave_no_space(cluster, 1)
    connection.client.begin(1)
    for destination in ("q", name):
        await connection.send(destination, "result", transaction=1)
    with jms.fails(Problem.ROLLED_BACK, "the queue is full"):
        await connection.client.commit(1)
    assert await (await connection.subscribe("q")).bodies(0) == []


@with_destinations
async def test_a_lone_delayed_message_of_a_transaction_arrives(cluster):
    connection, name = cluster.jms(), "temp-queue://ID:a:1"
    await connection.client.create_temporary(parse_destination(name))
    connection.client.begin(1)
    await connection.send(name, "later", properties={"AMQ_SCHEDULED_DELAY": 1_000}, transaction=1)
    await connection.client.commit(1)
    leave_no_space(cluster, 1)
    assert await (await connection.subscribe(name)).bodies(1) == ["later"]


@with_stomp
async def test_a_full_temporary_queue_fails_a_stomp_commit(cluster):
    client, other = await cluster.connect(), await cluster.connect()
    await client.subscribe("/temp-queue/replies")
    await other.subscribe("/queue/q")
    leave_no_space(cluster, 1)
    await client.call("BEGIN", transaction="t")
    for destination in ("/queue/q", "/temp-queue/replies"):
        await client.publish(destination, b"result", transaction="t")
    with pytest.raises(StompFailure, match="the queue is full"):
        await client.call("COMMIT", transaction="t")
    await asyncio.sleep(1)
    assert other.messages == []
